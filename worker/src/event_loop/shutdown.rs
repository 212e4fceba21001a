//! Graceful shutdown of the event loop: the ranks leave first, and all of their reports are
//! delivered to the coordinator.

use std::time::{Duration, Instant};

use muster_proto::v1;
use muster_worker_core::agent::Input;
use tokio::sync::mpsc;
use v1::from_worker::Message as ToCoordinator;

use super::EventLoop;
use crate::shutdown::GracefulShutdown;
use crate::task_event::TaskEvent;

/// The timeout for the coordinator to read a worker's last messages.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

impl EventLoop {
    /// Asks every rank to leave as soon as it can without losing a step.
    pub(super) fn begin_shutdown(&mut self) {
        let num_ranks = self.processes.len();
        tracing::info!("shutdown requested; waiting for ranks to leave ({num_ranks})");
        self.graceful_shutdown = Some(GracefulShutdown::new(Instant::now()));
        self.announce_shutdown();
        for process in self.processes.values() {
            process.leave.cancel();
        }
    }

    /// Whether shutdown was requested and the ranks have either left or timed out.
    pub(super) fn is_shutdown_complete(&mut self) -> bool {
        let is_connected = self.control.is_some();
        let Some(graceful_shutdown) = &mut self.graceful_shutdown else {
            return false;
        };
        let has_timed_out = graceful_shutdown.has_timed_out(is_connected, Instant::now());
        if has_timed_out && !self.processes.is_empty() {
            tracing::warn!(
                "ranks did not leave in time; progress since their last checkpoint is lost"
            );
        }
        has_timed_out || self.processes.is_empty()
    }

    /// Closes the streams and waits until the coordinator has read all messages.
    pub(super) async fn close_streams(&mut self, events: &mut mpsc::UnboundedReceiver<TaskEvent>) {
        let was_connected = self.control.take().is_some();
        self.records = None;
        self.log_sender.send_replace(None);
        let is_closed = |event| matches!(event, Some(TaskEvent::Disconnected) | None);
        let closed = async { while was_connected && !is_closed(events.recv().await) {} };
        if tokio::time::timeout(CLOSE_TIMEOUT, closed).await.is_err() {
            tracing::warn!(
                "the coordinator did not close the stream; it may be slow to notice that \
                 this worker has exited"
            );
        }
    }

    /// Notifies the coordinator that this worker is leaving. If the coordinator is also shutting
    /// down, it then knows to wait for checkpoints.
    pub(super) fn announce_shutdown(&self) {
        if let Some(control) = self
            .control
            .as_ref()
            .filter(|_| self.graceful_shutdown.is_some())
        {
            // A closed stream is reported by a separate event.
            let _ = control.send(ToCoordinator::ShuttingDown(v1::ShuttingDown {}));
        }
    }

    /// Reports an exit for each process that was assigned during shutdown and never started.
    pub(super) fn report_unstarted_exits(&mut self) {
        let graceful_shutdown = self.graceful_shutdown.take();
        for key in graceful_shutdown
            .into_iter()
            .flat_map(|graceful_shutdown| graceful_shutdown.unstarted)
        {
            self.handle_input(Input::Exited(v1::RankExited {
                key: Some(key),
                reason: "its worker shut down before starting it".to_owned(),
                ..v1::RankExited::default()
            }));
        }
    }
}
