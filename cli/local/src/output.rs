//! Streams the output of a program's ranks to stdout, prefixed with the rank number. The traceback
//! that has ended the job is repeated if it has scrolled out of view.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use muster_client::Client;
use muster_cluster::text::format_count;
use muster_program::failure::without_rank;
use muster_proto::v1;
use muster_runs::notice::{self, WarningKind, warning};
use tokio_util::task::AbortOnDropHandle;

use crate::console::Console;
use crate::rank_log::split_loop_end;
use crate::repeated_errors::{RepeatedErrors, TRACEBACK_HEADER};

/// The maximum number of traceback lines that are repeated.
const MAX_TRACEBACK_LINES: usize = 100;

/// The details of a job failure. The rank and the exit code are set if the job's program caused it.
#[derive(Clone, Debug)]
pub(crate) struct JobFailure {
    pub(crate) reason: String,
    pub(crate) rank: Option<u32>,
    pub(crate) exit_code: Option<u8>,
}

/// The part of a worker's name before its number, on the machine that drives the run. Every other
/// machine has a single worker.
pub(crate) const WORKER_NAME_PREFIX: &str = "worker-";

/// The ranks whose output is shown.
#[derive(Clone, Debug, Default)]
pub struct RankFilter {
    /// The global ranks; empty means all.
    pub ranks: Vec<u32>,
    /// The local ranks; empty means all.
    pub local_ranks: Vec<u32>,
    /// If set, only this node's ranks are shown. The value is as returned by `node_of`.
    pub node: Option<String>,
}

/// Returns the part of a worker's name that identifies its machine.
fn node_of(worker: &str) -> &str {
    let node = worker.trim_end_matches(|c: char| c.is_ascii_digit());
    node.strip_suffix(WORKER_NAME_PREFIX).unwrap_or(worker)
}

impl RankFilter {
    fn depends_on_workers(&self) -> bool {
        self.node.is_some() || !self.local_ranks.is_empty()
    }

    /// Whether a rank is shown. `workers` lists the worker of each rank, or is empty if unknown.
    fn is_shown(&self, rank: u32, workers: &[String]) -> bool {
        let is_listed = |list: &[u32], rank| list.is_empty() || list.contains(&rank);
        let matches_node = workers.get(rank as usize).is_none_or(|worker| {
            let lower = workers[..rank as usize].iter();
            let local_rank = lower
                .filter(|other| node_of(other) == node_of(worker))
                .count();
            self.node
                .as_ref()
                .is_none_or(|node| node == node_of(worker))
                && is_listed(
                    &self.local_ranks,
                    u32::try_from(local_rank).unwrap_or(u32::MAX),
                )
        });
        matches_node && is_listed(&self.ranks, rank)
    }
}

/// The output of a job's ranks.
pub(crate) struct Output {
    lines: Arc<Mutex<OutputState>>,
    log_task: Option<(AbortOnDropHandle<()>, Client, String)>,
}

#[derive(Debug, Default)]
struct OutputState {
    console: Console,
    errors: RepeatedErrors,
    has_many_ranks: bool,
    filter: RankFilter,
    /// The worker of each rank, by generation. Filled only if the filter needs it.
    workers: BTreeMap<u64, Vec<String>>,
    /// The sequence number of the next line.
    next_seq: u64,
    /// The newest generation in which a traceback occurred. The generation increases whenever the
    /// job's ranks restart or change.
    generation: u64,
    /// The first traceback of each rank in that generation.
    tracebacks: BTreeMap<u32, Traceback>,
    /// Those of the generation before. A replica group's error ends the job only in the next world,
    /// where the ranks may have other numbers, and the other members report their lost peer.
    earlier_tracebacks: BTreeMap<u32, Traceback>,
}

#[derive(Debug, Default)]
struct Traceback {
    lines: Vec<String>,
    /// Whether the traceback's last line has been received.
    is_complete: bool,
}

impl Output {
    pub(crate) fn new(has_many_ranks: bool, filter: RankFilter) -> Self {
        let lines = OutputState {
            console: Console::new(),
            has_many_ranks,
            filter,
            ..OutputState::default()
        };
        Self {
            lines: Arc::new(Mutex::new(lines)),
            log_task: None,
        }
    }

