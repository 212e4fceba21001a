//! Merges a job's events and the output of its ranks into one log. Events are formatted as in
//! `muster train`. Existing records are merged by time. New records are printed as they arrive.

use muster_client::{Client, Error, json};
use muster_proto::v1;
use tokio::sync::mpsc;

use crate::failure::Failure;
use crate::render::output::escape_lines;
use crate::render::report::EventFormatter;
use crate::render::show;

/// The maximum number of records buffered for printing. A full buffer applies backpressure to the
/// streams.
const MAX_BUFFERED: usize = 256;

enum Record {
    Event(v1::EventRecord),
    /// One line of a rank's output.
    Line(v1::LogRecord),
}

struct MergedLog<'a> {
    client: &'a Client,
    job: &'a str,
    formatter: EventFormatter,
    /// The sequence number of the next event to print.
    next_event: u64,
    /// The sequence number of the next line of rank output to print.
    next_line: u64,
}

/// Prints all existing records of a job and, if `follow` is set, new ones. `print` returns false
/// once the output is closed.
pub(super) async fn print_log(
    client: &Client,
    job: &str,
    follow: bool,
    mut print: impl FnMut(String) -> bool,
) -> Result<(), Failure> {
    let mut log = MergedLog {
        client,
        job,
        formatter: EventFormatter::default(),
        next_event: 0,
        next_line: 0,
    };
    if !log.print_existing(&mut print).await? || !follow {
        return Ok(());
    }
    let mut records = log.follow();
    while let Some(record) = records.recv().await {
        if !log.print_record(record?, &mut print) {
            break;
        }
    }
    Ok(())
}

impl MergedLog<'_> {
    fn logs_request(&self, follow: bool) -> v1::LogsRequest {
        v1::LogsRequest {
            job: self.job.to_owned(),
            rank: None,
            follow,
            from: self.next_line,
        }
    }

    /// Prints the existing records in time order. Returns false if the output is closed.
    async fn print_existing(
        &mut self,
        print: &mut impl FnMut(String) -> bool,
    ) -> Result<bool, Failure> {
        let mut events = self.client.events(self.job, 0, false);
        let mut logs = self.client.logs(self.logs_request(false));
        let (mut event, mut line) = (events.next().await?, logs.next().await?);
        loop {
            let time = event.as_ref().map(event_time);
            let is_line_first = match (&line, time) {
                (Some(line), Some(time)) => line.time < time,
                (line, _) => line.is_some(),
            };
            let record = if is_line_first {
                let next = logs.next().await?;
                std::mem::replace(&mut line, next).map(Record::Line)
            } else {
                let next = events.next().await?;
                std::mem::replace(&mut event, next).map(Record::Event)
            };
            let Some(record) = record else {
                return Ok(true);
            };
            if !self.print_record(record, print) {
                return Ok(false);
            }
        }
    }

    /// Streams new records. Each stream has its own task, because a read must not be cancelled when
    /// the other stream yields a record first.
    fn follow(&self) -> mpsc::Receiver<Result<Record, Error>> {
        let (sender, receiver) = mpsc::channel(MAX_BUFFERED);
        let mut events = self.client.events(self.job, self.next_event, true);
        let mut logs = self.client.logs(self.logs_request(true));
        let event_sender = sender.clone();
        tokio::spawn(async move {
            while let Some(record) = events.next().await.transpose() {
                let is_last = record.is_err();
                let sent = event_sender.send(record.map(Record::Event)).await;
                if is_last || sent.is_err() {
                    return;
                }
            }
        });
        tokio::spawn(async move {
            while let Some(record) = logs.next().await.transpose() {
                let is_last = record.is_err();
                let sent = sender.send(record.map(Record::Line)).await;
                if is_last || sent.is_err() {
                    return;
                }
            }
        });
        receiver
    }

    /// Prints one record. Returns false if the output is closed.
    fn print_record(&mut self, record: Record, print: &mut impl FnMut(String) -> bool) -> bool {
        let lines = match record {
            Record::Line(line) => {
                self.next_line = line.seq + 1;
                vec![show::log(&line)]
            }
            Record::Event(record) => {
                self.next_event = record.seq + 1;
                let event = json::event(&record);
                let lines = event.map_or_else(Vec::new, |event| self.formatter.lines(&event));
                lines.iter().map(|line| escape_lines(line)).collect()
            }
        };
        lines.into_iter().all(print)
    }
}

/// Returns an event's time in seconds since the epoch. Returns 0 for an unknown event from a newer
/// build. Such events are not printed.
fn event_time(record: &v1::EventRecord) -> f64 {
    json::event(record).map_or(0.0, |event| event.time)
}
