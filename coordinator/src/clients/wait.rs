//! Waits for jobs to end, and for the last output of their ranks to reach their logs.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_cluster::ids::WorkerName;
use muster_coordinator_core::{Coordinator, JobKey};
use muster_proto::event::{Event, EventKind};
use muster_proto::{JobState, v1};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{ClientsService, MAX_QUEUED_RECORDS, ReplyStream, find_job, follow};
use crate::access::Principal;
use crate::driver_handle::{Consistency, Handle};
use crate::event_files::EventFiles;
use crate::logs::Logs;

/// The interval for the changes that cause no notification, such as a worker going offline.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time without a new line after which the rest of a log is reported as missing.
const STALLED_LOG_TIMEOUT: Duration = Duration::from_secs(10);

/// The state of one `WaitJobs` call.
struct Waiter {
    driver: Handle,
    event_files: EventFiles,
    logs: Logs,
    caller: Principal,
    is_for_logs_only: bool,
}

/// The state of an ended job's log.
#[derive(Default)]
struct LogStatus {
    num_lines: u64,
    /// Whether a worker that still has output for it is online.
    can_grow: bool,
    /// The workers of the last world that still have output for it.
    incomplete: Vec<String>,
}

impl ClientsService {
    pub(super) async fn stream_results(
        &self,
        request: Request<v1::WaitJobsRequest>,
    ) -> Result<Response<ReplyStream<v1::JobResult>>, Status> {
        let caller = Principal::of(&request)?;
        let request = request.into_inner();
        let epoch = self.driver.leadership().borrow().epoch;
        // The later reads are local, and the stream ends if the leadership does.
        if let Some(job) = request.jobs.first() {
            self.find_job(&caller, Consistency::Linearizable, job)
                .await?;
        }
        let waiter = Waiter {
            driver: self.driver.clone(),
            event_files: self.event_files.clone(),
            logs: self.logs.clone(),
            caller,
            is_for_logs_only: request.logs_only,
        };
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_RECORDS);
        crate::task::spawn(async move {
            for job in request.jobs {
                let result = tokio::select! {
                    result = waiter.result_of(&job) => result,
                    status = waiter.driver.leadership_lost(epoch) => Err(status),
                    () = sender.closed() => return,
                };
                let is_last = result.is_err();
                if sender.send(result).await.is_err() || is_last {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(receiver))))
    }
}

impl Waiter {
    async fn result_of(&self, job: &str) -> Result<v1::JobResult, Status> {
        let find = || find_job(&self.driver, &self.caller, Consistency::Local, job);
        let (mut view, mut key) = find().await?;
        let mut result = v1::JobResult::default();
        if !self.is_for_logs_only {
            while !has_ended(&view) || view.is_storing_outputs {
                self.wait_for_end(&key).await?;
                (view, key) = find().await?;
            }
            result.finished = self.finished_event(&key, view.num_events).await?;
        }
        if has_ended(&view) {
            result.workers_with_missing_output = self.wait_for_log(&key).await?;
        }
        result.job = Some(view);
        Ok(result)
    }

    /// Waits until a job has ended and stored its outputs, or no longer exists.
    async fn wait_for_end(&self, key: &JobKey) -> Result<(), Status> {
        let (_, mut event_bytes) = self.event_files.stream(&key.to_string());
        loop {
            let name = key.name.clone();
            let is_over = self.driver.read_local(move |coordinator, _| {
                let job = coordinator.job(&name);
                job.is_none_or(|job| job.has_ended() && !job.is_storing_outputs())
            });
            if is_over.await? {
                return Ok(());
            }
            tokio::select! {
                Ok(()) = event_bytes.changed() => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Returns the last of a job's first `num_events` events, if it is a `finished` event.
    async fn finished_event(
        &self,
        key: &JobKey,
        num_events: u64,
    ) -> Result<Option<v1::EventRecord>, Status> {
        let stream =
            follow::EventStream::open(&self.driver, &self.event_files, key.clone()).await?;
        let request = v1::EventsRequest {
            from: num_events.saturating_sub(1),
            ..v1::EventsRequest::default()
        };
        let (sender, mut receiver) = mpsc::channel(1);
        let sending = async move { stream.send(&request, &sender).await };
        let receiving = async move { receiver.recv().await };
        let (sent, first) = tokio::join!(sending, receiving);
        sent?;
        let is_finished = |record: &v1::EventRecord| {
            let event = serde_json::from_str::<Event>(&record.json);
            event.is_ok_and(|event| matches!(event.what, EventKind::Finished { .. }))
        };
        Ok(first.transpose()?.filter(is_finished))
    }

    /// Waits for the rest of an ended job's output. Returns the workers whose part has not arrived.
    async fn wait_for_log(&self, key: &JobKey) -> Result<Vec<String>, Status> {
        let mut num_lines = 0;
        let mut deadline = Instant::now() + STALLED_LOG_TIMEOUT;
        loop {
            let open_logs = self.logs.open_logs();
            let changed = open_logs.changed();
            let workers = open_logs.workers_of(&key.to_string());
            if workers.is_empty() {
                return Ok(Vec::new());
            }
            let key = key.clone();
            let status = (self.driver).read_local(move |it, _| log_status(it, &key, &workers));
            let status = status.await?;
            if status.num_lines > num_lines {
                num_lines = status.num_lines;
                deadline = Instant::now() + STALLED_LOG_TIMEOUT;
            }
            if !status.can_grow || Instant::now() >= deadline {
                return Ok(status.incomplete);
            }
            tokio::select! {
                () = changed => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }
}

fn has_ended(view: &v1::JobView) -> bool {
    JobState::parse(&view.state).is_some_and(JobState::has_ended)
}

/// A worker that an earlier world has lost is not listed, because the job's events report the loss.
fn log_status(coordinator: &Coordinator, key: &JobKey, workers: &BTreeSet<String>) -> LogStatus {
    let Some(job) = coordinator.job(&key.name).filter(|job| job.has_ended()) else {
        return LogStatus::default();
    };
    let ranks = job.ledger.last().into_iter().flat_map(|world| &world.ranks);
    let last: BTreeSet<&str> = ranks.map(|rank| rank.location.worker.as_str()).collect();
    let is_online =
        |name: &String| WorkerName::new(name).is_ok_and(|it| coordinator.view().is_online(&it));
    let incomplete = workers.iter().filter(|it| last.contains(it.as_str()));
    LogStatus {
        num_lines: coordinator.replicated().num_output_lines(key),
        can_grow: workers.iter().any(is_online),
        incomplete: incomplete.cloned().collect(),
    }
}
