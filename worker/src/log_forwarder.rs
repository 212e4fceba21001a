//! Forwards the output of one process from its log file to the coordinator. A slow or missing
//! coordinator never blocks the process: unsent output stays in the file.

use std::collections::VecDeque;
use std::time::{Duration, UNIX_EPOCH};

use muster_cluster::text::format_count;
use muster_proto::v1;
use tokio::sync::watch;
use v1::bulk_item::Item;

use crate::tail::LogTail;
use crate::task_event::LogSender;

/// The limits for the unsent output of a process that has exited. Older lines are skipped.
const MAX_FINAL_LINES: usize = 50_000;
const MAX_FINAL_BYTES: usize = 8 << 20;

/// The time limit for delivering an exited process's remaining output to a coordinator.
const FINAL_OUTPUT_TIMEOUT: Duration = Duration::from_secs(600);

/// A process's log, until the leader has been told that it is complete.
pub(crate) struct OpenLog {
    pub(crate) key: v1::RankKey,
    /// The number of lines that no coordinator accepted; `None` until the log has ended.
    pub(crate) num_dropped_lines: Option<usize>,
}

/// Reads a process's log and sends its lines in order.
pub(crate) struct LogForwarder {
    tail: LogTail,
    /// The key that identifies the process and its current rank.
    key: watch::Receiver<v1::RankKey>,
    /// The destination of the lines; `None` while no coordinator accepts them.
    sender: watch::Receiver<Option<LogSender>>,
    /// The lines that were read and are waiting for room in the connection's queue.
    unsent: VecDeque<String>,
    /// An empty line that supplies the process key and timestamp for the unsent lines.
    template: v1::LogLine,
}

impl LogForwarder {
    pub(crate) fn new(
        tail: LogTail,
        key: watch::Receiver<v1::RankKey>,
        sender: watch::Receiver<Option<LogSender>>,
    ) -> Self {
        Self {
            tail,
            key,
            sender,
            unsent: VecDeque::new(),
            template: v1::LogLine::default(),
        }
    }

    pub(crate) fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Reads a running process's new output, unless earlier lines are still unsent or no
    /// coordinator accepts lines.
    pub(crate) fn read_new_lines(&mut self) {
        let result = if self.has_unsent() || self.sender.borrow().is_none() {
            self.tail.truncate_if_full()
        } else {
            self.template = empty_line(&self.key.borrow());
            self.tail.read(false).map(|lines| self.unsent.extend(lines))
        };
        if let Err(error) = result {
            let key = self.key.borrow();
            tracing::debug!(
                "cannot read the log of rank {} of job {}: {error}",
                key.rank,
                key.job
            );
        }
    }

    /// Returns the end of the log, or nothing if it cannot be read.
    pub(crate) fn last_output(&self) -> String {
        self.tail.last_output().unwrap_or_default()
    }

    /// Reads the rest of the log of an exited process. Returns its last lines for the exit report.
    pub(crate) fn read_final_lines(&mut self) -> String {
        self.template = empty_line(&self.key.borrow());
        let mut num_bytes: usize = self.unsent.iter().map(String::len).sum();
        let mut num_skipped = 0;
        while let Ok(lines) = self.tail.read(true)
            && !lines.is_empty()
        {
            num_bytes += lines.iter().map(String::len).sum::<usize>();
            self.unsent.extend(lines);
            while (self.unsent.len() > MAX_FINAL_LINES || num_bytes > MAX_FINAL_BYTES)
                && let Some(line) = self.unsent.pop_front()
            {
                num_bytes -= line.len();
                num_skipped += 1;
            }
        }
        if num_skipped > 0 {
            self.unsent.push_front(format!(
                "(skipped {} of output that came faster than it could be forwarded)",
                format_count(num_skipped, "line")
            ));
        }
        self.tail.last_lines()
    }

    /// Sends the lines that were read, and waits for a coordinator and for room in its queue if
    /// necessary. This method is cancel safe.
    pub(crate) async fn send_unsent(&mut self) {
        while self.has_unsent() {
            let sender = self.sender.borrow_and_update().clone();
            let reservation = async { sender?.0.reserve_owned().await.ok() };
            tokio::select! {
                biased;
                // Dropping the previous sender lets its stream close.
                Ok(()) = self.sender.changed() => {}
                Some(permit) = reservation => {
                    let text = self.unsent.pop_front().expect("a line is unsent");
                    permit.send(Item::Log(v1::LogLine { text, ..self.template.clone() }));
                }
                // The event loop has stopped.
                else => std::future::pending::<()>().await,
            }
        }
    }

