//! Polls a job's curves in the background, so that drawing never blocks.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use muster_client::Client;
use muster_client::curves::{CurveSource, Curves};
use tokio::task::AbortHandle;

/// The polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A job's metric curves, which a background task updates until this value is dropped.
#[derive(Debug)]
pub(crate) struct CurvePoller {
    curves: Arc<Mutex<Curves>>,
    poller: AbortHandle,
}

impl Drop for CurvePoller {
    fn drop(&mut self) {
        self.poller.abort();
    }
}

impl CurvePoller {
    pub(crate) fn spawn(client: Client, job: String) -> Self {
        let curves = Arc::<Mutex<Curves>>::default();
        let shared = Arc::clone(&curves);
        let poller = tokio::spawn(async move {
            let source = CurveSource::Job(job);
            let mut latest = Curves::default();
            loop {
                // While there is no leader, keep the last known curves.
                if latest.update(&client, &source).await.is_ok() {
                    lock(&shared).clone_from(&latest);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        Self {
            curves,
            poller: poller.abort_handle(),
        }
    }

    /// Returns the latest curves.
    pub(crate) fn curves(&self) -> MutexGuard<'_, Curves> {
        lock(&self.curves)
    }
}

fn lock(curves: &Mutex<Curves>) -> MutexGuard<'_, Curves> {
    curves.lock().unwrap_or_else(PoisonError::into_inner)
}
