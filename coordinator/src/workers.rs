//! The `Workers` gRPC service, with one stream for control and one for step records and logs. The
//! service only forwards messages. The driver (the task that owns the state machine) tracks which
//! workers are connected.

mod allowed_jobs;
mod registration;

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};

use muster_cluster::ids::WorkerName;
use muster_coordinator_core::{Input, Session};
use muster_proto::v1::workers_server::Workers;
use muster_proto::{leader, v1};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tokio_util::task::AbortOnDropHandle;
use tonic::metadata::MetadataValue;
use tonic::transport::server::TcpConnectInfo;
use tonic::{Request, Response, Status, Streaming};
use v1::from_worker::Message as FromWorker;
use v1::to_worker::Message as ToWorker;

use self::allowed_jobs::AllowedJobs;
use crate::access::{Gate, Principal, secrets};
use crate::driver_handle::{Call, DirectiveSender, Handle, directive_queue};
use crate::http2_guard::RefusalCounter;
use crate::logs::{Logs, WorkerOutput};
use crate::task;

/// Maximum number of acknowledgements queued for one stream.
const MAX_QUEUED_ACKS: usize = 64;

/// Maximum number of log lines stored at once.
const MAX_BATCH_LINES: usize = 256;

/// Maximum number of warnings remembered. At this limit the set is cleared, so warnings may repeat.
const MAX_WARNINGS: usize = 1_000;

type ReplyStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The implementation of the `Workers` service.
#[derive(Debug)]
pub(crate) struct WorkersService {
    driver: Handle,
    logs: Logs,
    refusals: RefusalCounter,
    /// `None` on an open cluster.
    gate: Option<Gate>,
    num_sessions: AtomicU64,
    /// Warnings already logged, so that they are not repeated each time a worker reconnects.
    warnings: Mutex<BTreeSet<String>>,
}

impl WorkersService {
    pub(crate) fn new(
        driver: Handle,
        logs: Logs,
        refusals: RefusalCounter,
        gate: Option<Gate>,
    ) -> Self {
        Self {
            driver,
            logs,
            refusals,
            gate,
            num_sessions: AtomicU64::new(0),
            warnings: Mutex::default(),
        }
    }

    fn warn_once(&self, warning: &str) {
        let mut warnings = self.warnings.lock().unwrap_or_else(PoisonError::into_inner);
        if warnings.len() >= MAX_WARNINGS {
            warnings.clear();
        }
        if warnings.insert(warning.to_owned()) {
            tracing::warn!("{warning}");
        }
    }
}

/// The inbound half of one worker's control stream.
struct ControlSession {
    driver: Handle,
    logs: Logs,
    worker: String,
    session: Session,
    messages: Streaming<v1::FromWorker>,
}

impl ControlSession {
    /// Registers the worker with the leader, which then sends its directives to `directives`.
    async fn register(
        &self,
        hello: v1::WorkerHello,
        directives: DirectiveSender,
    ) -> Result<(), Status> {
        (self.logs).on_worker_connected(&self.worker, &hello.open_logs);
        let hello = |responder| Call::Hello {
            session: self.session,
            hello,
            directives,
            responder,
        };
        self.driver.request(hello).await?
    }

    /// Forwards all further messages to the driver until either side closes the stream.
    async fn forward(mut self) {
        let session = self.session;
        while let Ok(Some(message)) = self.messages.message().await {
            let Some(message) = message.message else {
                continue;
            };
            if let FromWorker::LogOpened(process) = &message {
                self.logs.on_log_opened(&self.worker, process);
                continue;
            }
            let input = Input::FromWorker { session, message };
            if self.driver.call(Call::Input(input)).await.is_err() {
                return;
            }
        }
        let gone = Input::WorkerGone { session };
        // The driver may have stopped.
        let _ = self.driver.call(Call::Input(gone)).await;
    }
}

#[tonic::async_trait]
impl Workers for WorkersService {
    type ControlStream = ReplyStream<v1::ToWorker>;
    type BulkStream = ReplyStream<v1::RecordAck>;

