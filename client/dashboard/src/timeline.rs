//! The recent events of a cluster's jobs and coordinators.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use muster_client::group::GroupStatus;
use muster_client::{Client, Error, json, v1};
use serde_json::{Value, json};

use crate::overview::{has_ended, recent_jobs};

/// The maximum number of jobs in the timeline: active jobs first, then the most recent others.
const MAX_JOBS: u32 = 40;

const MAX_EVENTS: usize = 300;

/// The time for which a result is reused.
const LIFETIME: Duration = Duration::from_secs(2);

/// A job's name, its removal round and the number of its events, which determine its marks.
type JobVersion = (String, u64, u64);

/// The timeline of one identity.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    /// The last result, and the time at which it was fetched.
    events: Option<(Instant, Value)>,
    /// The notable events of each job, such as checkpoints and lost ranks.
    marks: BTreeMap<JobVersion, Vec<v1::Mark>>,
}

impl Timeline {
    /// Returns the events, newest first.
    pub(crate) async fn events(&mut self, client: &Client) -> Result<Value, Error> {
        if let Some((fetched_at, events)) = &self.events
            && fetched_at.elapsed() < LIFETIME
        {
            return Ok(events.clone());
        }
        self.update_marks(client).await?;
        let election = election_mark(&GroupStatus::ask(client).await?);
        let jobs = self.marks.iter();
        let marks = jobs.flat_map(|((job, ..), marks)| marks.iter().map(|it| (it, job.as_str())));
        let mut marks = Vec::from_iter(marks.chain(election.iter().map(|mark| (mark, ""))));
        marks.sort_by(|(a, _), (b, _)| b.time.total_cmp(&a.time));
        let events = marks.into_iter().take(MAX_EVENTS).map(|(mark, job)| {
            let text = json::mark_text(mark);
            json!({ "time": mark.time, "job": job, "kind": mark.kind, "step": mark.step, "text": text })
        });
        let events: Value = events.collect();
        self.events = Some((Instant::now(), events.clone()));
        Ok(events)
    }

    async fn update_marks(&mut self, client: &Client) -> Result<(), Error> {
        let mut jobs = client.job_pages(recent_jobs(MAX_JOBS)).merge().await?.jobs;
        jobs.sort_by_key(|job| (has_ended(&job.state), Reverse(job.submitted_ms)));
        let mut known = std::mem::take(&mut self.marks);
        for job in jobs.into_iter().take(MAX_JOBS as usize) {
            let request = v1::CurvesRequest {
                job: job.job.clone(),
                // No curve has points there.
                from: u64::MAX,
                max_curves: 1,
                ..v1::CurvesRequest::default()
            };
            let version = (job.job, job.removal_round, job.num_events);
            if let Some(marks) = known.remove(&version) {
                self.marks.insert(version, marks);
            } else if let Ok(curves) = client.curves(request).await {
                // A job with unreadable events must not hide the others.
                self.marks.insert(version, curves.marks);
            }
        }
        Ok(())
    }
}

fn election_mark(group: &GroupStatus) -> Option<v1::Mark> {
    let reply = group.best_answer();
    (reply.elected_ms > 0).then(|| v1::Mark {
        time: reply.elected_ms as f64 / 1000.0,
        kind: "leader".to_owned(),
        step: 0,
        text: format!(
            "coordinator {} became the leader: {}",
            reply.leader, reply.elected_why
        ),
    })
}
