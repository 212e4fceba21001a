//! Opens the metrics store in the background. Opening may have to read the whole store, which must
//! not delay a coordinator from starting or becoming the leader.

use std::path::PathBuf;
use std::sync::Arc;

use muster_history::MetricsStore;
use tokio::sync::SetOnce;
use tonic::Status;

/// A handle to the metrics store, which may still be opening. Clones share the same store.
#[derive(Clone, Debug)]
pub(crate) struct LazyMetricsStore(Arc<SetOnce<Result<Arc<MetricsStore>, String>>>);

impl LazyMetricsStore {
    /// Starts opening the store in `folder` on a blocking thread.
    pub(crate) fn open(folder: PathBuf) -> Self {
        let metrics_store = Self(Arc::default());
        let shared = metrics_store.clone();
        tokio::task::spawn_blocking(move || {
            let result = MetricsStore::open(&folder).map(Arc::new);
            // The store recreates its folder if it is corrupt.
            crate::permissions::restrict_or_warn(&folder, 0o700);
            let result = result.map_err(|error| {
                tracing::warn!("metric curves are unavailable: {error}");
                error.to_string()
            });
            // Only this task sets the value.
            let _ = shared.0.set(result);
        });
        metrics_store
    }

    /// Waits until the store has opened. Returns `None` if that failed, which has been logged.
    pub(crate) async fn wait(&self) -> Option<Arc<MetricsStore>> {
        self.0.wait().await.as_ref().ok().cloned()
    }

    /// Returns the metrics store, or a status that explains why it is unavailable.
    pub(crate) fn get(&self) -> Result<Arc<MetricsStore>, Status> {
        match self.0.get() {
            Some(Ok(metrics_store)) => Ok(Arc::clone(metrics_store)),
            Some(Err(reason)) => Err(Status::failed_precondition(reason.clone())),
            None => Err(Status::unavailable(
                "the metrics store is still opening; try again",
            )),
        }
    }
}