    /// Skips the output of earlier runs and starts printing new lines.
    pub(crate) async fn follow(&mut self, client: &Client, job: &str) {
        if self.log_task.is_some() {
            return;
        }
        let mut existing = client.logs(request(job, 0, false));
        // A new job has no log yet.
        while let Ok(Some(line)) = existing.next().await {
            lock(&self.lines).next_seq = line.seq + 1;
        }
        let mut new_lines = client.logs(request(job, lock(&self.lines).next_seq, true));
        let lines = Arc::clone(&self.lines);
        let task_client = client.clone();
        let task_job = job.to_owned();
        let task = tokio::spawn(async move {
            loop {
                match new_lines.next().await {
                    Ok(Some(line)) => print(&lines, &line, &task_client, &task_job).await,
                    // The output continues after a network outage.
                    Err(muster_client::Error::NoAnswer { .. }) => {}
                    Ok(None) | Err(_) => break,
                }
            }
        });
        self.log_task = Some((AbortOnDropHandle::new(task), client.clone(), job.to_owned()));
    }

    /// Prints what the ranks have printed after their loop, in the submission that lasted for the
    /// Unix times `submission_s`. A loop that was left with `break` has only its time, `loop_end_s`.
    pub(crate) async fn repeat(
        self,
        client: &Client,
        job: &str,
        submission_s: Range<f64>,
        loop_end_s: f64,
    ) {
        let mut stored = client.logs(request(job, 0, false));
        let mut after_time = Vec::new();
        let mut after_record = BTreeMap::<u32, Vec<v1::LogRecord>>::new();
        while let Ok(Some(line)) = stored.next().await {
            if !submission_s.contains(&line.time) {
                continue;
            }
            if split_loop_end(&line.text).is_some() {
                after_record.insert(line.rank, Vec::new());
            } else if let Some(lines) = after_record.get_mut(&line.rank) {
                lines.push(line);
            } else if line.time >= loop_end_s {
                after_time.push(line);
            }
        }
        let mut repeated = if after_record.is_empty() {
            after_time
        } else {
            after_record.into_values().flatten().collect()
        };
        repeated.sort_by_key(|line| line.seq);
        for line in repeated {
            lock(&self.lines).next_seq = line.seq;
            print(&self.lines, &line, client, job).await;
        }
        let mut lines = lock(&self.lines);
        for line in lines.errors.finish() {
            lines.show(&line);
        }
    }

    /// Prints the remaining output. After a failure, returns the line with the program's error if
    /// that is now on the screen.
    pub(crate) async fn finish(mut self, failure: Option<JobFailure>) -> Option<String> {
        let (task, client, job) = self.log_task.take()?;
        // The task is cancelled only at an await point, so no received line is lost.
        task.abort();
        let _ = task.await;
        let mut remaining = client.logs(request(&job, lock(&self.lines).next_seq, false));
        while let Some(line) = remaining.next().await.transpose() {
            match line {
                Ok(line) => print(&self.lines, &line, &client, &job).await,
                Err(error) => {
                    notice::warn(
                        WarningKind::Service,
                        &format!("the last output of the ranks may be missing: {error}"),
                    );
                    break;
                }
            }
        }
        let mut lines = lock(&self.lines);
        for line in lines.errors.finish() {
            lines.show(&line);
        }
        let failure = failure?;
        let is_error =
            |text: &&str| !text.is_empty() && failure.reason.contains(&format!(": {text}"));
        let visible = lines.errors.visible_lines().filter(is_error);
        if let Some(error) = visible.max_by_key(|text| text.len()) {
            return Some(error.to_owned());
        }
        let (rank, traceback) = lines.traceback_of(&failure)?;
        let last = traceback.lines.last()?;
        if lines.has_many_ranks && lines.errors.visible_lines().all(|text| text != last) {
            notice::status(&format!("traceback of rank {rank}:"));
            traceback.lines.iter().for_each(|line| notice::status(line));
        }
        None
    }
}

/// Prints a line, after looking up the workers of its generation if necessary.
async fn print(lines: &Mutex<OutputState>, line: &v1::LogRecord, client: &Client, job: &str) {
    let needs_workers = {
        let lines = lock(lines);
        lines.filter.depends_on_workers() && !lines.workers.contains_key(&line.generation)
    };
    if needs_workers {
        // The job's ledger lists the ranks of each world.
        let ledger = client.ledger(job).await.unwrap_or_default();
        let mut worlds = ledger.worlds.into_iter();
        // A standby (a process that is waiting to join) belongs to no world, so every launcher
        // shows its output.
        let world = worlds.rfind(|world| world.generation == line.generation);
        let workers = world
            .unwrap_or_default()
            .ranks
            .into_iter()
            .map(|rank| rank.worker);
        lock(lines)
            .workers
            .insert(line.generation, workers.collect());
    }
    lock(lines).print(line);
}

