//! Tests of the policy's limit on idle GPUs.

use muster_cluster::command::QueueCommand;
use muster_cluster::policy::Policy;

use super::devices::{gpus, submit_gpu_job};
use super::*;

/// Places a job on two GPUs under a policy.
fn place(policy: &str) -> (Harness, Session) {
    let mut harness = Harness::new();
    let session = harness.hello_with_gpus("a", 1, gpus());
    let policy = Arc::new(Policy::parse(policy, "policy").unwrap());
    harness.request(1, Command::Queue(QueueCommand::SetPolicy(policy)));
    harness.request(2, submit_gpu_job());
    harness.advance(3_000, &[session]);
    (harness, session)
}

fn rank_keys() -> [v1::RankKey; 2] {
    [0, 1].map(|rank| v1::RankKey {
        job: JOB.to_owned(),
        history: 1,
        generation: 1,
        rank,
        process: u64::from(rank) + 1,
    })
}

fn start_ranks(harness: &mut Harness, session: Session) {
    for key in rank_keys() {
        harness.report_ready(session, &key);
    }
}

/// Reports idle GPUs every 5 s, and returns the job's view.
fn idle(harness: &mut Harness, session: Session, num_samples: u32) -> v1::JobView {
    for _ in 0..num_samples {
        let usage = |index| v1::GpuUse {
            index,
            is_busy_known: true,
            ..v1::GpuUse::default()
        };
        let machine = Some(v1::MachineUse {
            gpus: vec![usage(0), usage(1)],
            ..v1::MachineUse::default()
        });
        harness.send(session, FromWorker::Heartbeat(v1::Heartbeat { machine }));
        harness.advance(5_000, &[session]);
    }
    harness.coordinator.view().job_view(JOB).unwrap()
}

#[test]
fn job_that_idles_after_its_start_is_held_or_ended() {
    for (action, state) in [("suspend", "queued"), ("stop", "interrupted")] {
        let (mut harness, session) = place(&format!(
            "[idle_gpus]\ntimeout = '10s'\naction = '{action}'"
        ));
        assert_eq!(idle(&mut harness, session, 5).state, "running");
        start_ranks(&mut harness, session);
        assert_eq!(idle(&mut harness, session, 2).state, "running");
        assert_eq!(idle(&mut harness, session, 1).state, "stopping");
        for key in rank_keys() {
            let done = v1::Done {
                stopped: true,
                ..v1::Done::default()
            };
            harness.report(session, &key, Report::Done(done));
        }
        let view = idle(&mut harness, session, 2);
        assert_eq!(view.state, state);
        assert!(
            view.reason.contains("its GPUs were idle for 10s"),
            "{view:?}"
        );
    }
}

#[test]
fn new_leader_restarts_the_idle_time() {
    let (mut harness, session) = place("idle_gpus.timeout = '10s'");
    start_ranks(&mut harness, session);
    idle(&mut harness, session, 2);
    let mut harness = harness.restart();
    let session = harness.hello_with_gpus("a", 1, gpus());
    start_ranks(&mut harness, session);
    assert_eq!(idle(&mut harness, session, 0).gpu_use, None);
    assert_eq!(idle(&mut harness, session, 2).state, "running");
    assert_eq!(idle(&mut harness, session, 1).state, "stopping");
}

#[test]
fn idle_time_is_only_reported_by_default() {
    let (mut harness, session) = place("");
    start_ranks(&mut harness, session);
    let view = idle(&mut harness, session, 13);
    assert_eq!(view.gpu_use.unwrap().idle_ms, Some(60_000));
    assert_eq!(view.state, "running");
}
