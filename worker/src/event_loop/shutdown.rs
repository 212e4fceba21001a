//! Graceful shutdown of the event loop: the ranks leave first, and all of their reports and
//! output are delivered to the coordinator.

use std::time::{Duration, Instant};

use muster_proto::v1;
use muster_worker_core::agent::Input;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use v1::from_worker::Message as ToCoordinator;

use super::EventLoop;
use crate::coordinator_link::CLOSE_TIMEOUT;
use crate::shutdown::GracefulShutdown;
use crate::task_event::TaskEvent;

/// The time limit for delivering the last messages once an immediate shutdown is requested.
const IMMEDIATE_CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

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

    /// Handles the events that still matter after the main loop, and drops the others.
    pub(super) fn handle_while_exiting(&mut self, event: TaskEvent) {
        use TaskEvent::{AcceptsLogs, Disconnected, Exited, LogEnded, LogOpened};
        if matches!(
            event,
            Exited(_) | LogOpened(_) | LogEnded { .. } | AcceptsLogs(_) | Disconnected
        ) {
            self.handle(event);
        }
    }

    /// Sends the ranks' last output, closes the streams, and waits until the coordinator has read
    /// all messages.
    pub(super) async fn close_streams(
        &mut self,
        events: &mut mpsc::UnboundedReceiver<TaskEvent>,
        immediate: &CancellationToken,
    ) {
        let closed = async {
            self.send_final_output(events).await;
            let was_connected = self.control.take().is_some();
            self.records = None;
            self.log_sender.send_replace(None);
            let is_closed = |event| matches!(event, Some(TaskEvent::Disconnected) | None);
            while was_connected && !is_closed(events.recv().await) {}
        };
        let immediate_timeout = async {
            immediate.cancelled().await;
            tokio::time::sleep(IMMEDIATE_CLOSE_TIMEOUT).await;
        };
        let is_closed = tokio::select! {
            closed = tokio::time::timeout(CLOSE_TIMEOUT, closed) => closed.is_ok(),
            () = immediate_timeout => false,
        };
        if !is_closed {
            tracing::warn!(
                "the coordinator did not close the stream; it may be slow to notice that \
                 this worker has exited"
            );
        }
        if !is_closed || !self.final_output.is_empty() {
            tracing::warn!(
                "the coordinator may lack the last output of the ranks; their logs are in {}",
                self.launch.logs.display()
            );
        }
    }

    /// Waits until the output of all exited processes is queued, or the connection is lost.
    async fn send_final_output(&mut self, events: &mut mpsc::UnboundedReceiver<TaskEvent>) {
        let final_output = self.final_output.clone();
        final_output.close();
        let mut heartbeat_timer = tokio::time::interval(self.heartbeat_interval);
        while self.control.is_some() {
            tokio::select! {
                biased;
                () = final_output.wait(), if self.open_logs.is_empty() => return,
                Some(event) = events.recv() => self.handle_while_exiting(event),
                _ = heartbeat_timer.tick() => self.send_heartbeat(),
            }
        }
    }

    /// Notifies the coordinator that this worker is leaving. If the coordinator is also shutting
    /// down, this notice makes it wait for the checkpoints.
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
