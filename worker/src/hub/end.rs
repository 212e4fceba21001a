//! Graceful shutdown of the hub: the ranks leave first, and all of their reports are delivered to
//! the coordinator.

use std::time::{Duration, Instant};

use muster_proto::v1;
use muster_worker_core::agent::Input;
use tokio::sync::mpsc;
use v1::from_worker::Message as ToCoordinator;

use super::Hub;
use crate::shutdown::GracefulShutdown;
use crate::task_event::TaskEvent;

/// The timeout for the coordinator to read a worker's last messages.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Hub {
    /// Asks every rank to leave as soon as it can without losing a step.
    pub(super) fn leave(&mut self) {
        let num_ranks = self.processes.len();
        tracing::info!("shutdown requested; waiting for ranks to leave ({num_ranks})");
        self.leaving = Some(GracefulShutdown::new(Instant::now()));
        self.announce_leaving();
        for process in self.processes.values() {
            process.leave.cancel();
        }
    }

    /// Whether shutdown was requested and the ranks have either left or timed out.
    pub(super) fn has_left(&mut self) -> bool {
        let is_connected = self.control.is_some();
        let Some(leaving) = &mut self.leaving else {
            return false;
        };
        let is_over = leaving.is_over(is_connected, Instant::now());
        if is_over && !self.processes.is_empty() {
            tracing::warn!(
                "ranks did not leave in time; progress since their last checkpoint is lost"
            );
        }
        is_over || self.processes.is_empty()
    }

    /// Closes the streams and waits until the coordinator has read all messages.
    pub(super) async fn close_streams(&mut self, events: &mut mpsc::UnboundedReceiver<TaskEvent>) {
        let was_connected = self.control.take().is_some();
        self.records = None;
        self.log_sender.send_replace(None);
        let is_over = |event| matches!(event, Some(TaskEvent::Disconnected) | None);
        let end = async { while was_connected && !is_over(events.recv().await) {} };
        if tokio::time::timeout(CLOSE_TIMEOUT, end).await.is_err() {
            tracing::warn!(
                "the coordinator did not close the stream; it may be slow to notice that \
                 this worker has exited"
            );
        }
    }

    /// Notifies the coordinator that this worker is leaving. A coordinator that is shutting down at
    /// the same time then knows to expect checkpoints.
    pub(super) fn announce_leaving(&self) {
        if let Some(control) = self.control.as_ref().filter(|_| self.leaving.is_some()) {
            // A closed stream is reported by a separate event.
            let _ = control.send(ToCoordinator::Leaves(v1::Leaves {}));
        }
    }

    /// Reports an exit for each process that was assigned during shutdown and never started.
    pub(super) fn give_up_unstarted(&mut self) {
        let leaving = self.leaving.take();
        for key in leaving.into_iter().flat_map(|leaving| leaving.unstarted) {
            self.input(Input::Exited(v1::RankExited {
                key: Some(key),
                reason: "its worker shut down before starting it".to_owned(),
                ..v1::RankExited::default()
            }));
        }
    }
}
