//! Polls the current jobs, workers and coordinators, and builds the event timeline.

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

/// The latest poll result, as JSON.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    sequence: u64,
    polled_at: Option<Instant>,
    /// The full cluster state.
    pub full: Arc<str>,
    /// The changes since the previous poll. With thousands of jobs, most rows are unchanged.
    changes: Arc<str>,
}

impl Snapshot {
    /// Returns the sequence number, event kind and payload to send to a subscriber. `last` is the
    /// sequence number that the subscriber received most recently.
    pub(crate) fn update_after(&self, last: Option<u64>) -> (u64, &'static str, &str) {
        match last {
            Some(last) if last + 1 == self.sequence => (self.sequence, "changes", &self.changes),
            _ => (self.sequence, "cluster", &self.full),
        }
    }
}

/// The cluster state shared by the open dashboards of one identity. Polling pauses while no
/// dashboard is open, and ends when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Overview {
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
            client,
            latest.clone(),
            Arc::clone(&has_subscriber),
        ));
        Self {
            latest,
            has_subscriber,
            _poller: Arc::new(poller),
        }
    }

    /// Subscribes to the current state and all later updates.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Snapshot> {
        let mut latest = self.latest.subscribe();
        // With thousands of jobs, the next poll would keep a new page empty for seconds.
        let polled_at = latest.borrow().polled_at;
        if polled_at.is_some_and(|time| time.elapsed() < MAX_SNAPSHOT_AGE) {
            latest.mark_changed();
        }
        self.has_subscriber.notify_one();
        latest
    }

    async fn poll(client: Client, latest: watch::Sender<Snapshot>, has_subscriber: Arc<Notify>) {
        let mut previous = json!({});
        let mut sequence = 0;
        loop {
            if latest.is_closed() {
                has_subscriber.notified().await;
            }
            let state = match current(&client).await {
                Ok(state) => state,
                Err(error) => json!({ "error": error.to_string() }),
            };
            sequence += 1;
            latest.send_replace(Snapshot {
                sequence,
                polled_at: Some(Instant::now()),
                full: state.to_string().into(),
                changes: changes(&previous, &state).to_string().into(),
            });
            // Without a leader, the state lists no jobs or workers. Keep the previous state as the
            // baseline for the next diff.
            if state["jobs"].is_array() {
                previous = state;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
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
    let (jobs, nodes, group) =
        tokio::join!(client.jobs(), client.nodes(), GroupStatus::ask(client));
    let mut current = json!({
        "time": UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64(),
        "group": json::group(&group?),
    });
    match (jobs, nodes) {
        (Ok(jobs), Ok(nodes)) => {
            current["jobs"] = jobs.iter().map(json::job_row).collect();
            current["workers"] = nodes.nodes.iter().map(worker).collect();
            current["autoscaler"] = json!(nodes.pools.as_ref().map(json::pools));
        }
        (Err(error), _) | (_, Err(error)) => current["error"] = error.to_string().into(),
    }
    Ok(current)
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

/// The maximum number of jobs in the timeline: active jobs first, then the most recent others.
const MAX_TIMELINE_JOBS: usize = 40;

const MAX_TIMELINE_EVENTS: usize = 300;

/// Returns recent job and coordinator events, newest first.
///
/// # Errors
/// Returns an error if no coordinator responds.
pub async fn timeline(client: &Client) -> Result<Value, Error> {
    let mut jobs = client.jobs().await?;
    let is_finished =
        |job: &v1::JobView| JobState::parse(&job.state).is_none_or(JobState::has_ended);
    jobs.sort_by_key(|job| (is_finished(job), std::cmp::Reverse(job.submitted_ms)));
    let mut events = Vec::new();
    for job in jobs.into_iter().take(MAX_TIMELINE_JOBS) {
        let request = v1::CurvesRequest {
            job: job.job.clone(),
            max_points: 1,
            ..v1::CurvesRequest::default()
        };
        // A job with unreadable events must not hide the others.
        let Ok(curves) = client.curves(request).await else {
            continue;
        };
        // Marks are the job's notable events, such as checkpoints and lost ranks.
        let marks = curves.marks.into_iter();
        events.extend(marks.map(|mark| (mark, job.job.clone())));
    }
    let group = GroupStatus::ask(client).await?;
    let reply = group.best_answer();
    if reply.elected_ms > 0 {
        let mark = v1::Mark {
            time: reply.elected_ms as f64 / 1000.0,
            kind: "leader".to_owned(),
            step: 0,
            text: format!(
                "coordinator {} became the leader: {}",
                reply.leader, reply.elected_why
            ),
        };
        events.push((mark, String::new()));
    }
    events.sort_by(|(a, _), (b, _)| b.time.total_cmp(&a.time));
    let events = events.into_iter().take(MAX_TIMELINE_EVENTS).map(|(mark, job)| {
        let text = json::mark_text(&mark);
        json!({ "time": mark.time, "job": job, "kind": mark.kind, "step": mark.step, "text": text })
    });
    Ok(events.collect())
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

        let latest = Snapshot {
            sequence: 7,
            polled_at: None,
            full: "all".into(),
            changes: "new".into(),
        };
        assert_eq!(latest.update_after(Some(6)), (7, "changes", "new"));
        assert_eq!(latest.update_after(Some(5)), (7, "cluster", "all"));
        assert_eq!(latest.update_after(None), (7, "cluster", "all"));
    }
}
