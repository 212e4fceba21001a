//! Polls the open jobs, the workers and the coordinators. A poll reads no job that has ended, unless
//! it has just changed.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use muster_client::group::GroupStatus;
use muster_client::{Client, Error, JobState, json, v1};
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;

/// The interval between polls of the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The age up to which a new subscriber gets the last poll's result.
const MAX_SNAPSHOT_AGE: Duration = Duration::from_secs(3);

/// The result of one poll.
#[derive(Clone, Debug, Default)]
pub(crate) struct Snapshot {
    /// Increases by one if `changes` follows from the previous snapshot, and otherwise by more.
    pub(crate) sequence: u64,
    polled_at: Option<Instant>,
    /// The cluster's state, without the jobs that have ended.
    pub(crate) state: Arc<Value>,
    /// The changes since the previous poll, as JSON. They include the jobs that have ended.
    pub(crate) changes: Arc<str>,
}

/// The cluster state shared by the open dashboards of one identity. Polling pauses while no
/// dashboard is open, and ends when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Overview {
    pub(crate) client: Client,
    latest: watch::Sender<Snapshot>,
    has_subscriber: Arc<Notify>,
    _poller: Arc<JoinSet<()>>,
}

impl Overview {
    /// Starts polling a cluster.
    #[must_use]
    pub fn start(client: Client) -> Self {
        let latest = watch::Sender::default();
        let has_subscriber = Arc::default();
        let mut poller = JoinSet::new();
        poller.spawn(Self::poll(
            client.clone(),
            latest.clone(),
            Arc::clone(&has_subscriber),
        ));
        Self {
            client,
            latest,
            has_subscriber,
            _poller: Arc::new(poller),
        }
    }

