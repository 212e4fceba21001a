//! Cluster metrics in the Prometheus text format. Cardinality is bounded: finished jobs have no
//! per-job series.

mod gauges;
mod gpus;
mod pools;
mod usage;

use muster_client::event::RankTime;
use muster_client::group::GroupStatus;
use muster_client::{JobState, v1};

use self::gauges::{Gauges, Metric};

/// The job states that are counted.
const STATES: [JobState; 6] = [
    JobState::Queued,
    JobState::Running,
    JobState::Completed,
    JobState::Failed,
    JobState::Cancelled,
    JobState::Interrupted,
];

/// The maximum number of jobs with per-job series.
const MAX_JOBS: usize = 1000;

const CHECKPOINT_METRICS: [Metric<v1::JobView>; 3] = [
    (
        "muster_job_checkpoint_failing",
        "Whether a checkpoint of the job has failed, and no later one has been committed.",
        |job| f64::from(u8::from(job.checkpoint_failure.is_some())),
    ),
    (
        "muster_job_checkpoint_step",
        "Step of the job's last good checkpoint.",
        |job| (job.last_checkpoint).map_or(f64::NAN, |last| last.step as f64),
    ),
    (
        "muster_job_checkpoint_timestamp_seconds",
        "Unix time at which the job's last good checkpoint was committed.",
        |job| {
            let committed_ms = job.last_checkpoint.and_then(|last| last.committed_ms);
            committed_ms.map_or(f64::NAN, |ms| ms as f64 / 1000.0)
        },
    ),
];

/// Renders all metrics. Job, worker and usage metrics are omitted if that data is unavailable.
///
/// # Errors
/// Returns an error if the Prometheus library cannot encode the metrics.
pub fn render(
    jobs: Option<&v1::ListJobsReply>,
    nodes: Option<&v1::ListNodesReply>,
    usage: Option<&v1::UsageReply>,
    group: &GroupStatus,
) -> Result<String, prometheus::Error> {
    let mut gauges = Gauges::default();
    if let Some(jobs) = jobs {
        add_jobs(&mut gauges, jobs);
    }
    if let Some(nodes) = nodes {
        add_workers(&mut gauges, &nodes.nodes);
    }
    if let Some(report) = nodes.and_then(|nodes| nodes.pools.as_ref()) {
        pools::add_pools(&mut gauges, report);
    }
    if let Some(usage) = usage {
        usage::add_usage(&mut gauges, usage);
    }
    add_coordinators(&mut gauges, group);
    gauges.encode()
}

fn add_jobs(gauges: &mut Gauges, list: &v1::ListJobsReply) {
    let jobs = &list.jobs;
    let count = |state: JobState| match list.num_ended.get(state.as_str()) {
        Some(count) => *count as f64,
        None => jobs.iter().filter(|job| job.state == state).count() as f64,
    };
    let states = STATES.map(|state| (vec![state.to_string()], count(state)));
    gauges.add(
        "muster_jobs",
        "Number of jobs in each state.",
        &["state"],
        states,
    );

    let active_jobs: Vec<(String, &v1::JobView)> = jobs
        .iter()
        .filter(|job| job.state == JobState::Queued || job.state == JobState::Running)
        .take(MAX_JOBS)
        .map(|job| (job.job.clone(), job))
        .collect();
    let job_metrics: [Metric<v1::JobView>; 9] = [
        (
            "muster_job_steps",
            "Number of steps that the job has completed.",
            |job| job.step as f64,
        ),
        (
            "muster_job_total_steps",
            "Total number of steps that the job will run.",
            |job| job.total_steps as f64,
        ),
        (
            "muster_job_ranks",
            "Current number of ranks of the job.",
            |job| f64::from(job.world_size),
        ),
        (
            "muster_job_loss",
            "Training loss of the job's latest step.",
            |job| if job.step > 0 { job.loss } else { f64::NAN },
        ),
        (
            "muster_job_worlds",
            "Number of sets of ranks (generations) that the job has had.",
            |job| job.generation as f64,
        ),
        (
            "muster_job_useful_ratio",
            "Fraction of rank time spent on useful steps since the job first started.",
            |job| {
                let time = job.rank_time.map(RankTime::from);
                time.map_or(f64::NAN, |time| {
                    time.useful_s / (time.total_s() - time.queued_s)
                })
            },
        ),
        (
            "muster_job_submitted_timestamp_seconds",
            "Unix time at which the job was submitted.",
            |job| job.submitted_ms as f64 / 1000.0,
        ),
        (
            "muster_job_priority",
            "Priority of the job; higher goes first.",
            |job| (job.queue.as_ref()).map_or(f64::NAN, |queue| f64::from(queue.priority)),
        ),
        (
            "muster_job_queue_position",
            "Position of the waiting job in the queue; 1 starts next.",
            |job| {
                let position = job.queue.as_ref().and_then(|queue| queue.position);
                position.map_or(f64::NAN, f64::from)
            },
        ),
    ];
    // Prometheus adds its own `job` label and renames ours unless `honor_labels` is set, so
    // `muster_job` repeats the job name.
    for metrics in [&job_metrics[..], &CHECKPOINT_METRICS] {
        gauges.add_all(&["job", "muster_job"], metrics, &active_jobs);
    }
    let gpu_jobs: Vec<(String, &v1::JobGpuUse)> = active_jobs
        .into_iter()
        .filter_map(|(name, job)| Some((name, job.gpu_use.as_ref()?)))
        .collect();
    gauges.add_all(&["job", "muster_job"], &gpus::JOB_METRICS, &gpu_jobs);
}

