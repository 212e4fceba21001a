//! Tests of ranks on GPUs: the device in a rank's assignment, and the devices shown to users. A
//! GPU's numerics class identifies the GPUs that compute bitwise-identical results.

use super::*;

/// Returns two GPUs of the same model.
pub(super) fn gpus() -> Vec<v1::Gpu> {
    let gpu = |index: u32| v1::Gpu {
        index,
        name: "NVIDIA H200".to_owned(),
        memory_bytes: 141 << 30,
        uuid: format!("GPU-{index}"),
        class: Some(v1::NumericsClass {
            gpu: "NVIDIA H200, driver 580".to_owned(),
            ..v1::NumericsClass::default()
        }),
        ..v1::Gpu::default()
    };
    (0..2).map(gpu).collect()
}

pub(super) fn submit_gpu_job() -> Command {
    let mut submission = submission();
    submission.draft = submission
        .draft
        .replace("device = \"cpu\"", "device = \"cuda\"");
    Command::submit(submission)
}

#[test]
fn assignment_contains_the_gpu_and_its_numerics_class() {
    let mut harness = Harness::new();
    let cpu_worker = harness.hello("a", 1, Vec::new());
    let session = harness.hello_with_gpus("b", 1, gpus());
    harness.request(1, submit_gpu_job());
    harness.advance(3_000, &[cpu_worker, session]);
    let sent = harness.take_sent(session);
    let assignments = sent.iter().filter_map(|message| match message {
        ToWorker::Assignment(assignment) => Some(assignment),
        _ => None,
    });
    let sent: Vec<_> = assignments
        .map(|assignment| {
            let class = assignment.class.clone().unwrap();
            (assignment.rank, assignment.cuda, class.gpu)
        })
        .collect();
    let class = "NVIDIA H200, driver 580".to_owned();
    assert_eq!(
        sent,
        [(0, Some(0), class.clone()), (1, Some(1), class)],
        "both ranks are assigned to the GPUs of worker b"
    );
    assert_eq!(harness.take_assignment(cpu_worker), None);

    let nodes = harness.coordinator.view().node_views(harness.now);
    assert_eq!(
        (nodes[1].num_busy, nodes[1].num_devices),
        (0, 1),
        "the CPU slot is free"
    );
    let jobs: Vec<&str> = nodes[1].gpus.iter().map(|gpu| gpu.job.as_str()).collect();
    assert_eq!(jobs, [JOB, JOB]);
    assert_eq!(nodes[1].jobs, [JOB]);
    let job = harness.coordinator.view().job_view(JOB).unwrap();
    let devices: Vec<&str> = job.ranks.iter().map(|rank| rank.device.as_str()).collect();
    assert_eq!(devices, ["cuda:0", "cuda:1"]);
}

#[test]
fn gpu_job_waits_with_a_reason_until_a_worker_offers_gpus() {
    let mut harness = Harness::new();
    let cpu_worker = harness.hello("a", 1, Vec::new());
    harness.request(1, submit_gpu_job());
    harness.advance(3_000, &[cpu_worker]);
    let job = harness.coordinator.view().job_view(JOB).unwrap();
    assert_eq!(
        (job.state.as_str(), job.reason.as_str()),
        (
            "queued",
            "waiting for GPUs: 0 free, 2 needed; no worker has such a GPU"
        )
    );
    let session = harness.hello_with_gpus("b", 1, gpus());
    harness.advance(3_000, &[cpu_worker, session]);
    assert!(harness.take_assignment(session).is_some());
}

#[test]
fn snapshot_preserves_gpus_and_their_allocation() {
    let mut harness = Harness::new();
    let session = harness.hello_with_gpus("b", 1, gpus());
    harness.request(1, submit_gpu_job());
    harness.advance(3_000, &[session]);
    let bytes = harness.coordinator.replicated().snapshot().encode();
    let decoded = crate::Snapshot::decode(&bytes, &harness::options().resolve_job).unwrap();
    let state = harness.coordinator.state();
    assert_eq!(
        format!("{:?}", decoded.state.nodes),
        format!("{:?}", state.nodes)
    );
    assert_eq!(decoded.state.busy_gpus(), state.busy_gpus());
    assert_eq!(state.busy_gpus().len(), 2);
}
