//! Waits for jobs to end, and for their logs to be complete.

use muster_proto::event::EventKind;
use muster_proto::v1;

use super::Client;
use crate::error::Error;
use crate::json;
use crate::streams::Records;

/// The outcome of a job's latest submission.
#[derive(Debug)]
pub struct JobEnd {
    /// `completed`, `interrupted`, `cancelled` or `failed`.
    pub state: String,
    /// The reason, in one sentence. May be empty.
    pub reason: String,
    /// The `finished` event, as JSON.
    pub json: String,
}

impl JobEnd {
    /// Returns the outcome in a `finished` event, or `None` for any other event.
    #[must_use]
    pub fn from_event(record: &v1::EventRecord) -> Option<Self> {
        let EventKind::Finished { state, reason, .. } = json::event(record)?.what else {
            return None;
        };
        Some(Self {
            state,
            reason,
            json: record.json.clone(),
        })
    }

    /// Whether the job's program has failed. A finished job whose program fails when it runs again
    /// is still `completed`.
    #[must_use]
    pub fn has_program_failed(&self) -> bool {
        let event = serde_json::from_str::<serde_json::Value>(&self.json);
        event.is_ok_and(|event| !event["exit_code"].is_null())
    }
}

/// The results of the jobs that were passed to [`Client::wait_for_jobs`].
#[derive(Debug)]
pub struct JobResults {
    records: Records<v1::WaitJobsRequest>,
}

impl JobResults {
    /// Waits for the next job. Returns `None` after the last one.
    ///
    /// # Errors
    /// Returns an error if no coordinator responds, or the job does not exist.
    pub async fn next(&mut self) -> Result<Option<v1::JobResult>, Error> {
        if self.records.request.jobs.is_empty() {
            return Ok(None);
        }
        self.records.next().await
    }
}

impl Client {
    /// Waits until the latest submission of a job finishes.
    pub async fn wait_for_job(&self, job: &str) -> Result<JobEnd, Error> {
        let mut last = None;
        let mut next_seq = self.job(job).await?.num_events.saturating_sub(1);
        let mut past_events = self.events(job, next_seq, false);
        while let Some(record) = past_events.next().await? {
            next_seq = record.seq + 1;
            last = Some(record);
        }
        let mut live = self.events(job, next_seq, true);
        loop {
            if let Some(end) = last.as_ref().and_then(JobEnd::from_event) {
                return Ok(end);
            }
            last = live.next().await?;
        }
    }

    /// Waits, in one request, until each job has ended, has stored its outputs and has its whole log.
    #[must_use]
    pub fn wait_for_jobs(&self, jobs: Vec<String>) -> JobResults {
        let request = v1::WaitJobsRequest {
            jobs,
            logs_only: false,
        };
        JobResults {
            records: Records::new(self.coordinators.clone(), request),
        }
    }

    /// If a job has ended, waits until the last output of its ranks is in its log. Returns the
    /// workers whose output has not arrived, for example because they are offline.
    pub async fn wait_for_log(&self, job: &str) -> Result<Vec<String>, Error> {
        let request = v1::WaitJobsRequest {
            jobs: vec![job.to_owned()],
            logs_only: true,
        };
        let mut results = Records::new(self.coordinators.clone(), request);
        let result = results.next().await?.unwrap_or_default();
        Ok(result.workers_with_missing_output)
    }
}