fn add_workers(gauges: &mut Gauges, nodes: &[v1::NodeView]) {
    let worker_metrics: [Metric<v1::NodeView>; 4] = [
        (
            "muster_worker_connected",
            "Whether the worker is connected.",
            |node| f64::from(u8::from(node.connected)),
        ),
        (
            "muster_worker_draining",
            "Whether the worker is draining and accepts no new ranks.",
            |node| f64::from(u8::from(node.draining)),
        ),
        (
            "muster_worker_devices",
            "Number of ranks that the worker can run.",
            |node| f64::from(node.num_devices),
        ),
        (
            "muster_worker_busy_devices",
            "Number of ranks that the worker is running.",
            |node| f64::from(node.num_busy),
        ),
    ];
    let nodes: Vec<_> = nodes
        .iter()
        .map(|node| (node.worker.clone(), node))
        .collect();
    gauges.add_all(&["worker"], &worker_metrics, &nodes);
    let gpus = nodes.iter().flat_map(|(worker, node)| {
        let gpus = node.gpus.iter().filter_map(|view| view.gpu.as_ref());
        gpus.map(move |gpu| {
            let labels = vec![worker.clone(), gpu.index.to_string()];
            (labels, f64::from(u8::from(!gpu.fault.is_empty())))
        })
    });
    let help = "Whether a hardware error has taken the GPU out of service.";
    gauges.add("muster_worker_gpu_faulty", help, &["worker", "gpu"], gpus);
    let checks = nodes.iter().filter_map(|(worker, node)| {
        let failure = &node.health.as_ref()?.failure;
        let labels = vec![worker.clone(), failure.clone()];
        Some((labels, f64::from(u8::from(!failure.is_empty()))))
    });
    let help = "Whether the worker's last health check failed.";
    gauges.add(
        "muster_worker_unhealthy",
        help,
        &["worker", "reason"],
        checks,
    );
    let online = nodes.iter().filter(|(_, node)| node.connected);
    let machines =
        online.filter_map(|(worker, node)| Some((worker.clone(), node.machine.as_ref()?)));
    add_machines(gauges, &machines.collect::<Vec<_>>());
}

/// Adds the resource usage that workers report for their machines.
fn add_machines(gauges: &mut Gauges, machines: &[(String, &v1::MachineUse)]) {
    let machine_metrics: [Metric<v1::MachineUse>; 7] = [
        (
            "muster_worker_processors_busy_ratio",
            "CPU utilization of the machine, from 0 to 1.",
            |machine| machine.processors,
        ),
        (
            "muster_worker_memory_used_bytes",
            "Memory in use, which is unavailable to other programs.",
            |machine| machine.memory_bytes as f64,
        ),
        (
            "muster_worker_memory_bytes",
            "Total memory available to the worker and its ranks.",
            |machine| machine.memory_total_bytes as f64,
        ),
        (
            "muster_worker_disk_free_bytes",
            "Free space on the disk that holds the worker's state folder.",
            |machine| machine.disk_free_bytes as f64,
        ),
        (
            "muster_worker_disk_bytes",
            "Size of the disk that holds the worker's state folder.",
            |machine| machine.disk_total_bytes as f64,
        ),
        (
            "muster_worker_received_bytes_per_second",
            "Network receive rate of the machine.",
            |machine| machine.received_bytes_per_s,
        ),
        (
            "muster_worker_sent_bytes_per_second",
            "Network transmit rate of the machine.",
            |machine| machine.sent_bytes_per_s,
        ),
    ];
    gauges.add_all(&["worker"], &machine_metrics, machines);
    let gpus = || {
        machines.iter().flat_map(|(worker, machine)| {
            let gpus = machine.gpus.iter();
            gpus.map(move |gpu| (vec![worker.clone(), gpu.index.to_string()], gpu))
        })
    };
    for (name, help, value) in gpus::WORKER_METRICS {
        let values = gpus().map(|(labels, gpu)| (labels, value(gpu)));
        gauges.add(name, help, &["worker", "gpu"], values);
    }
}

/// Renders the machine metrics of one worker.
///
/// # Errors
/// Returns an error if the Prometheus library cannot encode the metrics.
pub fn render_worker(worker: &str, machine: &v1::MachineUse) -> Result<String, prometheus::Error> {
    let mut gauges = Gauges::default();
    add_machines(&mut gauges, &[(worker.to_owned(), machine)]);
    gauges.encode()
}

fn add_coordinators(gauges: &mut Gauges, group: &GroupStatus) {
    let up = group.members.iter().map(|(member, reply)| {
        (
            vec![member.id.to_string()],
            f64::from(u8::from(reply.is_some())),
        )
    });
    gauges.add(
        "muster_coordinator_up",
        "Whether the coordinator responds.",
        &["coordinator"],
        up,
    );
    let coordinator_metrics: [Metric<v1::GroupReply>; 4] = [
        (
            "muster_coordinator_leads",
            "Whether the coordinator is the leader.",
            |reply| f64::from(u8::from(reply.role == "leader")),
        ),
        (
            "muster_coordinator_committed_index",
            "Index of the latest committed log entry.",
            |reply| reply.committed as f64,
        ),
        (
            "muster_coordinator_disk_used_bytes",
            "Disk space used by the coordinator's data.",
            |reply| reply.disk_used_bytes as f64,
        ),
        (
            "muster_coordinator_disk_free_bytes",
            "Free space on the disk that holds the coordinator's data.",
            |reply| reply.disk_free_bytes as f64,
        ),
    ];
    let members = group.members.iter();
    let replies =
        members.filter_map(|(member, reply)| Some((member.id.to_string(), reply.as_ref()?)));
    gauges.add_all(
        &["coordinator"],
        &coordinator_metrics,
        &replies.collect::<Vec<_>>(),
    );
}
