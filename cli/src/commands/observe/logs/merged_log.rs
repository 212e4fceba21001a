//! Merges a job's events and the output of its ranks into one log. Events are formatted as in
//! `muster train`. Existing records are merged by time. New records are printed as they arrive.

use std::collections::VecDeque;

use muster_client::{Client, Error, Events, JobEnd, Logs, json};
use muster_proto::v1;
use muster_runs::lock::is_in_use;
use muster_runs::stored_run::StoredRun;
use tokio::sync::mpsc;

use crate::failure::Failure;
use crate::render::output::escape_lines;
use crate::render::report::EventFormatter;
use crate::render::show;

/// The maximum number of records buffered for printing. A full buffer applies backpressure to the
/// streams.
const MAX_BUFFERED: usize = 256;

/// The number of events that a tail reads for each of its lines. Most steps print nothing.
const EVENTS_PER_LINE: usize = 400;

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
    /// The notice that precedes the first event, if earlier ones were skipped.
    skip_notice: Option<String>,
}

/// The last lines of a log.
struct Tail {
    count: usize,
    lines: VecDeque<Line>,
    /// The number of `lines` that are not notices.
    num_lines: usize,
    /// Whether there are earlier events that would have had lines.
    skips_events: bool,
}

impl Tail {
    fn new(count: usize, contents: Contents, has_earlier_events: bool) -> Self {
        Self {
            count,
            lines: VecDeque::new(),
            num_lines: 0,
            skips_events: has_earlier_events && contents == Contents::Merged,
        }
    }

    fn start(&self) -> Position {
        if !self.skips_events {
            return Position::default();
        }
        Position {
            formatter: EventFormatter::starting_late(),
            skip_notice: Some(format!(
                "note: only the last {} events were read; raise --tail for earlier ones",
                self.count.saturating_mul(EVENTS_PER_LINE)
            )),
            ..Position::default()
        }
    }

    fn push(&mut self, line: Line) -> bool {
        let weight = |line: &Line| usize::from(!matches!(line, Line::Notice(_)));
        self.num_lines += weight(&line);
        self.lines.push_back(line);
        while self.num_lines > self.count
            && let Some(first) = self.lines.pop_front()
        {
            self.num_lines -= weight(&first);
        }
        if self.skips_events && self.num_lines == self.count {
            // Nothing is missing from a full tail that starts after the skipped events.
            self.lines.pop_front_if(|first| weight(first) == 0);
        }
        true
    }
}

/// The events that have been read but not printed. A job's last output may have a later time than
/// its end, so an end waits for the lines that precede the next event.
#[derive(Default)]
struct NextEvents(VecDeque<v1::EventRecord>);

impl NextEvents {
    fn needs_more(&self) -> bool {
        // Searching is much faster than parsing.
        let is_end =
            |it: &v1::EventRecord| it.json.contains("finished") && JobEnd::from_event(it).is_some();
        self.0.back().is_none_or(is_end)
    }

    fn come_after(&self, line: &v1::LogRecord) -> bool {
        self.needs_more() || self.0.back().is_some_and(|it| line.time < event_time(it))
    }

    fn pop(&mut self) -> Option<Record> {
        self.0.pop_front().map(Record::Event)
    }
}

/// Reads a job's log from a cluster. The `print` callbacks return false once the output is closed.
pub(super) struct MergedLog<'a> {
    client: &'a Client,
    job: &'a str,
    contents: Contents,
    pub(super) position: Position,
}

impl<'a> MergedLog<'a> {
    pub(super) fn new(client: &'a Client, job: &'a str, contents: Contents) -> Self {
        Self {
            client,
            job,
            contents,
            position: Position::default(),
        }
    }

