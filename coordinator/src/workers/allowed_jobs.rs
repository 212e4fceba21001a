//! Limits a secure cluster's worker to reporting steps and output for jobs that were placed on it.

use std::collections::BTreeSet;

use muster_proto::v1;
use v1::bulk_item::Item;

use crate::access::Principal;
use crate::driver_handle::Handle;

/// The jobs that one stream may report on.
pub(super) struct AllowedJobs {
    /// The worker's verified name; `None` allows every job.
    worker: Option<String>,
    confirmed: BTreeSet<String>,
}

impl AllowedJobs {
    pub(super) fn of(caller: &Principal) -> Self {
        Self {
            worker: caller.identity().map(|actor| actor.name.clone()),
            confirmed: BTreeSet::new(),
        }
    }

    pub(super) async fn allow(&mut self, driver: &Handle, item: &v1::BulkItem) -> bool {
        let Some(worker) = &self.worker else {
            return true;
        };
        let key = match &item.item {
            Some(Item::Record(record)) => record.key.as_ref(),
            Some(Item::Log(line)) => line.key.as_ref(),
            Some(Item::LogClosed(process)) => Some(process),
            None => None,
        };
        let Some(v1::RankKey { job, .. }) = key else {
            return false;
        };
        if self.confirmed.contains(job) {
            return true;
        }
        let name = job.clone();
        let worker = worker.clone();
        let is_placed = driver
            .read_local(move |coordinator, _| coordinator.view().was_placed_on(&name, &worker));
        matches!(is_placed.await, Ok(true)) && self.confirmed.insert(job.clone())
    }
}
