//! The event stream of a local run's job, and the request to stop it.

use muster_client::{Client, Error, Events};
use muster_proto::v1;

use super::unsaved_steps::UnsavedSteps;

/// A job whose events are being followed.
pub(super) struct FollowedJob<'a> {
    pub(super) job: &'a str,
    pub(super) events: Events,
    pub(super) client: &'a Client,
    /// Whether this run has asked the coordinator to stop the job.
    pub(super) stop_requested: bool,
    pub(super) unsaved: UnsavedSteps,
}

impl FollowedJob<'_> {
    /// Asks the coordinator to stop the job, without waiting. The events report its final state.
    pub(super) fn request_stop(&mut self, reason: v1::StopReason) {
        self.stop_requested = true;
        let client = self.client.clone();
        let job = self.job.to_owned();
        tokio::spawn(async move {
            while let Err(error) = client.stop(&job, reason).await {
                // A coordinator does not answer while it waits for disk space.
                if !matches!(error, Error::NoAnswer { .. }) {
                    return tracing::warn!("{error}");
                }
            }
        });
    }
}
