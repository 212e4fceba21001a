//! Prints why the job of a run on several machines has not started.

use std::time::Duration;

use muster_client::Client;
use muster_proto::JobState;
use muster_runs::notice;
use tokio_util::task::AbortOnDropHandle;

pub(crate) fn spawn_queue_reporter(client: &Client, job: &str) -> AbortOnDropHandle<()> {
    let report = report_queue_reason(client.clone(), job.to_owned());
    AbortOnDropHandle::new(tokio::spawn(report))
}

/// While a job is queued, prints the reason, such as a mismatch between its machines.
async fn report_queue_reason(client: Client, job: String) {
    const INTERVAL: Duration = Duration::from_secs(5);
    let mut printed = String::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        match client.job(&job).await {
            Ok(view) if view.state != JobState::Queued => return,
            Ok(view) if view.reason != printed => {
                printed = view.reason;
                notice::status(&printed);
            }
            _ => {}
        }
    }
}
