//! Cancels a job when the client whose request set `cancels_job` finishes or disappears.

use muster_cluster::command::Command;
use muster_cluster::ids::JobName;
use muster_cluster::state::StopReason;
use tokio::sync::oneshot;

use crate::access::Principal;
use crate::driver_handle::Handle;
use crate::task;

/// A guard that cancels a job if it is dropped while armed.
///
/// A client that disconnects can end its call at any `await`, so only a drop covers every case.
pub(super) enum CancelGuard {
    Unarmed,
    /// A task cancels the job if this channel closes without a message.
    Armed(oneshot::Sender<()>),
}

impl CancelGuard {
    /// Returns a guard that cancels `job` on behalf of `caller`.
    pub(super) fn for_job(driver: Handle, caller: &Principal, job: &str) -> Self {
        let Ok(job) = JobName::new(job) else {
            return Self::Unarmed;
        };
        let actor = caller.actor();
        let (sender, receiver) = oneshot::channel::<()>();
        task::spawn(async move {
            let was_disarmed = receiver.await.is_ok();
            if was_disarmed {
                return;
            }
            let stop = Command::Stop {
                job,
                reason: StopReason::Cancelled,
            };
            // The job may have ended already.
            let _ = driver.apply(None, actor, stop).await;
        });
        Self::Armed(sender)
    }

    /// Leaves the job running. Call this before sending an error, because a client that receives
    /// one decides itself whether to cancel its job.
    pub(super) fn disarm(self) {
        if let Self::Armed(sender) = self {
            let _ = sender.send(());
        }
    }
}