fn request(job: &str, from: u64, follow: bool) -> v1::LogsRequest {
    v1::LogsRequest {
        job: job.to_owned(),
        rank: None,
        follow,
        from,
    }
}

fn lock(lines: &Mutex<OutputState>) -> MutexGuard<'_, OutputState> {
    lines.lock().unwrap_or_else(PoisonError::into_inner)
}

impl OutputState {
    /// Advances past the line with this sequence number. Returns a warning if the lines before it
    /// never arrived. The coordinator keeps only the end of a log, so a slow reader can miss lines.
    fn advance(&mut self, seq: u64) -> Option<String> {
        // Sequence numbers start at 1.
        let expected = std::mem::replace(&mut self.next_seq, seq + 1).max(1);
        let missing = (seq > expected).then(|| format_count(seq - expected, "line"))?;
        Some(warning!(
            Service,
            "skipped {missing} of output that the coordinator does not have"
        ))
    }

    fn print(&mut self, line: &v1::LogRecord) {
        // `advance` warns about missing lines when the next line arrives.
        if line.num_missing > 0 {
            return;
        }
        if let Some(warning) = self.advance(line.seq) {
            notice::status(&warning);
        }
        self.record_traceback(line);
        let workers = self.workers.get(&line.generation);
        if !self
            .filter
            .is_shown(line.rank, workers.map_or(&[], Vec::as_slice))
        {
            return;
        }
        for line in self.errors.filter(line) {
            self.show(&line);
        }
    }

    fn show(&mut self, line: &v1::LogRecord) {
        let prefix = if self.has_many_ranks {
            format!("[{}] ", line.rank)
        } else {
            String::new()
        };
        self.console.print(&prefix, line);
    }

    /// Prefers a traceback with the job's error, because other ranks may only report a lost peer.
    /// Next is that of the rank that failed first, and then that of the lowest rank.
    fn traceback_of(&self, failure: &JobFailure) -> Option<(&u32, &Traceback)> {
        let failed = (failure.rank).and_then(|rank| self.tracebacks.get_key_value(&rank));
        let mut newest = failed.into_iter().chain(&self.tracebacks);
        let has_error = |(_, traceback): &(_, &Traceback)| {
            let error = traceback.lines.last().filter(|_| traceback.is_complete);
            error.is_some_and(|error| failure.reason.contains(error))
        };
        let mut all = newest.clone().chain(&self.earlier_tracebacks);
        all.find(has_error).or(newest.next())
    }

    fn record_traceback(&mut self, line: &v1::LogRecord) {
        let text = without_rank(&line.text);
        if line.generation > self.generation && text.starts_with(TRACEBACK_HEADER) {
            self.generation = line.generation;
            self.earlier_tracebacks = std::mem::take(&mut self.tracebacks);
        }
        if line.generation != self.generation {
            return;
        }
        if text.starts_with(TRACEBACK_HEADER) {
            self.tracebacks.entry(line.rank).or_default();
        }
        if let Some(traceback) = self.tracebacks.get_mut(&line.rank)
            && !traceback.is_complete
            && traceback.lines.len() < MAX_TRACEBACK_LINES
        {
            traceback.lines.push(text.to_owned());
            let is_last = !text.is_empty() && !text.starts_with(' ');
            traceback.is_complete = is_last && traceback.lines.len() > 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_report_of_a_lost_peer_does_not_hide_the_error() {
        let mut state = OutputState::default();
        for (generation, rank, error) in [(1, 1, "ValueError: x"), (2, 0, "RuntimeError: closed")] {
            for text in [TRACEBACK_HEADER, error] {
                state.record_traceback(&v1::LogRecord {
                    generation,
                    rank,
                    text: text.to_owned(),
                    ..v1::LogRecord::default()
                });
            }
        }
        let rank_for = |reason: &str| {
            let failure = JobFailure {
                reason: reason.to_owned(),
                rank: Some(3),
                exit_code: Some(1),
            };
            state.traceback_of(&failure).map(|(rank, _)| *rank)
        };
        assert_eq!(rank_for("exited with code 1: ValueError: x"), Some(1));
        assert_eq!(rank_for("killed by signal 9"), Some(0));
    }

    #[test]
    fn gap_in_the_sequence_numbers_gives_a_warning() {
        let mut state = OutputState::default();
        let warning = "warning: skipped 3 lines of output that the coordinator does not have";
        let expected = [None, None, Some(warning.to_owned()), None];
        assert_eq!([1, 2, 6, 7].map(|seq| state.advance(seq)), expected);
    }
}
