//! Merges a job's events and the output of its ranks into one log. Events are formatted as in
//! `muster train`. Existing records are merged by time. New records are printed as they arrive.

use std::collections::VecDeque;

use muster_client::{Client, Error, Events, Logs, json};
use muster_proto::v1;
use muster_runs::stored_run::StoredRun;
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

/// The records that a log shows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Contents {
    Merged,
    /// Only the events, as JSON.
    Events,
    /// Only the output, of one rank or of all.
    Output {
        rank: Option<u32>,
        is_json: bool,
    },
}

/// A line to print.
pub(super) enum Line {
    Text(String),
    Json(String),
    /// A line for standard error.
    Notice(String),
}

/// A position in a job's log.
#[derive(Default)]
pub(super) struct Position {
    /// Has seen the earlier events, on which progress lines and the summary depend.
    formatter: EventFormatter,
    /// The sequence number of the next event to print.
    next_event: u64,
    /// The sequence number of the next line of rank output to print.
    next_line: u64,
}

/// Reads a job's log from a cluster. The `print` callbacks return false once the output is closed.
pub(super) struct MergedLog<'a> {
    client: &'a Client,
    job: &'a str,
    contents: Contents,
    pub(super) position: Position,
    /// The number of lines of rank output that were shown.
    num_output_lines: usize,
}

impl<'a> MergedLog<'a> {
    pub(super) fn new(client: &'a Client, job: &'a str, contents: Contents) -> Self {
        Self {
            client,
            job,
            contents,
            position: Position::default(),
            num_output_lines: 0,
        }
    }

    /// Returns the last `count` lines. One rank's lines may be far from the end of the output, so
    /// this reads ever more of it until it has enough.
    pub(super) async fn tail(&mut self, count: usize) -> Result<VecDeque<Line>, Error> {
        let job = self.client.job(self.job).await?;
        let mut window = count as u64;
        loop {
            *self = Self::new(self.client, self.job, self.contents);
            // Progress lines and the summary depend on all earlier events.
            match self.contents {
                Contents::Events => {
                    self.position.next_event = job.num_events.saturating_sub(window);
                }
                _ => self.position.next_line = job.num_output_lines.saturating_sub(window),
            }
            let has_all_output = self.position.next_line == 0;
            let mut lines = VecDeque::new();
            let mut keep = |line: Line| {
                lines.push_back(line);
                if lines.len() > count {
                    lines.pop_front();
                }
                true
            };
            self.read_existing(&mut keep).await?;
            if has_all_output || self.num_output_lines >= count {
                return Ok(lines);
            }
            window = window.saturating_mul(8);
        }
    }

    /// Prints the existing records in time order. Returns false if the output is closed.
    pub(super) async fn read_existing(
        &mut self,
        print: &mut impl FnMut(Line) -> bool,
    ) -> Result<bool, Error> {
        let mut events = self.events(false);
        let mut output = self.output(false);
        let mut event: Option<v1::EventRecord> = None;
        let mut line: Option<v1::LogRecord> = None;
        loop {
            if event.is_none()
                && let Some(stream) = &mut events
            {
                event = stream.next().await?;
                events.take_if(|_| event.is_none());
            }
            if line.is_none()
                && let Some(stream) = &mut output
            {
                line = stream.next().await?;
                output.take_if(|_| line.is_none());
            }
            let first =
                line.take_if(|line| event.as_ref().is_none_or(|it| line.time < event_time(it)));
            let Some(record) = first
                .map(Record::Line)
                .or_else(|| event.take().map(Record::Event))
            else {
                return Ok(true);
            };
            if !self.format(record).into_iter().all(&mut *print) {
                return Ok(false);
            }
        }
    }

    /// Prints new records as they arrive.
    pub(super) async fn follow(
        &mut self,
        print: &mut impl FnMut(Line) -> bool,
    ) -> Result<(), Error> {
        let mut records = self.subscribe();
        while let Some(record) = records.recv().await {
            if !self.format(record?).into_iter().all(&mut *print) {
                break;
            }
        }
        Ok(())
    }

    fn events(&self, follow: bool) -> Option<Events> {
        let is_shown = !matches!(self.contents, Contents::Output { .. });
        is_shown.then(|| {
            self.client
                .events(self.job, self.position.next_event, follow)
        })
    }

    fn output(&self, follow: bool) -> Option<Logs> {
        let rank = match self.contents {
            Contents::Events => return None,
            Contents::Merged => None,
            Contents::Output { rank, .. } => rank,
        };
        Some(self.client.logs(v1::LogsRequest {
            job: self.job.to_owned(),
            rank,
            follow,
            from: self.position.next_line,
        }))
    }

