//! The curves of a job as they grow, for a screen that waits for nothing.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use muster_client::Client;
use muster_client::curves::{Curves, Of};
use tokio::task::AbortHandle;

/// Between two questions to the cluster.
const EVERY: Duration = Duration::from_millis(500);

/// A job's curves, which grow until this is dropped.
#[derive(Debug)]
pub(crate) struct Watched {
    curves: Arc<Mutex<Curves>>,
    asks: AbortHandle,
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.asks.abort();
    }
}

impl Watched {
    pub(crate) fn of(client: Client, job: String) -> Self {
        let curves = Arc::<Mutex<Curves>>::default();
        let shown = Arc::clone(&curves);
        let asks = tokio::spawn(async move {
            let (of, mut newest) = (Of::Job(job), Curves::default());
            loop {
                // While nobody leads, what is known stays.
                if newest.update(&client, &of).await.is_ok() {
                    lock(&shown).clone_from(&newest);
                }
                tokio::time::sleep(EVERY).await;
            }
        });
        Self {
            curves,
            asks: asks.abort_handle(),
        }
    }

    /// What is known by now.
    pub(crate) fn curves(&self) -> MutexGuard<'_, Curves> {
        lock(&self.curves)
    }
}

fn lock(curves: &Mutex<Curves>) -> MutexGuard<'_, Curves> {
    curves.lock().unwrap_or_else(PoisonError::into_inner)
}
