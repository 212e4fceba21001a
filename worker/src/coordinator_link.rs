//! The worker's connection to the coordinator that is the Raft leader. One connection carries
//! directives and reports. A second carries step records and logs, so that bulk data cannot delay
//! directives. If either connection closes, both are reopened. [`LeaderResolver`] tracks which
//! coordinator is the leader.

mod output;

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_cluster::error_chain;
use muster_proto::leader::{self, LeaderResolver, Retry};
use muster_proto::v1;
use muster_proto::v1::workers_client::WorkersClient;
use muster_security::{Channel, Connector, Mismatch, status};
use tokio::sync::{mpsc, watch};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Response, Status, Streaming};

use self::output::{OutputStream, UnackedOutput};
use crate::host::{self, HostOptions};
use crate::members::Members;
use crate::task_event::{EventSender, LogSender, TaskEvent};

/// The initial delay between connection attempts; it doubles up to [`MAX_BACKOFF`].
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// The interval between warnings that no coordinator is responding.
const WARN_INTERVAL: Duration = Duration::from_secs(5);

/// The timeout for a coordinator to accept a stream if the worker knows no other coordinator.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for the coordinator to read a worker's last messages and output.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The maximum number of log lines queued for a slow connection; further lines wait in their files.
const MAX_QUEUED_LINES: usize = 4096;

const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// Inspects a coordinator's first message, and returns the reason if the worker must disconnect.
type OnWelcome<'a> = dyn Fn(&v1::Welcome) -> Result<(), String> + Sync + 'a;

/// Stays connected to the leader until `cancel` is cancelled.
pub(crate) async fn maintain_connection(
    mut resolver: LeaderResolver,
    members: Arc<Members>,
    connector: Connector,
    host: HostOptions,
    events: EventSender,
    cancel: CancellationToken,
) {
    let mut backoff = MIN_BACKOFF;
    let mut disconnected_since = Instant::now();
    let mut last_warning = None::<Instant>;
    let mut has_renewed = false;
    let mut output = UnackedOutput::default();
    resolver.set_addresses(members.candidates());
    // The address whose redirects have led to the current one.
    let mut origin = resolver.current().to_owned();
    loop {
        let address = resolver.current().to_owned();
        let start = Instant::now();
        let on_welcome = |welcome: &v1::Welcome| members.learn(welcome, &origin, &address);
        let outcome = tokio::select! {
            () = cancel.cancelled() => return,
            outcome = connect(&resolver, &connector, &host, &events, &on_welcome, &mut output) => outcome,
        };
        resolver.set_addresses(members.candidates());
        let status = match outcome {
            // The worker was connected, so retry soon.
            Ok(Closed(status)) => {
                // A coordinator that closes every stream immediately either is not the leader or is
                // rejecting this worker.
                if start.elapsed() > MIN_BACKOFF {
                    let now = Instant::now();
                    // Warn again only if no coordinator responds for a while.
                    backoff = MIN_BACKOFF;
                    disconnected_since = now;
                    last_warning = Some(now);
                    resolver.record_success();
                    tracing::warn!("the stream to {address} closed: {}", status.message());
                }
                status
            }
            Err(status) => status,
        };
        if status::is_stale(&status) {
            let is_renewed = connector.renew(&address).await.is_ok();
            // Retry at once, but not twice in a row: a coordinator whose clock is wrong rejects
            // every new certificate, which would cause a busy loop.
            if is_renewed && !has_renewed {
                has_renewed = true;
                continue;
            }
        } else if status::is_revoked(&status) {
            let _ = events.send(TaskEvent::Revoked(status.message().to_owned()));
        } else if matches!(
            status.code(),
            Code::PermissionDenied | Code::Unauthenticated
        ) // Without TLS, a refusal at a learned address may come from another cluster.
            && (connector.is_secure() || members.is_configured(&origin))
        {
            // A worker with running ranks keeps retrying. Another user's coordinator may have taken
            // the port while this worker's coordinator was down.
            let _ = events.send(TaskEvent::PermissionDenied(status.message().to_owned()));
        }
        has_renewed = false;
        if resolver.record_error(&status) == Retry::Immediately {
            tracing::info!(
                "connecting to {}, which {address} reports as the leader",
                resolver.current()
            );
            continue;
        }
        resolver.current().clone_into(&mut origin);
        if last_warning.is_none_or(|time| time.elapsed() > WARN_INTERVAL) {
            last_warning = Some(Instant::now());
            let seconds = disconnected_since.elapsed().as_secs();
            tracing::warn!(
                "no coordinator has accepted this worker for {seconds} s; {address}: {}; \
                 retrying",
                status.message()
            );
        }
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tokio::time::sleep(backoff) => {}
        }
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
}

