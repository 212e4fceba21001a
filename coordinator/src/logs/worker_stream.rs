//! Stores and acknowledges the output on one stream of a worker.
//!
//! A line is acknowledged once the Raft log counts it, so that every later leader either has it or
//! reports it as missing. The worker sends all other lines again on its next stream.

use std::collections::{BTreeMap, BTreeSet};

use muster_proto::v1;
use tokio::sync::mpsc;

use super::replication::LineNumbers;
use super::{Logs, stored};
use crate::task;

/// A line's number on its worker, the time at which it was read, and its rank. The numbers of two
/// workers overlap.
type LineId = (u64, u64, u32);

/// The output of one stream.
pub(crate) struct WorkerOutput {
    logs: Logs,
    /// For each job with resent lines, the stored lines that they may repeat.
    stored: BTreeMap<String, BTreeSet<LineId>>,
    /// Unbounded, because a worker limits its unacknowledged output.
    batches: mpsc::UnboundedSender<StoredBatch>,
}

/// The acknowledgements of one stream.
pub(crate) struct OutputAcks {
    logs: Logs,
    batches: mpsc::UnboundedReceiver<StoredBatch>,
}

struct StoredBatch {
    /// The worker's number of the last line.
    worker_line: u64,
    last_lines: LineNumbers,
}

/// The number and time of the newest stored line of each of a job's ranks, by generation and rank.
/// After a stall, the leader reads a worker's old and new streams at the same time.
#[derive(Debug, Default)]
pub(super) struct NewestLines(BTreeMap<(u64, u32), (u64, f64)>);

impl NewestLines {
    /// Records a line. Returns false if another stream has already delivered it.
    pub(super) fn advance(&mut self, line: &v1::LogRecord) -> bool {
        // Standbys cannot be told apart, and a line without a number cannot be compared.
        if line.generation == 0 || line.worker_line == 0 {
            return true;
        }
        let (number, time) = self.0.entry((line.generation, line.rank)).or_default();
        // A restarted worker numbers its lines from 1 again.
        let is_new = line.worker_line > *number || line.time > *time;
        if is_new {
            *number = line.worker_line;
            *time = line.time;
        }
        is_new
    }
}

impl WorkerOutput {
    pub(crate) fn new(logs: &Logs) -> (Self, OutputAcks) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let output = Self {
            logs: logs.clone(),
            stored: BTreeMap::new(),
            batches: sender,
        };
        let acks = OutputAcks {
            logs: logs.clone(),
            batches: receiver,
        };
        (output, acks)
    }

    /// Stores the lines that are not stored yet. A line without a key is only acknowledged.
    pub(crate) async fn append(&mut self, lines: &[v1::LogLine]) {
        let Some(last) = lines.last() else { return };
        let mut last_lines = LineNumbers::new();
        let mut records = Vec::new();
        for line in lines {
            let Some((job, record)) = self.logs.to_record(line) else {
                continue;
            };
            if line.is_resent && !self.stored.contains_key(&job) {
                let seq = self.read_stored(&job, &record).await;
                // The previous leader may not have committed its count of these lines.
                self.logs.0.replication.count(&job, seq);
                last_lines.insert(job.clone(), seq);
            }
            let is_stored = line.is_resent && self.stored[&job].contains(&line_id(&record));
            if !is_stored {
                records.push((job, record));
            }
        }
        if !last.is_resent {
            self.stored.clear();
        }
        last_lines.extend(self.logs.append_records(records).await);
        if last.number > 0 {
            let worker_line = last.number;
            // The stream may have closed.
            let _ = self.batches.send(StoredBatch {
                worker_line,
                last_lines,
            });
        }
    }

    /// Reads a job's lines back to its first resent one. Returns the number of the last stored line.
    async fn read_stored(&mut self, job: &str, first: &v1::LogRecord) -> u64 {
        // This fetches the lines that only other members have.
        self.logs.first_free_seq(job).await;
        let paths = self.logs.paths(job);
        let first = first.clone();
        let is_early = move |line: &v1::LogRecord| {
            // Standbys all have generation 0 and rank 0.
            let is_same_process = (line.generation, line.rank) == (first.generation, first.rank)
                && first.generation > 0;
            is_same_process && (1..=first.worker_line).contains(&line.worker_line)
        };
        // If the files cannot be read, a repeated line is better than a lost one.
        let is_enough = move |lines: &[v1::LogRecord]| lines.iter().any(&is_early);
        let read = move || stored::read_tail(&paths, &is_enough).unwrap_or_default();
        let lines = task::spawn_blocking(read).await.unwrap_or_default();
        self.stored
            .insert(job.to_owned(), lines.iter().map(line_id).collect());
        lines.last().map_or(0, |line| line.seq)
    }
}

