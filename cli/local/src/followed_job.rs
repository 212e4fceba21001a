//! The event stream of a local run's job, and the request to stop it.

use muster_client::{Client, Error, Events};
use muster_proto::v1;

use crate::unsaved_steps::UnsavedSteps;

/// A job whose events are being followed.
pub(crate) struct FollowedJob<'a> {
    pub(crate) job: &'a str,
    pub(crate) events: Events,
    pub(crate) client: &'a Client,
    /// Whether this run has asked the coordinator to stop the job.
    pub(crate) stop_requested: bool,
    pub(crate) unsaved: UnsavedSteps,
}

impl FollowedJob<'_> {
    /// Asks the coordinator to stop the job, without waiting. The events report its final state.
    pub(crate) fn request_stop(&mut self, reason: v1::StopReason) {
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