/// The end of a connection that a coordinator had accepted, with the reason.
struct Closed(Status);

/// Opens both connections and returns when one of them closes. Returns an error if they cannot be
/// opened.
async fn connect(
    resolver: &LeaderResolver,
    connector: &Connector,
    host: &HostOptions,
    events: &EventSender,
    on_welcome: &OnWelcome<'_>,
    output: &mut UnackedOutput,
) -> Result<Closed, Status> {
    let clients = Clients {
        control: client(resolver, connector).await?,
        bulk: client(resolver, connector).await?,
        accept_timeout: if resolver.has_fallback() {
            leader::ATTEMPT_TIMEOUT
        } else {
            ACCEPT_TIMEOUT
        },
    };
    // The last connection may have closed because this machine's address changed.
    if let Some(address) = host::current(host).await {
        events
            .send(TaskEvent::HostAddress(address))
            .map_err(|_| shutting_down())?;
    }
    let connecting = TaskEvent::Connecting(resolver.current().to_owned(), connector.clone());
    events.send(connecting).map_err(|_| shutting_down())?;
    let (control, control_receiver) = mpsc::unbounded_channel();
    let (records, records_receiver) = mpsc::unbounded_channel();
    let control_sender = control.downgrade();
    let is_closed_by_worker = move || control_sender.strong_count() == 0;
    let connected = TaskEvent::Connected { control, records };
    events.send(connected).map_err(|_| shutting_down())?;
    let outcome = run_streams(
        clients,
        events,
        on_welcome,
        control_receiver,
        records_receiver,
        output,
        is_closed_by_worker,
    )
    .await;
    // Sending fails only if the event loop has stopped.
    let _ = events.send(TaskEvent::Disconnected);
    outcome
}

fn shutting_down() -> Status {
    Status::cancelled("the worker is shutting down")
}

struct Clients {
    control: WorkersClient<Channel>,
    bulk: WorkersClient<Channel>,
    /// The timeout for the coordinator to accept a stream.
    accept_timeout: Duration,
}

async fn client(
    resolver: &LeaderResolver,
    connector: &Connector,
) -> Result<WorkersClient<Channel>, Status> {
    let endpoint = resolver.endpoint().map_err(Status::unavailable)?;
    let channel = connector.connect(&endpoint).await.map_err(|error| {
        let identity = connector.login().and_then(|login| login.path());
        match (Mismatch::find(&error), identity) {
            // A wrong clock often corrects itself after a boot, so it is not a reason to exit.
            (Some(mismatch @ (Mismatch::Plaintext | Mismatch::ForeignCluster)), Some(identity)) => {
                let code = if resolver.has_fallback() {
                    Code::Unavailable
                } else {
                    Code::Unauthenticated
                };
                Status::new(
                    code,
                    format!(
                        "cannot trust the coordinator at {}: {mismatch}. To leave the worker's \
                     previous cluster, remove {}",
                        resolver.current(),
                        identity.display()
                    ),
                )
            }
            _ => Status::unavailable(error_chain(&error)),
        }
    })?;
    Ok(WorkersClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES))
}

