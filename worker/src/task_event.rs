//! The events that a worker's other tasks send to its event loop.

use std::net::IpAddr;

use muster_proto::v1;
use muster_security::Connector;
use muster_worker_core::agent::ProcessKey;
use tokio::sync::{mpsc, oneshot};
use v1::from_worker::Message as ToCoordinator;
use v1::to_worker::Message as FromCoordinator;

use crate::error::Error;
use crate::probe::ProbeResult;

/// Sends rank log lines to the coordinator.
#[derive(Clone, Debug)]
pub(crate) struct LogSender(pub(crate) mpsc::Sender<v1::bulk_item::Item>);

/// Sends events from the other tasks to the event loop. The channel needs no bound: directives from
/// the coordinator are rare, and a rank stops producing step records when too many are
/// unacknowledged.
pub(crate) type EventSender = mpsc::UnboundedSender<TaskEvent>;

/// An event that another task reports to the event loop.
pub(crate) enum TaskEvent {
    /// The worker is connected to a coordinator, with one stream for messages and one for records.
    Connected {
        control: mpsc::UnboundedSender<ToCoordinator>,
        records: mpsc::UnboundedSender<v1::StepRecord>,
    },
    /// The address of the coordinator that the worker is connecting to, and its credentials.
    Connecting(String, Connector),
    /// The current address at which other machines reach this machine's ranks.
    HostAddress(IpAddr),
    /// The coordinator is ready to accept rank log lines.
    AcceptsLogs(LogSender),
    Disconnected,
    /// The coordinator denied this worker access for the given reason.
    PermissionDenied(String),
    /// An admin revoked this worker. Its ranks no longer belong to their jobs.
    Revoked(String),
    FromCoordinator(FromCoordinator),
    Ack(v1::RecordAck),
    /// A process has connected to the rank listener and is waiting to be admitted.
    RankHello {
        key: v1::RankKey,
        token: Vec<u8>,
        /// Whether the connection carries step records instead of directives and reports.
        is_bulk: bool,
        /// Whether the process has not received an assignment yet.
        is_new: bool,
        sender: mpsc::UnboundedSender<v1::to_rank::Message>,
        admitted: oneshot::Sender<bool>,
    },
    FromRank(v1::RankReport),
    Record(v1::StepRecord),
    /// The result of probing the rank executable again after a system library was replaced.
    ProbeFinished(Box<Result<ProbeResult, Error>>),
    /// The rank listener rejected a connection or message that is not from one of this worker's
    /// ranks.
    ConnectionRejected,
    Started {
        key: v1::RankKey,
        pid: u32,
    },
    Exited(v1::RankExited),
    /// The output of a process is being forwarded.
    LogOpened(v1::RankKey),
    /// All output of an exited process is queued, except for these lines that no coordinator took.
    LogEnded {
        key: v1::RankKey,
        num_dropped_lines: usize,
    },
    /// A process has exceeded a memory limit that is enforced by polling.
    MemoryExceeded {
        key: ProcessKey,
        reason: String,
    },
    /// A health check has passed, or has failed for the given reason.
    HealthChecked(Result<(), String>),
    /// The driver reports a hardware error on one of the offered GPUs.
    GpuFault {
        index: u32,
        fault: String,
    },
}
