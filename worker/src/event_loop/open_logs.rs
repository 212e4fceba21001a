//! Tells the leader which processes have output that is still to come, so that it can tell when the
//! log of a job is complete.

use muster_cluster::text::format_count;
use muster_proto::v1;
use muster_worker_core::agent::process_key;

use super::{EventLoop, ToCoordinator};
use crate::log_forwarder::{OpenLog, send_lines};
use crate::task_event::TaskEvent;

impl EventLoop {
    pub(super) fn on_log_opened(&mut self, key: v1::RankKey) {
        // Without a stream, the next hello lists the log.
        if let Some(control) = &self.control {
            let _ = control.send(ToCoordinator::LogOpened(key.clone()));
        }
        let log = OpenLog {
            key,
            num_dropped_lines: None,
        };
        self.open_logs.insert(process_key(&log.key), log);
    }

    pub(super) fn on_log_ended(&mut self, key: v1::RankKey, num_dropped_lines: usize) {
        let log = OpenLog {
            key,
            num_dropped_lines: Some(num_dropped_lines),
        };
        self.open_logs.insert(process_key(&log.key), log);
        self.close_ended_logs();
    }

    /// Sends the ends of the logs, if a coordinator accepts output.
    pub(super) fn close_ended_logs(&mut self) {
        let sender = self.log_sender.borrow().clone();
        let Some(sender) = sender.filter(|sender| !sender.0.is_closed()) else {
            return;
        };
        let ended = (self.open_logs).extract_if(.., |_, log| log.num_dropped_lines.is_some());
        for (_, log) in ended {
            let sender = sender.clone();
            let events = self.events.clone();
            self.final_output.spawn(async move {
                if let Some(count @ 1..) = log.num_dropped_lines {
                    let notice = format!(
                        "(skipped {} of output that no coordinator accepted; see logs/ in the \
                         worker's state directory)",
                        format_count(count as u64, "line")
                    );
                    send_lines(&sender, &log.key, vec![notice]).await;
                }
                let end = v1::bulk_item::Item::LogClosed(log.key.clone());
                if sender.0.send(end).await.is_err() {
                    // The next stream takes it, unless the event loop has stopped.
                    let _ = events.send(TaskEvent::LogEnded {
                        key: log.key,
                        num_dropped_lines: log.num_dropped_lines.unwrap_or_default(),
                    });
                }
            });
        }
    }
}