async fn run_streams(
    mut clients: Clients,
    events: &EventSender,
    on_welcome: &OnWelcome<'_>,
    control: mpsc::UnboundedReceiver<v1::from_worker::Message>,
    records: mpsc::UnboundedReceiver<v1::StepRecord>,
    output: &mut UnackedOutput,
    is_closed_by_worker: impl Fn() -> bool,
) -> Result<Closed, Status> {
    let timeout = clients.accept_timeout;
    let mut ended_logs = output.ended_logs();
    let messages = UnboundedReceiverStream::new(control).map(move |mut message| {
        if let v1::from_worker::Message::Hello(hello) = &mut message {
            hello.open_logs.append(&mut ended_logs);
        }
        v1::FromWorker {
            message: Some(message),
        }
    });
    let directives = wait_for_accept(clients.control.control(messages), timeout).await?;
    let records = UnboundedReceiverStream::new(records).map(|record| v1::BulkItem {
        item: Some(v1::bulk_item::Item::Record(record)),
    });
    let (items, lines) = mpsc::channel(MAX_QUEUED_LINES);
    let lines = ReceiverStream::new(lines).map(|item| v1::BulkItem { item: Some(item) });
    let acks = wait_for_accept(clients.bulk.bulk(records.merge(lines)), timeout).await?;
    if !(acks.metadata()).contains_key(leader::ACKNOWLEDGES_OUTPUT_KEY) {
        let reason = "it is too old for this worker; upgrade the coordinators first";
        return Err(Status::failed_precondition(reason));
    }
    let (last_acked, acked) = watch::channel(0);
    // Until a stream is accepted, the lines wait in their files.
    let (sender, mut queue) = mpsc::channel(MAX_QUEUED_LINES);
    let accepts_logs = TaskEvent::AcceptsLogs(LogSender(sender));
    events.send(accepts_logs).map_err(|_| shutting_down())?;
    let control = read_directives(directives.into_inner(), events, on_welcome);
    let bulk = read_acks(acks.into_inner(), events, &last_acked);
    let forward = async {
        output
            .forward(&mut queue, OutputStream { items, acked })
            .await;
        std::future::pending().await
    };
    let status = tokio::select! {
        status = wait_for_close(control, bulk, is_closed_by_worker) => status,
        never = forward => never,
    };
    output.acknowledge(*last_acked.borrow());
    output.keep_queued(queue).await;
    Ok(Closed(status))
}

/// Waits until one stream ends, and returns its status. If the worker closed the streams, also
/// waits for the other stream, because the coordinator ends a stream once it has processed all its
/// messages.
async fn wait_for_close(
    control: impl Future<Output = Status>,
    bulk: impl Future<Output = Status>,
    is_closed_by_worker: impl Fn() -> bool,
) -> Status {
    let mut control = pin!(control);
    let mut bulk = pin!(bulk);
    let (status, is_control_open) = tokio::select! {
        status = &mut control => (status, false),
        status = &mut bulk => (status, true),
    };
    if is_closed_by_worker() {
        let other = async {
            if is_control_open {
                control.await
            } else {
                bulk.await
            }
        };
        // A worker that is shutting down reaches its own deadline first, and logs a warning.
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, other).await;
    }
    status
}

/// Waits for the coordinator to accept a stream. The timeout lets the worker try another
/// coordinator if this one connects but never responds.
async fn wait_for_accept<T>(
    response: impl Future<Output = Result<Response<T>, Status>>,
    timeout: Duration,
) -> Result<Response<T>, Status> {
    match tokio::time::timeout(timeout, response).await {
        Ok(response) => response,
        Err(_) => Err(Status::unavailable(format!(
            "it accepted the connection but did not respond for {} s",
            timeout.as_secs()
        ))),
    }
}

async fn read_directives(
    mut directives: Streaming<v1::ToWorker>,
    events: &EventSender,
    on_welcome: &OnWelcome<'_>,
) -> Status {
    loop {
        match directives.message().await {
            Ok(Some(v1::ToWorker {
                message: Some(message),
            })) => {
                if let v1::to_worker::Message::Welcome(welcome) = &message
                    && let Err(reason) = on_welcome(welcome)
                {
                    return Status::unavailable(reason);
                }
                if events.send(TaskEvent::FromCoordinator(message)).is_err() {
                    return shutting_down();
                }
            }
            Ok(Some(_)) => {}
            other => return close_status(other),
        }
    }
}

async fn read_acks(
    mut acks: Streaming<v1::RecordAck>,
    events: &EventSender,
    last_line: &watch::Sender<u64>,
) -> Status {
    loop {
        match acks.message().await {
            Ok(Some(ack)) if ack.output_line > 0 => {
                last_line.send_replace(ack.output_line);
            }
            Ok(Some(ack)) => {
                if events.send(TaskEvent::Ack(ack)).is_err() {
                    return shutting_down();
                }
            }
            other => return close_status(other),
        }
    }
}

fn close_status<T>(outcome: Result<T, Status>) -> Status {
    match outcome {
        Ok(_) => Status::unavailable("closed by the coordinator"),
        Err(status) => status,
    }
}

#[cfg(test)]
mod tests;