    /// Sends the final lines of an exited process. Returns the number that no coordinator accepted.
    pub(crate) async fn finish(mut self) -> usize {
        let sent = tokio::time::timeout(FINAL_OUTPUT_TIMEOUT, self.send_unsent()).await;
        if sent.is_err() {
            let key = self.key.borrow();
            tracing::warn!(
                "no coordinator accepted the last output of process {} of job {}; it is only in \
                 this worker's state directory",
                key.process,
                key.job
            );
        }
        self.unsent.len()
    }
}

/// Sends lines on behalf of a process, unless the stream closes first.
pub(crate) async fn send_lines(sender: &LogSender, key: &v1::RankKey, lines: Vec<String>) {
    let template = empty_line(key);
    for text in lines {
        let line = v1::LogLine {
            text,
            ..template.clone()
        };
        if sender.0.send(Item::Log(line)).await.is_err() {
            return;
        }
    }
}

/// Returns a line with this key and the current time.
fn empty_line(key: &v1::RankKey) -> v1::LogLine {
    let since_epoch = UNIX_EPOCH.elapsed().unwrap_or_default();
    v1::LogLine {
        key: Some(key.clone()),
        time: since_epoch.as_secs_f64(),
        ..v1::LogLine::default()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::path::Path;
    use std::task::{Context, Waker};

    use tokio::sync::mpsc;

    use super::*;
    use crate::tail::open_log;

    /// Returns a forwarder that has no coordinator, for a log with this text.
    fn forwarder(folder: &Path, text: &str) -> (LogForwarder, watch::Sender<Option<LogSender>>) {
        let mut log = open_log(folder, 7).unwrap();
        log.write_all(text.as_bytes()).unwrap();
        let tail = LogTail::resume(log, folder.join("offset"));
        let (_, key) = watch::channel(v1::RankKey::default());
        let (connection, sender) = watch::channel(None);
        (LogForwarder::new(tail, key, sender), connection)
    }

    /// Connects a stream whose queue holds two lines.
    fn connect(connection: &watch::Sender<Option<LogSender>>) -> mpsc::Receiver<Item> {
        let (sender, queue) = mpsc::channel(2);
        connection.send_replace(Some(LogSender(sender)));
        queue
    }

    /// Sends lines until the forwarder would block, and returns the queued lines.
    fn send(forwarder: &mut LogForwarder, queue: &mut mpsc::Receiver<Item>) -> Vec<String> {
        let mut context = Context::from_waker(Waker::noop());
        let _ = std::pin::pin!(forwarder.send_unsent()).poll(&mut context);
        let text = |item| match item {
            Item::Log(line) => line.text,
            other => panic!("expected a line, got {other:?}"),
        };
        std::iter::from_fn(|| queue.try_recv().ok().map(text)).collect()
    }

    #[test]
    fn unsent_lines_are_kept_while_the_queue_is_full_or_the_stream_is_closed() {
        let folder = tempfile::tempdir().unwrap();
        let (mut forwarder, connection) = forwarder(folder.path(), "1\n2\n3\n4\n5\n6");
        let mut queue = connect(&connection);
        forwarder.read_new_lines();
        assert_eq!(send(&mut forwarder, &mut queue), ["1", "2"]);
        assert_eq!(send(&mut forwarder, &mut queue), ["3", "4"]);
        connection.send_replace(None);
        assert_eq!(forwarder.read_final_lines(), "1\n2\n3\n4\n5\n6");
        assert_eq!(send(&mut forwarder, &mut queue), [""; 0]);
        assert_eq!(send(&mut forwarder, &mut connect(&connection)), ["5", "6"]);
    }

    #[test]
    fn excess_final_output_is_replaced_by_a_notice_and_the_last_lines_are_kept() {
        for (length, num_kept) in [(1, MAX_FINAL_LINES), (8192, MAX_FINAL_BYTES / 8192)] {
            let folder = tempfile::tempdir().unwrap();
            let line = |text: &str| text.repeat(length) + "\n";
            let text = line("a").repeat(3) + &line("b").repeat(num_kept);
            let (mut forwarder, _) = forwarder(folder.path(), &text);
            forwarder.read_final_lines();
            let notice = forwarder.unsent.pop_front().unwrap();
            assert!(notice.starts_with("(skipped 3 lines "), "{notice}");
            assert!(forwarder.unsent == vec!["b".repeat(length); num_kept]);
        }
    }
}
