//! One viewer's updates of the cluster. The [`Overview`] that all viewers share has no ended jobs, so
//! a viewer that is new or has missed a poll fetches those that it lacks.

use std::collections::BTreeSet;

use muster_client::{Client, Error, json, v1};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, watch};

use crate::overview::{Overview, Snapshot, has_ended};

/// The page size for ended jobs. Only their text outlives a page.
const JOBS_PER_PAGE: u32 = 500;

/// Limits the memory for whole lists when many pages load at once.
static LIST_PERMITS: Semaphore = Semaphore::const_new(2);

/// The ended jobs that a viewer needs.
#[derive(Clone, Debug)]
pub enum EndedJobs {
    /// Only those that it has seen end.
    None,
    /// This many of the newest.
    Newest(u32),
    /// All of them. It has those of this revision of the list, which may be empty.
    Since(String),
}

/// A sequence of updates for one viewer.
#[derive(Debug)]
pub struct Feed {
    client: Client,
    snapshots: watch::Receiver<Snapshot>,
    ended: EndedJobs,
    /// The sequence number of the last snapshot, if the viewer is up to date with it.
    last: Option<u64>,
}

/// A message for a viewer, as JSON.
#[derive(Debug)]
pub enum Update {
    /// The whole state. With `adds`, the viewer keeps its ended jobs unless they are `gone`.
    Cluster(String),
    /// The rows that have changed, and the names of those that are `gone`.
    Changes(String),
}

/// The contents of [`Update::Cluster`].
#[derive(Default, Serialize)]
struct WholeState {
    jobs: Vec<Box<RawValue>>,
    adds: bool,
    #[serde(flatten)]
    others: serde_json::Map<String, Value>,
}

impl Feed {
    /// Subscribes to an overview, which must outlive the feed.
    #[must_use]
    pub fn new(overview: &Overview, ended: EndedJobs) -> Self {
        Self {
            client: overview.client.clone(),
            snapshots: overview.subscribe(),
            ended,
            last: None,
        }
    }

    /// Waits for the next update. Returns `None` once the overview has stopped.
    pub async fn next(&mut self) -> Option<Update> {
        self.snapshots.changed().await.ok()?;
        let snapshot = self.snapshots.borrow_and_update().clone();
        let is_next = self.last.take().map(|last| last + 1) == Some(snapshot.sequence);
        let update = if is_next {
            Update::Changes(snapshot.changes.to_string())
        } else if let Some(open) = snapshot.state["jobs"].as_array() {
            match Box::pin(self.whole_state(&snapshot.state, open)).await {
                Ok(state) => Update::Cluster(serde_json::to_string(&state).ok()?),
                Err(error) => {
                    let state = json!({ "error": error.to_string() });
                    return Some(Update::Cluster(state.to_string()));
                }
            }
        } else {
            return Some(Update::Cluster(snapshot.state.to_string()));
        };
        self.last = Some(snapshot.sequence);
        if let EndedJobs::Since(since) = &mut self.ended
            && let Some(revision) = snapshot.state["revision"].as_str()
        {
            revision.clone_into(since);
        }
        Some(update)
    }

    /// Adds the ended jobs to a snapshot's state. Any change after that snapshot is also in the next.
    async fn whole_state(&self, state: &Value, open: &[Value]) -> Result<WholeState, Error> {
        let others = state.as_object().into_iter().flatten();
        let others = others.filter(|(key, _)| *key != "jobs");
        let mut whole = WholeState {
            jobs: open.iter().flat_map(to_raw_value).collect(),
            adds: false,
            others: others.map(|(key, it)| (key.clone(), it.clone())).collect(),
        };
        let (since, max_ended) = match &self.ended {
            EndedJobs::None => return Ok(whole),
            EndedJobs::Newest(count) => (String::new(), Some(*count)),
            EndedJobs::Since(revision) => (revision.clone(), None),
        };
        // The semaphore is never closed.
        let _permit = if since.is_empty() {
            LIST_PERMITS.acquire().await.ok()
        } else {
            None
        };
        let mut pages = self.client.job_pages(v1::ListJobsRequest {
            limit: JOBS_PER_PAGE,
            since,
            filter: Some(v1::JobFilter {
                skips_open: true,
                max_ended,
                ..v1::JobFilter::default()
            }),
            ..v1::ListJobsRequest::default()
        });
        let open = BTreeSet::from_iter(open.iter().filter_map(|job| job["job"].as_str()));
        let mut page = pages.next().await?;
        if let Some(first) = page.as_ref().filter(|page| page.adds) {
            whole.adds = true;
            let gone = json!({ "jobs": first.removed });
            whole.others.insert("gone".to_owned(), gone);
        }
        while let Some(v1::ListJobsReply { mut jobs, .. }) = page {
            jobs.retain(|job| has_ended(&job.state) && !open.contains(job.job.as_str()));
            let rows = jobs.iter().map(json::job_row);
            whole.jobs.extend(rows.flat_map(|row| to_raw_value(&row)));
            page = pages.next().await?;
        }
        Ok(whole)
    }
}