    async fn control(
        &self,
        request: Request<Streaming<v1::FromWorker>>,
    ) -> Result<Response<Self::ControlStream>, Status> {
        let caller = Principal::of(&request)?;
        let from = request.remote_addr();
        let local_address = request.extensions().get::<TcpConnectInfo>();
        let local_address = local_address.and_then(TcpConnectInfo::local_addr);
        let mut messages = request.into_inner();
        let first = match messages.message().await {
            Ok(first) => first.and_then(|first| first.message),
            Err(status) => {
                self.refusals.count(from, status.message());
                return Err(status);
            }
        };
        let Some(FromWorker::Hello(hello)) = first else {
            let expected =
                "the first message of a control stream must be a hello with the worker's name";
            self.refusals.count(from, expected);
            return Err(Status::invalid_argument(expected));
        };
        let worker = hello.worker.clone().unwrap_or_default();
        caller.check_name(&worker.worker)?;
        registration::check_version(&worker.worker, hello.version.as_ref())?;
        if let Ok(name) = WorkerName::new(&worker.worker) {
            self.driver.call(Call::WorkerCalled(name)).await?;
        }
        self.driver.leadership().borrow().require_leader()?;
        let (directives, receiver) = directive_queue();
        let control = ControlSession {
            driver: self.driver.clone(),
            logs: self.logs.clone(),
            worker: worker.worker.clone(),
            session: Session(self.num_sessions.fetch_add(1, Ordering::Relaxed) + 1),
            messages,
        };
        if let Some(warning) = registration::address_warning(&worker, from) {
            self.warn_once(&warning);
        }
        let refuse = {
            let refusals = self.refusals.clone();
            let directives = directives.clone();
            move |reason: String| {
                refusals.count(from, &reason);
                let refused = v1::Refused {
                    reason,
                    ..v1::Refused::default()
                };
                // Cannot fail: the queue is new and empty.
                let _ = directives.try_send(ToWorker::Refused(refused));
            }
        };
        if let Some(reason) = registration::unreachable_reason(&worker, from, local_address) {
            refuse(reason);
        } else if let Some(conflict) = registration::find_name_conflict(&self.driver, &worker).await
        {
            let driver = self.driver.clone();
            task::spawn(async move {
                let refusal = registration::wait_for_conflict(conflict, &driver, &worker);
                match refusal.await {
                    Some(reason) => refuse(reason),
                    // If this coordinator has lost leadership, the stream closes with a not-leader
                    // status.
                    None => {
                        // Drop the directive sender held by `refuse`, which would keep the stream
                        // open.
                        drop(refuse);
                        if control.register(hello, directives).await.is_ok() {
                            control.forward().await;
                        }
                    }
                }
            });
        } else {
            control.register(hello, directives).await?;
            task::spawn(control.forward());
        }
        let gate = self.gate.clone();
        let replies = ReceiverStream::new(receiver).map(move |mut message| {
            if let ToWorker::Assignment(assignment) = &mut message {
                secrets::open(gate.as_ref(), &caller, assignment);
            }
            Ok(v1::ToWorker {
                message: Some(message),
            })
        });
        let leadership = self.driver.leadership();
        let last_status = tokio_stream::once(()).filter_map(move |()| {
            let check = leadership.borrow().require_leader();
            check.err().map(Err)
        });
        Ok(Response::new(Box::pin(replies.chain(last_status))))
    }

    async fn bulk(
        &self,
        request: Request<Streaming<v1::BulkItem>>,
    ) -> Result<Response<Self::BulkStream>, Status> {
        let epoch = {
            let leadership = self.driver.leadership();
            let leadership = leadership.borrow();
            leadership.require_leader()?;
            leadership.epoch
        };
        let jobs = AllowedJobs::of(&Principal::of(&request)?);
        let items = request.into_inner();
        let driver = self.driver.clone();
        let logs = self.logs.clone();
        let mut acks = self.driver.acks.subscribe();
        let handle = self.driver.clone();
        let (sender, receiver) = mpsc::channel(MAX_QUEUED_ACKS);
        // The end of the reply stream tells a worker that is exiting that all its output is stored.
        let (reader_guard, mut reader_done) = oneshot::channel::<()>();
        let (output, mut output_acks) = WorkerOutput::new(&logs);
        let output_sender = sender.clone();
        let acknowledge_output = task::spawn(async move {
            while let Some(ack) = output_acks.next().await {
                // The task below notices a closed stream.
                let _ = output_sender.send(Ok(ack)).await;
            }
        });
        task::spawn(async move {
            let _acknowledge_output = AbortOnDropHandle::new(acknowledge_output);
            let leadership_lost = handle.leadership_lost(epoch);
            tokio::pin!(leadership_lost);
            loop {
                let ack = tokio::select! {
                    ack = acks.recv() => ack,
                    () = sender.closed() => return,
                    status = &mut leadership_lost => {
                        let _ = sender.send(Err(status)).await;
                        return;
                    }
                    _ = &mut reader_done => return,
                };
                match ack {
                    Ok(ack) => {
                        if sender.send(Ok(ack)).await.is_err() {
                            return;
                        }
                    }
                    Err(RecvError::Lagged(_)) => {
                        let lagged =
                            Status::resource_exhausted("the stream fell too far behind; reconnect");
                        let _ = sender.send(Err(lagged)).await;
                        return;
                    }
                    Err(RecvError::Closed) => return,
                }
            }
        });
        task::spawn(async move {
            read_bulk(items, jobs, output, &driver, &logs, epoch).await;
            drop(reader_guard);
        });
        let mut response: Response<Self::BulkStream> =
            Response::new(Box::pin(ReceiverStream::new(receiver)));
        let metadata = response.metadata_mut();
        metadata.insert(leader::ACKNOWLEDGES_OUTPUT_KEY, MetadataValue::from(1));
        Ok(response)
    }
}

/// Forwards a worker's step records and stores its log lines until the stream ends.
async fn read_bulk(
    mut items: Streaming<v1::BulkItem>,
    mut jobs: AllowedJobs,
    mut output: WorkerOutput,
    driver: &Handle,
    logs: &Logs,
    epoch: u64,
) {
    let mut lines = Vec::new();
    loop {
        // Batch the lines that have already arrived, because each write costs two thread switches.
        let item = tokio::select! {
            biased;
            item = items.message(), if lines.len() < MAX_BATCH_LINES => item,
            () = std::future::ready(()), if !lines.is_empty() => {
                output.append(&std::mem::take(&mut lines)).await;
                continue;
            }
        };
        let Ok(Some(item)) = item else { break };
        if !jobs.allow(driver, &item).await {
            // The job may have been removed. Its worker still waits for the acknowledgement.
            if let Some(v1::bulk_item::Item::Log(line)) = item.item {
                lines.push(v1::LogLine { key: None, ..line });
            }
            continue;
        }
        match item.item {
            Some(v1::bulk_item::Item::Record(record)) => {
                let call = Call::Record { epoch, record };
                if driver.call(call).await.is_err() {
                    break;
                }
            }
            Some(v1::bulk_item::Item::Log(line)) => lines.push(line),
            Some(v1::bulk_item::Item::LogClosed(process)) => {
                output.append(&std::mem::take(&mut lines)).await;
                logs.on_log_closed(&process);
            }
            None => {}
        }
    }
    output.append(&lines).await;
}
