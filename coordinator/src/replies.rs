//! Human-readable replies to client commands, and summaries of job events.
//!
//! This module makes no decisions: each reply only describes what the scheduler will do, given the
//! current state. In the messages, a world is a job's process group, and a standby is a process
//! that waits to join it.

use muster_cluster::job::variables::mask_reason;
use muster_proto::event::EventKind;
use muster_proto::{JobState, v1};

/// Summarizes a job event for the coordinator's log. Returns `None` for routine events, such as
/// steps.
pub(crate) fn event_summary(event: &EventKind) -> Option<String> {
    Some(match event {
        EventKind::Submitted { from_step: 0, .. } => "submitted".to_owned(),
        EventKind::Submitted { from_step, .. } => {
            format!("submitted; resuming from step {from_step}")
        }
        EventKind::Generation {
            generation,
            world_size,
            from_step,
            reason,
            ..
        } => format!(
            "generation {generation} starts with {} from step {from_step} ({})",
            format_ranks(*world_size),
            mask_reason(reason)
        ),
        EventKind::Rank {
            rank, worker, pid, ..
        } => format!("rank {rank} runs on {worker} (pid {pid})"),
        EventKind::Partition { name, reason, .. } => format!("partition: {name} ({reason})"),
        EventKind::Checkpoint { step, path, .. } => {
            format!("committed the checkpoint of step {step} in {path}")
        }
        EventKind::Damaged { step, reason } => {
            format!("the checkpoint of step {step} is damaged: {reason}")
        }
        EventKind::Unwritten {
            step,
            rank,
            worker,
            reason,
            ..
        } => format!(
            "skipped the checkpoint of step {step} because rank {rank} on {worker} cannot \
             write its files: {reason}"
        ),
        EventKind::Suspended { step, reason } => format!("queued again at step {step}: {reason}"),
        EventKind::Spike { step, reason, .. } => format!("spike at step {step}: {reason}"),
        EventKind::Stalled { reason, .. } => reason.clone(),
        EventKind::Lost {
            rank,
            worker,
            reason,
            planned: true,
        } => format!("rank {rank} on {worker} stopped: {reason}"),
        EventKind::Lost {
            rank,
            worker,
            reason,
            planned: false,
        } => format!("lost rank {rank} on {worker}: {reason}"),
        EventKind::Distrusted { worker, reason } => {
            format!("worker {worker} will not be used again: {reason}")
        }
        EventKind::Finished {
            state,
            step,
            reason,
            ..
        } if reason.is_empty() => format!("ended at step {step}: {state}"),
        EventKind::Finished {
            state,
            step,
            reason,
            ..
        } => format!("ended at step {step}: {state}: {reason}"),
        _ => return None,
    })
}

/// Returns the reply to changing a job's maximum number of ranks.
pub(crate) fn scale_reply(job: &v1::JobView, max: u32) -> String {
    let name = &job.job;
    let current_size = format_ranks(job.world_size);
    match JobState::parse(&job.state) {
        Some(JobState::Running | JobState::Stopping) if job.is_storing_outputs => {
            format!("job {name} ends once its outputs are stored; nothing changes")
        }
        Some(JobState::Queued) => {
            format!("job {name} will start with at most {}", format_ranks(max))
        }
        Some(JobState::Running) if job.world_size > max => {
            format!(
                "job {name} has {current_size} and will continue with {max} from the next step boundary"
            )
        }
        Some(JobState::Running) if job.world_size < max => {
            let num_added = max - job.world_size;
            format!(
                "job {name} has {current_size} and will add {num_added} more when workers are free"
            )
        }
        Some(JobState::Running) => {
            format!("job {name} already has {current_size}; nothing changes")
        }
        Some(JobState::Stopping) => {
            format!("job {name} is stopping at the next step boundary; nothing changes")
        }
        _ => format!(
            "job {name} has ended ({}); set the number of ranks when you submit it again",
            job.state
        ),
    }
}

