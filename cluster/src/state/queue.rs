//! A job's replicated state in the queue: holds, dependencies, running time and preemption.

use std::collections::BTreeMap;

use crate::ids::JobName;
use crate::job::queue::Condition;

/// The queue's record of a job's latest submission. Times are log timestamps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueState {
    /// Whether the job must not run until it is released.
    pub is_held: bool,
    /// The dependencies that have not been met.
    pub pending: BTreeMap<JobName, Condition>,
    /// A pending dependency that ended with the wrong outcome, so that the job can never start.
    pub failed_dependency: Option<JobName>,
    /// The time at which the job last left the queue or stopped being idle, while it is running.
    pub running_since_ms: Option<u64>,
    /// The time since which a running job has had no process.
    pub idle_since_ms: Option<u64>,
    /// The running time before the job was last suspended or idle.
    pub earlier_run_ms: u64,
    /// The running time of the earlier submissions from whose checkpoint the job has resumed. It
    /// does not count towards the time limit.
    pub resumed_run_ms: u64,
    /// The reason why the queue is stopping the job or, once it is queued again, has suspended it.
    pub eviction: Option<Eviction>,
    /// The time at which the job was first asked to stop, while it is stopping.
    pub stopping_since_ms: Option<u64>,
    /// The priority that was last submitted. The spec has the current one.
    pub submitted_priority: i32,
    /// The time limit that was last submitted. The spec has the current one.
    pub submitted_time_limit_ms: Option<u64>,
    /// The time at which the job ended; `None` for open jobs and those stored by earlier builds.
    pub ended_ms: Option<u64>,
}

/// The queue's decision to stop a running job after a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Eviction {
    /// Whether the job is suspended and returns to the queue. Otherwise it ends as interrupted.
    pub requeues: bool,
    /// The reason, in one sentence.
    pub reason: String,
}

impl QueueState {
    /// Returns the running time that counts towards the time limit.
    #[must_use]
    pub fn run_ms(&self, now_ms: u64) -> u64 {
        let until_ms = self.idle_since_ms.unwrap_or(now_ms);
        let since_ms = self.running_since_ms.unwrap_or(until_ms);
        (self.earlier_run_ms).saturating_add(until_ms.saturating_sub(since_ms))
    }

    /// Stops or restarts the clock of the time limit.
    pub(crate) fn set_idle(&mut self, is_idle: bool, now_ms: u64) {
        if is_idle {
            self.idle_since_ms.get_or_insert(now_ms);
        } else if self.idle_since_ms.is_some() {
            self.earlier_run_ms = self.run_ms(now_ms);
            self.running_since_ms = Some(now_ms);
            self.idle_since_ms = None;
        }
    }
}