    /// Subscribes to the current state and all later updates.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Snapshot> {
        let mut latest = self.latest.subscribe();
        // A new page does not wait for the next poll.
        let polled_at = latest.borrow().polled_at;
        if polled_at.is_some_and(|time| time.elapsed() < MAX_SNAPSHOT_AGE) {
            latest.mark_changed();
        }
        self.has_subscriber.notify_one();
        latest
    }

    async fn poll(client: Client, latest: watch::Sender<Snapshot>, has_subscriber: Arc<Notify>) {
        let mut previous = Arc::new(json!({}));
        let mut sequence = 0;
        loop {
            if latest.is_closed() {
                has_subscriber.notified().await;
                // Nobody needs the changes during the pause, which may be many.
                previous = Arc::new(json!({}));
            }
            let since = previous["revision"].as_str().unwrap_or_default();
            let state = with_jobs(&client, changed_jobs(&client, since)).await;
            let (mut state, list) =
                state.unwrap_or_else(|error| (json!({ "error": error.to_string() }), None));
            let mut changes = changes(&previous, &state);
            sequence += 1;
            if let Some(list) = &list {
                sequence += u64::from(!list.adds);
                if let Some(gone) = changes["gone"]["jobs"].as_array_mut() {
                    gone.extend(list.removed.iter().map(|name| json!(name)));
                }
            }
            if let Some(jobs) = state.get_mut("jobs").and_then(Value::as_array_mut) {
                jobs.retain(|job| !has_ended(job["state"].as_str().unwrap_or_default()));
            }
            let state = Arc::new(state);
            latest.send_replace(Snapshot {
                sequence,
                polled_at: Some(Instant::now()),
                state: Arc::clone(&state),
                changes: changes.to_string().into(),
            });
            // Without a leader, the state lists no jobs or workers. Keep the previous state as the
            // baseline for the next diff.
            if list.is_some() {
                previous = state;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

pub(crate) fn has_ended(state: &str) -> bool {
    JobState::parse(state).is_some_and(JobState::has_ended)
}

/// Returns a request for the open jobs, and for the `max_ended` newest others.
pub(crate) fn recent_jobs(max_ended: u32) -> v1::ListJobsRequest {
    v1::ListJobsRequest {
        filter: Some(v1::JobFilter {
            max_ended: Some(max_ended),
            ..v1::JobFilter::default()
        }),
        ..v1::ListJobsRequest::default()
    }
}

/// Lists the open jobs, and the others that have changed since a revision, if that is known.
async fn changed_jobs(client: &Client, since: &str) -> Result<v1::ListJobsReply, Error> {
    if !since.is_empty() {
        let mut pages = client.job_pages(v1::ListJobsRequest {
            since: since.to_owned(),
            ..v1::ListJobsRequest::default()
        });
        if let Some(mut list) = pages.next().await?.filter(|page| page.adds) {
            list.jobs.extend(pages.merge().await?.jobs);
            return Ok(list);
        }
    }
    client.job_pages(recent_jobs(0)).merge().await
}

/// Returns `state` with only the jobs and workers that changed since `previous`, plus the names of
/// those that were removed.
fn changes(previous: &Value, state: &Value) -> Value {
    let fields = state.as_object().into_iter().flatten();
    let others = fields.filter(|(key, _)| !matches!(key.as_str(), "jobs" | "workers"));
    let mut changes: Value = others.map(|(key, value)| (key, value.clone())).collect();
    for (rows, name) in [("jobs", "job"), ("workers", "worker")] {
        let Some(current_rows) = state[rows].as_array() else {
            continue;
        };
        let removed = previous[rows].as_array().into_iter().flatten();
        let mut removed: BTreeMap<&str, &Value> = removed
            .map(|row| (row[name].as_str().unwrap_or_default(), row))
            .collect();
        let is_changed =
            |row: &&Value| removed.remove(row[name].as_str().unwrap_or_default()) != Some(*row);
        changes[rows] = current_rows.iter().filter(is_changed).cloned().collect();
        changes["gone"][rows] = removed.into_keys().collect();
    }
    changes
}

/// Returns the full cluster state. If there is no leader, an error message replaces the jobs and
/// workers.
///
/// # Errors
/// Returns an error if no coordinator responds.
pub async fn current(client: &Client) -> Result<Value, Error> {
    let jobs = client.job_pages(v1::ListJobsRequest::default()).merge();
    Ok(with_jobs(client, jobs).await?.0)
}

/// Like [`current`], with the jobs of a list. Also returns that list, if there is a leader.
async fn with_jobs(
    client: &Client,
    list: impl Future<Output = Result<v1::ListJobsReply, Error>>,
) -> Result<(Value, Option<v1::ListJobsReply>), Error> {
    let (list, nodes, group) =
        tokio::join!(Box::pin(list), client.nodes(), GroupStatus::ask(client));
    let mut state = json!({
        "time": UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64(),
        "group": json::group(&group?),
    });
    match (list, nodes) {
        (Ok(list), Ok(nodes)) => {
            state["revision"] = json!(list.revision);
            state["jobs"] = list.jobs.iter().map(json::job_row).collect();
            state["workers"] = nodes.nodes.iter().map(worker).collect();
            state["autoscaler"] = json!(nodes.pools.as_ref().map(json::pools));
            Ok((state, Some(list)))
        }
        (Err(error), _) | (_, Err(error)) => {
            state["error"] = error.to_string().into();
            Ok((state, None))
        }
    }
}

/// Returns a worker's table row.
fn worker(node: &v1::NodeView) -> Value {
    let mut worker = json::node(node);
    if node.connected {
        // Reset the heartbeat age, or every heartbeat would count as a change.
        worker["last_seen_ms_ago"] = 0.into();
    }
    worker
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_rows_are_sent_again() {
        let row = |name: &str, step: u64| json!({ "job": name, "step": step });
        let previous = json!({ "jobs": [row("a", 1), row("b", 1), row("c", 1)], "workers": [] });
        let state =
            json!({ "time": 2, "jobs": [row("a", 1), row("c", 2), row("d", 1)], "workers": [] });
        let expected = json!({
            "time": 2, "jobs": [row("c", 2), row("d", 1)], "workers": [], "gone": { "jobs": ["b"], "workers": [] },
        });
        assert_eq!(changes(&previous, &state), expected);
        let no_leader = json!({ "error": "none" });
        assert_eq!(changes(&previous, &no_leader), no_leader);
    }
}
