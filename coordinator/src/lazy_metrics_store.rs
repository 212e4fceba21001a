//! Opens the metrics store in the background. Opening may have to read the whole store, which must
//! not delay a coordinator from starting or becoming the leader.

use std::path::PathBuf;
use std::sync::Arc;

use muster_history::MetricsStore;
use tokio::sync::watch;
use tonic::Status;

/// The open store, or the reason why it could not be opened.
type Opened = Result<Arc<MetricsStore>, String>;

/// A handle to the metrics store, which may still be opening. Clones share the same store.
#[derive(Clone, Debug)]
pub(crate) struct LazyMetricsStore {
    folder: PathBuf,
    opened: watch::Sender<Option<Opened>>,
}

impl LazyMetricsStore {
    /// Starts opening the store in `folder` on a blocking thread.
    pub(crate) fn open(folder: PathBuf) -> Self {
        let opened = watch::Sender::new(None);
        let metrics_store = Self { folder, opened };
        metrics_store.start_opening();
        metrics_store
    }

    /// Starts opening the store again if opening it or writing to it has failed, as on a full disk.
    pub(crate) fn reopen_if_failed(&self) {
        let has_failed = match &*self.opened.borrow() {
            Some(Ok(metrics_store)) => metrics_store.has_failed(),
            Some(Err(_)) => true,
            None => false,
        };
        if has_failed {
            self.start_opening();
        }
    }

    fn start_opening(&self) {
        let Self { folder, opened } = self.clone();
        let previous = opened.send_replace(None);
        crate::task::spawn_blocking(move || {
            let is_reported = matches!(previous, Some(Err(_)));
            // This unlocks the folder, unless a request still uses the store.
            drop(previous);
            let result = MetricsStore::open(&folder).map(Arc::new);
            match &result {
                // The store recreates its folder if it is corrupt.
                Ok(_) => crate::permissions::restrict_or_warn(&folder, 0o700),
                Err(_) if is_reported => {}
                Err(error) => tracing::warn!("metric curves are unavailable: {error}"),
            }
            opened.send_replace(Some(result.map_err(|error| error.to_string())));
        });
    }

    /// Waits until the store has opened. Returns `None` if that failed, which has been logged.
    pub(crate) async fn wait(&self) -> Option<Arc<MetricsStore>> {
        let mut opened = self.opened.subscribe();
        let result = opened.wait_for(Option::is_some).await.ok()?.clone();
        result?.ok()
    }

    /// Returns the metrics store, or a status that explains why it is unavailable.
    pub(crate) fn get(&self) -> Result<Arc<MetricsStore>, Status> {
        match &*self.opened.borrow() {
            Some(Ok(metrics_store)) => Ok(Arc::clone(metrics_store)),
            Some(Err(reason)) => Err(Status::failed_precondition(reason.clone())),
            None => Err(Status::unavailable(
                "the metrics store is still opening; try again",
            )),
        }
    }
}