impl OutputAcks {
    /// Returns the next acknowledgement, or `None` once the stream has ended. Not cancel safe.
    pub(crate) async fn next(&mut self) -> Option<v1::RecordAck> {
        let mut batch = self.batches.recv().await?;
        while let Ok(next) = self.batches.try_recv() {
            batch.worker_line = next.worker_line;
            batch.last_lines.extend(next.last_lines);
        }
        self.logs.wait_until_counted(batch.last_lines).await.ok()?;
        Some(v1::RecordAck {
            output_line: batch.worker_line,
            ..v1::RecordAck::default()
        })
    }
}

fn line_id(record: &v1::LogRecord) -> LineId {
    (record.worker_line, record.time.to_bits(), record.rank)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(rank: u32, numbers: std::ops::Range<u64>, is_resent: bool) -> Vec<v1::LogLine> {
        let line = |number| v1::LogLine {
            key: Some(v1::RankKey {
                job: "digits".to_owned(),
                generation: 1,
                rank,
                ..Default::default()
            }),
            time: 1_798_000_000.123_456,
            text: "the same text".to_owned(),
            number,
            is_resent,
        };
        numbers.map(line).collect()
    }

    #[tokio::test]
    async fn lines_of_overlapping_streams_are_stored_once() {
        let folder = tempfile::tempdir().unwrap();
        let logs = Logs::open(folder.path()).unwrap();
        let (mut old, _) = WorkerOutput::new(&logs);
        let (mut new, _) = WorkerOutput::new(&logs);
        new.append(&lines(0, 1..5, true)).await;
        old.append(&lines(0, 1..10, false)).await;
        new.append(&lines(0, 5..20, true)).await;
        let mut after_restart = lines(0, 1..2, false);
        after_restart[0].time += 1.0;
        logs.append(&after_restart).await;

        let (reader, _) = logs.read("digits", 0).await.unwrap();
        let stored = reader.read_all().await;
        let numbers = stored.iter().map(|line| line.worker_line);
        assert!(numbers.eq((1..20).chain([1])));
    }

    #[tokio::test]
    async fn resent_lines_are_stored_once_and_acknowledged() {
        let folder = tempfile::tempdir().unwrap();
        let logs = Logs::open(folder.path()).unwrap();
        logs.append(&lines(0, 1..1000, false)).await;
        logs.append(&lines(1, 1..2000, false)).await;

        let restarted = Logs::open(folder.path()).unwrap();
        let (mut output, mut acks) = WorkerOutput::new(&restarted);
        output.append(&lines(0, 500..900, true)).await;
        assert_eq!(acks.next().await.unwrap().output_line, 899);
        output.append(&lines(0, 900..1100, true)).await;
        output.append(&lines(0, 1100..1200, false)).await;
        assert_eq!(acks.next().await.unwrap().output_line, 1199);

        let (reader, _) = restarted.read("digits", 0).await.unwrap();
        let stored = reader.read_all().await;
        let of_first_rank = stored.iter().filter(|line| line.rank == 0);
        assert!(of_first_rank.map(|line| line.worker_line).eq(1..1200));
    }
}