    /// Returns the last `count` lines.
    pub(super) async fn tail(&mut self, count: usize) -> Result<VecDeque<Line>, Error> {
        let job = self.client.job(self.job).await?;
        let contents = self.contents;
        let num_events = contents.num_tail_events(count) as u64;
        let next_event = job.num_events.saturating_sub(num_events);
        let mut tail = Tail::new(count, contents, next_event > 0);
        self.position = Position {
            next_event,
            ..tail.start()
        };
        if let Some(rank) = contents.output_of() {
            let is_shown = |line: &v1::LogRecord| contents.shows(line);
            let (lines, end) = self.client.log_tail(&job, rank, count, is_shown).await?;
            let first = lines.front();
            self.position.next_line =
                first.map_or(end, |it| it.seq - it.num_missing.saturating_sub(1));
        }
        self.read_existing(&mut |line| tail.push(line)).await?;
        Ok(tail.lines)
    }

    /// Prints the existing records in time order. Returns false if the output is closed.
    pub(super) async fn read_existing(
        &mut self,
        print: &mut impl FnMut(Line) -> bool,
    ) -> Result<bool, Error> {
        let mut events = self.events(false);
        let mut output = self.output(false);
        let mut next_events = NextEvents::default();
        let mut line: Option<v1::LogRecord> = None;
        loop {
            while next_events.needs_more()
                && let Some(stream) = &mut events
            {
                let event = stream.next().await?;
                events.take_if(|_| event.is_none());
                next_events.0.extend(event);
            }
            if line.is_none()
                && let Some(stream) = &mut output
            {
                line = stream.next().await?;
                output.take_if(|_| line.is_none());
            }
            let first = line.take_if(|line| next_events.come_after(line));
            let Some(record) = first.map(Record::Line).or_else(|| next_events.pop()) else {
                return Ok(true);
            };
            if !self
                .position
                .advance(record, self.contents)
                .into_iter()
                .all(&mut *print)
            {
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
            if !self
                .position
                .advance(record?, self.contents)
                .into_iter()
                .all(&mut *print)
            {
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
        Some(self.client.logs(v1::LogsRequest {
            job: self.job.to_owned(),
            rank: self.contents.output_of()?,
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
}

impl Position {
    /// Advances past a record, and returns its lines.
    fn advance(&mut self, record: Record, contents: Contents) -> Vec<Line> {
        match record {
            Record::Line(ref line) => self.next_line = line.seq + 1,
            Record::Event(ref record) => self.next_event = record.seq + 1,
        }
        let notice = (self.skip_notice).take_if(|_| matches!(record, Record::Event(_)));
        let mut lines = Vec::from_iter(notice.map(Line::Notice));
        lines.extend(contents.format(record, &mut self.formatter));
        lines
    }
}

impl Contents {
    /// Returns `None` if no output is shown, and otherwise the only rank whose output is, if any.
    #[expect(clippy::option_option, reason = "the inner value is a request's field")]
    fn output_of(self) -> Option<Option<u32>> {
        match self {
            Self::Events => None,
            Self::Merged => Some(None),
            Self::Output { rank, .. } => Some(rank),
        }
    }

    fn includes(self, line: &v1::LogRecord) -> bool {
        let is_of =
            |rank: Option<u32>| rank.is_none_or(|it| it == line.rank || line.num_missing > 0);
        self.output_of().is_some_and(is_of)
    }

    fn shows(self, line: &v1::LogRecord) -> bool {
        let record = Record::Line(line.clone());
        self.includes(line)
            && !self
                .format(record, &mut EventFormatter::default())
                .is_empty()
    }

    /// Returns the number of events that a tail of `count` lines reads.
    fn num_tail_events(self, count: usize) -> usize {
        match self {
            Self::Merged => count.saturating_mul(EVENTS_PER_LINE),
            Self::Events => count,
            Self::Output { .. } => 0,
        }
    }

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

/// Returns the last `count` lines of a local run's log. Only a run that has exited is read from the
/// end, because `position` then lacks the number of its events.
pub(super) fn stored_tail(
    run: &StoredRun,
    contents: Contents,
    position: &mut Position,
    count: usize,
) -> Result<VecDeque<Line>, Failure> {
    let offset = if is_in_use(&run.folder) {
        0
    } else {
        run.offset_of_last_events(contents.num_tail_events(count))?
    };
    let mut tail = Tail::new(count, contents, offset > 0);
    *position = tail.start();
    let is_enough = |lines: &[v1::LogRecord]| {
        contents == Contents::Events
            || lines.iter().filter(|it| contents.shows(it)).count() >= count
    };
    let output = run.output(&is_enough)?;
    let push = &mut |line| tail.push(line);
    merge_stored(run.events_at(offset)?, output, contents, position, push)?;
    if offset > 0 {
        position.next_event = u64::MAX;
    }
    Ok(tail.lines)
}

/// Prints the log of a local run from its files, from `position` on.
pub(super) fn read_stored(
    run: &StoredRun,
    contents: Contents,
    position: &mut Position,
    print: &mut impl FnMut(Line) -> bool,
) -> Result<(), Failure> {
    let output = run.output(&|_| contents == Contents::Events)?;
    merge_stored(run.events()?, output, contents, position, print)
}

fn merge_stored(
    events: impl Iterator<Item = Result<v1::EventRecord, Failure>>,
    mut output: Vec<v1::LogRecord>,
    contents: Contents,
    position: &mut Position,
    print: &mut impl FnMut(Line) -> bool,
) -> Result<(), Failure> {
    output.retain(|line| line.seq >= position.next_line && contents.includes(line));
    let mut output = VecDeque::from(output);
    let first_event = position.next_event;
    let has_events = !matches!(contents, Contents::Output { .. }) && first_event < u64::MAX;
    let events = events.take_while(|_| has_events);
    let events = events.skip_while(|it| it.as_ref().is_ok_and(|it| it.seq < first_event));
    let mut events = events.fuse();
    let mut next_events = NextEvents::default();
    loop {
        while next_events.needs_more()
            && let Some(event) = events.next()
        {
            next_events.0.push_back(event?);
        }
        let first = output.pop_front_if(|line| next_events.come_after(line));
        let Some(record) = first.map(Record::Line).or_else(|| next_events.pop()) else {
            return Ok(());
        };
        if !position
            .advance(record, contents)
            .into_iter()
            .all(&mut *print)
        {
            return Ok(());
        }
    }
}

/// Returns an event's time in seconds since the epoch. Returns 0 for an unknown event from a newer
/// build. Such events are not printed.
fn event_time(record: &v1::EventRecord) -> f64 {
    json::event(record).map_or(0.0, |event| event.time)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn end_follows_the_output_of_its_own_submission() {
        let end = |time| {
            format!(
                r#"{{"time":{time},"job":"a","history":1,"event":"finished","state":"completed","step":0,
                "steps_run":0,"arena_hash":"","optimizer_hash":"","trace":"","metrics":{{}},"goodput":0,"wall_s":1,"reason":"","path":""}}"#
            )
        };
        let start = r#"{"time":5,"job":"a","history":2,"event":"submitted","from_step":0}"#;
        let events = (0..).zip([end(1), start.to_owned(), end(6)]);
        let events = events.map(|(seq, json)| Ok(v1::EventRecord { seq, json }));
        let line = |seq, time: f64| v1::LogRecord {
            seq,
            time,
            text: format!("printed at {time}"),
            ..v1::LogRecord::default()
        };
        let mut order = String::new();
        let print = &mut |line| {
            if let Line::Text(text) = line {
                order.extend(text.contains("printed at").then_some('p'));
                order.extend(text.contains("completed").then_some('c'));
            }
            true
        };
        let output = vec![line(1, 2.0), line(2, 7.0)];
        let position = &mut Position::default();
        merge_stored(events, output, Contents::Merged, position, print).unwrap();
        assert_eq!(order, "pcpc");
    }
}