/// Returns the reply to a request to drain a worker or return it to service. `jobs` lists the jobs
/// that have a process on that worker.
pub(crate) fn drain_reply(worker: &str, is_draining: bool, jobs: &[v1::JobView]) -> String {
    if !is_draining {
        return format!("worker {worker} is back in service; jobs may use it again");
    }
    if jobs.is_empty() {
        return format!("worker {worker} is free and will get no new ranks");
    }
    let parts: Vec<String> = jobs.iter().map(|job| describe_drain(worker, job)).collect();
    format!(
        "worker {worker} will get no new ranks; {}",
        parts.join("; ")
    )
}

/// Returns the reply to a request to stop waiting for a job's missing ranks and abandon their
/// state. `job` is the job's status from before the command.
pub(crate) fn abandon_reply(job: &v1::JobView, committed_step: u64) -> String {
    format!(
        "job {} has stopped waiting for its missing ranks; if no other rank has its state, \
         it falls back to its checkpoint of step {committed_step} (it was at step {})",
        job.job, job.step
    )
}

/// Describes how one job will leave a draining worker.
fn describe_drain(worker: &str, job: &v1::JobView) -> String {
    let name = &job.job;
    let (on_worker, elsewhere): (Vec<_>, Vec<_>) =
        job.ranks.iter().partition(|rank| rank.worker == worker);
    let on_worker = u32::try_from(on_worker.len()).unwrap_or(u32::MAX);
    let elsewhere = u32::try_from(elsewhere.len()).unwrap_or(u32::MAX);
    if on_worker == 0 {
        format!("job {name} will stop its standby process there")
    } else if job.state == JobState::Stopping {
        format!("job {name} is stopping at the next step boundary")
    } else if elsewhere >= job.workers_min {
        format!(
            "job {name} will continue without its {} there from the next step boundary",
            format_ranks(on_worker)
        )
    } else {
        format!(
            "job {name} needs at least {} but has {elsewhere} elsewhere, so it keeps its {} \
             there until other workers have capacity",
            format_ranks(job.workers_min),
            format_ranks(on_worker)
        )
    }
}

fn format_ranks(count: u32) -> String {
    format!("{count} {}", if count == 1 { "rank" } else { "ranks" })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(state: &str, workers: &[&str], min: u32) -> v1::JobView {
        let rank = |worker: &&str| v1::RankView {
            worker: (*worker).to_owned(),
            ..Default::default()
        };
        v1::JobView {
            job: "digits".to_owned(),
            state: state.to_owned(),
            world_size: u32::try_from(workers.len()).unwrap(),
            workers_min: min,
            ranks: workers.iter().map(rank).collect(),
            ..Default::default()
        }
    }

    #[test]
    fn scale_reply_describes_what_the_job_does_next() {
        let running = job("running", &["a", "b"], 1);
        assert_eq!(
            scale_reply(&running, 1),
            "job digits has 2 ranks and will continue with 1 from the next step boundary"
        );
        assert_eq!(
            scale_reply(&running, 4),
            "job digits has 2 ranks and will add 2 more when workers are free"
        );
        assert!(scale_reply(&running, 2).ends_with("already has 2 ranks; nothing changes"));
        assert!(
            scale_reply(&job("queued", &[], 1), 3).ends_with("will start with at most 3 ranks")
        );
        assert!(scale_reply(&job("completed", &[], 1), 3).contains("has ended (completed)"));
    }

    #[test]
    fn drain_reply_describes_when_the_worker_will_be_free() {
        assert_eq!(
            drain_reply("a", true, &[]),
            "worker a is free and will get no new ranks"
        );
        assert!(drain_reply("a", false, &[]).contains("back in service"));
        assert_eq!(
            drain_reply("a", true, &[job("running", &["a", "b"], 1)]),
            "worker a will get no new ranks; job digits will continue without its 1 rank \
             there from the next step boundary"
        );
        let blocked_reply = drain_reply("a", true, &[job("running", &["a", "a"], 1)]);
        assert!(
            blocked_reply.ends_with(
                "job digits needs at least 1 rank but has 0 elsewhere, so it keeps its 2 \
                 ranks there until other workers have capacity"
            ),
            "{blocked_reply}"
        );
        let standby_reply = drain_reply("c", true, &[job("running", &["a", "b"], 1)]);
        assert!(
            standby_reply.contains("will stop its standby process"),
            "{standby_reply}"
        );
    }
}
