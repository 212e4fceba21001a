//! Takes workers out of service and returns them, for an operator or for the leader.

use super::{CommandResult, Effect, Refusal};
use crate::ids::WorkerName;
use crate::state::{AutoDrain, ClusterState};

impl ClusterState {
    /// Applies an operator's decision, which replaces the leader's.
    pub(super) fn drain(
        &mut self,
        worker: WorkerName,
        is_draining: bool,
        reason: String,
    ) -> CommandResult {
        if !self.nodes.contains_key(&worker) {
            return Err(Refusal::UnknownWorker(worker));
        }
        self.auto_drains.remove(&worker);
        if is_draining {
            self.draining.insert(worker.clone());
            if !reason.is_empty() {
                self.drain_reasons.insert(worker.clone(), reason);
            }
        } else {
            self.draining.remove(&worker);
            self.drain_reasons.remove(&worker);
        }
        Ok(Effect::Drained {
            worker,
            is_draining,
        })
    }

    pub(super) fn drain_if_idle(
        &mut self,
        worker: WorkerName,
        mut reason: String,
    ) -> CommandResult {
        if let Some(job) = self.first_job_on(&worker) {
            return Err(Refusal::Queue(format!(
                "worker {worker} is not idle: job {job} has a process on it; try again later, or \
                 drain it without --if-idle"
            )));
        }
        if self.is_drained_by_operator(&worker) {
            reason.clear();
        }
        self.drain(worker, true, reason)
    }

    pub(super) fn auto_drain(
        &mut self,
        worker: WorkerName,
        drain: Option<AutoDrain>,
    ) -> CommandResult {
        if self.is_drained_by_operator(&worker) {
            return Ok(Effect::Registered);
        }
        let effect = self.drain(worker.clone(), drain.is_some(), String::new())?;
        self.auto_drains.extend(drain.map(|drain| (worker, drain)));
        Ok(effect)
    }
}
