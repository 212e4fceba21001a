//! The cluster to which a job is submitted, as far as the job's preparation depends on it.

use std::sync::{Arc, Mutex, PoisonError};

use muster_client::{Client, Error};
use muster_cluster::job::Table;
use muster_job::PreparedJob;
use muster_runs::request::earlier::{ClusterListing, EarlierRun};

use crate::connect::ClusterArguments;
use crate::failure::Failure;
use crate::job_handle::block_on_thread;

type Connect = fn(&ClusterArguments) -> Result<Client, Failure>;

/// A cluster that is called only if a job needs it. Clones share its answers.
#[derive(Clone, Debug)]
pub(crate) struct Destination {
    cluster: ClusterArguments,
    connect: Connect,
    listing: Arc<Mutex<Option<Arc<ClusterListing>>>>,
}

impl Destination {
    pub(crate) fn new(cluster: ClusterArguments, connect: Connect) -> Self {
        Self {
            cluster,
            connect,
            listing: Arc::default(),
        }
    }

    /// Prepares a job that needs the data settings of its earlier run. Returns `None` for any other.
    pub(super) fn resume(&self, earlier: &EarlierRun<'_>) -> Result<Option<PreparedJob>, Failure> {
        let found = block_on_thread(async {
            let client = (self.connect)(&self.cluster)?;
            match Box::pin(self.look_up(&client, earlier)).await {
                // The submission reports a refusal.
                Err(Error::Refused { .. }) => Ok(None),
                found => Ok(Some(found?)),
            }
        })?;
        match found {
            Some((_, Some(stored))) => Ok(earlier.job.resume_job(&stored)),
            Some((listing, None)) => earlier.resume_checkpoints(&listing),
            None => Ok(None),
        }
    }

    /// Returns the cluster's listing, and the settings of the job that is continued, if any.
    async fn look_up(
        &self,
        client: &Client,
        earlier: &EarlierRun<'_>,
    ) -> Result<(Arc<ClusterListing>, Option<Table>), Error> {
        let cached = || self.listing.lock().unwrap_or_else(PoisonError::into_inner);
        let name = earlier.job.spec().name.as_str();
        let known = cached().clone();
        let listing = match known {
            Some(listing) if listing.covers(name) => listing,
            other => Arc::new(ClusterListing::fetch(client, name, other.as_deref()).await?),
        };
        *cached() = Some(Arc::clone(&listing));
        let settings = earlier.fetch_settings(client, &listing).await?;
        Ok((listing, settings))
    }
}
