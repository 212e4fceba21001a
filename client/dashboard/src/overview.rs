//! Polls the current jobs, workers and coordinators, and builds the event timeline.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use muster_client::event::RankTime;
use muster_client::group::GroupStatus;
use muster_client::{Client, Error, json, v1};
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};

/// The interval between polls of the cluster.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The latest poll result, as JSON.
#[derive(Clone, Debug, Default)]
pub struct Newest {
    number: u64,
    /// The full cluster state.
    pub whole: Arc<str>,
    /// The changes since the previous poll. With thousands of jobs, most rows are unchanged.
    changes: Arc<str>,
}

impl Newest {
    /// Returns the sequence number, event kind and payload for a subscriber that last received
    /// update `last`.
    pub(crate) fn since(&self, last: Option<u64>) -> (u64, &'static str, &str) {
        match last {
            Some(last) if last + 1 == self.number => (self.number, "changes", &self.changes),
            _ => (self.number, "cluster", &self.whole),
        }
    }
}

/// The cluster state shared by all open dashboards. Polling pauses while there are none.
#[derive(Clone, Debug)]
pub struct Overview {
    newest: watch::Sender<Newest>,
    wanted: Arc<Notify>,
}

impl Overview {
    /// Starts polling a cluster.
    #[must_use]
    pub fn of(client: Client) -> Self {
        let overview = Self {
            newest: watch::Sender::default(),
            wanted: Arc::default(),
        };
        tokio::spawn(overview.clone().ask(client));
        overview
    }

    /// Subscribes to the current state and all later updates.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Newest> {
        let newest = self.newest.subscribe();
        self.wanted.notify_one();
        newest
    }

    async fn ask(self, client: Client) {
        let (mut last, mut number) = (json!({}), 0);
        loop {
            if self.newest.is_closed() {
                self.wanted.notified().await;
            }
            let now = match current(&client).await {
                Ok(now) => now,
                Err(error) => json!({ "error": error.to_string() }),
            };
            number += 1;
            self.newest.send_replace(Newest {
                number,
                whole: now.to_string().into(),
                changes: changes(&last, &now).to_string().into(),
            });
            // Without a leader there are no jobs or workers, so keep the previous ones as the
            // baseline.
            if now["jobs"].is_array() {
                last = now;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns `now` with only the jobs and workers that changed since `last`, plus the names of those
/// that were removed.
fn changes(last: &Value, now: &Value) -> Value {
    let mut changes = now.clone();
    for (rows, name) in [("jobs", "job"), ("workers", "worker")] {
        let Some(present) = now[rows].as_array() else {
            continue;
        };
        let before = last[rows].as_array().into_iter().flatten();
        let mut before: BTreeMap<&str, &Value> = before
            .map(|row| (row[name].as_str().unwrap_or_default(), row))
            .collect();
        let is_new =
            |row: &&Value| before.remove(row[name].as_str().unwrap_or_default()) != Some(*row);
        changes[rows] = present.iter().filter(is_new).cloned().collect();
        changes["gone"][rows] = before.into_keys().collect();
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
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let mut current = json!({
        "time": now.map(|now| now.as_secs_f64()).unwrap_or_default(),
        "group": json::group(&group?),
    });
    match (jobs, nodes) {
        (Ok(jobs), Ok(nodes)) => {
            current["jobs"] = jobs.iter().map(job).collect();
            current["workers"] = nodes.nodes.iter().map(worker).collect();
        }
        (Err(error), _) | (_, Err(error)) => current["error"] = error.to_string().into(),
    }
    Ok(current)
}

/// Returns a worker's table row.
fn worker(node: &v1::NodeView) -> Value {
    let mut worker = json::node(node);
    if node.connected {
        // Otherwise every heartbeat would count as a change.
        worker["last_seen_ms_ago"] = 0.into();
    }
    worker
}

/// Returns a job's table row.
fn job(job: &v1::JobView) -> Value {
    let time = job.rank_time.map(RankTime::from).unwrap_or_default();
    json!({
        "job": job.job,
        "owner": job.owner,
        "state": job.state,
        "reason": job.reason,
        "step": job.step,
        "total_steps": job.total_steps,
        "world_size": job.world_size,
        "workers": { "min": job.workers_min, "max": job.workers_max },
        "submitted_ms": job.submitted_ms,
        "loss": job.loss,
        "goodput": time.goodput(),
    })
}

/// The maximum number of jobs in the timeline: active jobs first, then the most recent others.
const MAX_TIMELINE_JOBS: usize = 40;

/// The maximum number of events in the timeline.
const MAX_TIMELINE_EVENTS: usize = 300;

/// Returns recent job and coordinator events, newest first.
///
/// # Errors
/// Returns an error if no coordinator responds.
pub async fn timeline(client: &Client) -> Result<Value, Error> {
    let mut jobs = client.jobs().await?;
    let is_over =
        |job: &v1::JobView| !["queued", "running", "stopping"].contains(&job.state.as_str());
    jobs.sort_by_key(|job| (is_over(job), std::cmp::Reverse(job.submitted_ms)));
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
        let marks = curves.marks.into_iter();
        events.extend(marks.map(|mark| (mark, job.job.clone())));
    }
    let group = GroupStatus::ask(client).await?;
    let answer = group.best_answer();
    if answer.elected_ms > 0 {
        let mark = v1::Mark {
            time: answer.elected_ms as f64 / 1000.0,
            kind: "leader".to_owned(),
            step: 0,
            text: format!(
                "coordinator {} became the leader: {}",
                answer.leader, answer.elected_why
            ),
        };
        events.push((mark, String::new()));
    }
    events.sort_by(|(one, _), (other, _)| other.time.total_cmp(&one.time));
    let events = events.into_iter().take(MAX_TIMELINE_EVENTS).map(|(mark, job)| {
        json!({ "time": mark.time, "job": job, "kind": mark.kind, "step": mark.step, "text": mark.text })
    });
    Ok(events.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_rows_are_sent_again() {
        let row = |name: &str, step: u64| json!({ "job": name, "step": step });
        let last = json!({ "jobs": [row("a", 1), row("b", 1), row("c", 1)], "workers": [] });
        let now =
            json!({ "time": 2, "jobs": [row("a", 1), row("c", 2), row("d", 1)], "workers": [] });
        let expected = json!({
            "time": 2, "jobs": [row("c", 2), row("d", 1)], "workers": [], "gone": { "jobs": ["b"], "workers": [] },
        });
        assert_eq!(changes(&last, &now), expected);
        let no_leader = json!({ "error": "none" });
        assert_eq!(changes(&last, &no_leader), no_leader);

        let newest = Newest {
            number: 7,
            whole: "all".into(),
            changes: "new".into(),
        };
        assert_eq!(newest.since(Some(6)), (7, "changes", "new"));
        assert_eq!(newest.since(Some(5)), (7, "cluster", "all"));
        assert_eq!(newest.since(None), (7, "cluster", "all"));
    }
}
