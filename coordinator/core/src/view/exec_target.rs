//! Finds the process of a rank, for `muster exec` and `muster port-forward`.

use muster_cluster::ids::JobName;

use super::View;
use crate::links::Session;

/// A rank's process on a connected worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExecTarget {
    /// The job's owner.
    pub owner: String,
    /// The worker's name.
    pub worker: String,
    /// The worker's control stream.
    pub session: Session,
    /// The id of the process within its job.
    pub process: u64,
    /// Whether the job runs a user's program.
    pub is_program: bool,
}

impl View<'_> {
    /// Returns the process that is `rank` in a job's current world.
    ///
    /// # Errors
    /// Returns a message for the user if there is no such process, or its worker is offline.
    pub fn exec_target(&self, name: &str, rank: u32) -> Result<ExecTarget, String> {
        let job = JobName::new(name).ok();
        let job = job.and_then(|name| self.state.jobs.get(&name));
        let (job, world) = job
            .and_then(|job| Some((job, job.world.as_ref()?)))
            .ok_or_else(|| format!("job {name} is not running; see `muster show {name}`"))?;
        let placement = world.ranks.get(rank as usize).ok_or_else(|| {
            let last = world.ranks.len().saturating_sub(1);
            format!("job {name} has no rank {rank}; its highest rank is {last}")
        })?;
        let worker = &placement.location.worker;
        let session = self.leader.worker_session(worker).ok_or_else(|| {
            format!("rank {rank} is on worker {worker}, which is offline; see `muster nodes`")
        })?;
        Ok(ExecTarget {
            owner: job.spec.owner.clone(),
            worker: worker.to_string(),
            session,
            process: placement.process.0,
            is_program: job.spec.is_program(),
        })
    }
}