    /// Streams new records. Each stream has its own task, because a read must not be cancelled when
    /// the other stream yields a record first.
    fn subscribe(&self) -> mpsc::Receiver<Result<Record, Error>> {
        let (sender, receiver) = mpsc::channel(MAX_BUFFERED);
        if let Some(mut events) = self.events(true) {
            let sender = sender.clone();
            tokio::spawn(async move {
                while let Some(record) = events.next().await.transpose() {
                    let is_last = record.is_err();
                    let sent = sender.send(record.map(Record::Event)).await;
                    if is_last || sent.is_err() {
                        return;
                    }
                }
            });
        }
        if let Some(mut output) = self.output(true) {
            tokio::spawn(async move {
                while let Some(record) = output.next().await.transpose() {
                    let is_last = record.is_err();
                    let sent = sender.send(record.map(Record::Line)).await;
                    if is_last || sent.is_err() {
                        return;
                    }
                }
            });
        }
        receiver
    }

    /// Advances past a record, and returns its lines.
    fn format(&mut self, record: Record) -> Vec<Line> {
        let is_output = matches!(record, Record::Line(_));
        let lines = self.position.advance(record, self.contents);
        if is_output {
            self.num_output_lines += lines.len();
        }
        lines
    }
}

impl Position {
    /// Advances past a record, and returns its lines.
    fn advance(&mut self, record: Record, contents: Contents) -> Vec<Line> {
        match record {
            Record::Line(ref line) => self.next_line = line.seq + 1,
            Record::Event(ref record) => self.next_event = record.seq + 1,
        }
        contents.format(record, &mut self.formatter)
    }
}

impl Contents {
    fn format(self, record: Record, formatter: &mut EventFormatter) -> Vec<Line> {
        match record {
            Record::Line(line) => Vec::from_iter(match self {
                Self::Output { .. } if line.num_missing > 0 => {
                    show::log(&line, false).map(Line::Notice)
                }
                Self::Output { is_json: true, .. } => {
                    Some(Line::Json(json::log(&line).to_string()))
                }
                _ => show::log(&line, self == Self::Merged).map(Line::Text),
            }),
            Record::Event(record) if self == Self::Events => vec![Line::Json(record.json)],
            Record::Event(record) => {
                let event = json::event(&record);
                let lines = event.map_or_else(Vec::new, |event| formatter.lines(&event));
                lines
                    .iter()
                    .map(|line| Line::Text(escape_lines(line)))
                    .collect()
            }
        }
    }
}

/// Prints the log of a local run from its files, from `position` on, or only its last `tail` lines.
pub(super) fn read_stored(
    run: &StoredRun,
    contents: Contents,
    position: &mut Position,
    tail: Option<usize>,
    print: &mut impl FnMut(Line) -> bool,
) -> Result<(), Failure> {
    let mut output = VecDeque::from(run.output()?);
    output.retain(|line| match contents {
        Contents::Merged => true,
        Contents::Events => false,
        Contents::Output { rank, .. } => rank.is_none_or(|rank| rank == line.rank),
    });
    output.retain(|line| line.seq >= position.next_line);
    let has_events = !matches!(contents, Contents::Output { .. });
    let first_event = position.next_event;
    let events = run.events()?.take_while(|_| has_events);
    let events = events.skip_while(|it| it.as_ref().is_ok_and(|it| it.seq < first_event));
    let mut events = events.peekable();
    let mut lines = VecDeque::new();
    loop {
        let line_time = output.front().map_or(f64::INFINITY, |line| line.time);
        let event = events.next_if(|it| !it.as_ref().is_ok_and(|it| line_time < event_time(it)));
        let event = event.transpose()?.map(Record::Event);
        let Some(record) = event.or_else(|| output.pop_front().map(Record::Line)) else {
            break;
        };
        lines.extend(position.advance(record, contents));
        if let Some(count) = tail {
            lines.drain(..lines.len().saturating_sub(count));
        } else if !lines.drain(..).all(&mut *print) {
            break;
        }
    }
    lines.into_iter().all(print);
    Ok(())
}

/// Returns an event's time in seconds since the epoch. Returns 0 for an unknown event from a newer
/// build. Such events are not printed.
fn event_time(record: &v1::EventRecord) -> f64 {
    json::event(record).map_or(0.0, |event| event.time)
}
