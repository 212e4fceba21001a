//! Keeps a job's output complete on every member of the Raft group.
//!
//! The leader forwards each line without a guarantee of delivery, and commits the number of lines.
//! A member that has fewer, because it was down, joined later or was too slow, fetches the rest from
//! the others: in the background, before it serves a reader, and before it numbers new lines.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use muster_coordinator_core::{JobKey, RemovedJobs};
use muster_proto::v1;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::fetch::{FETCH_TIMEOUT, fetch};
use super::{Lines, Logs};
use crate::driver_handle::Call;
use crate::other_members::{OtherMembers, Reach};

/// The minimum time between two log entries with counts.
const COUNT_INTERVAL: Duration = Duration::from_millis(250);

/// The pause between two background passes, and before a fetch that failed is repeated.
const PASS_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

/// The time limit of the fetch that precedes numbering. A worker's step records wait behind it.
const NUMBERING_TIMEOUT: Duration = Duration::from_secs(1);

/// The replication state of all jobs' output.
#[derive(Debug, Default)]
pub(super) struct Replication {
    /// Unset until the driver exists.
    members: OnceLock<OtherMembers>,
    jobs: Mutex<Jobs>,
    has_uncounted: Notify,
}

/// Line numbers by the key of their job.
pub(super) type LineNumbers = BTreeMap<String, u64>;

#[derive(Debug, Default)]
struct Jobs {
    /// The last line that this member has numbered, until its count is proposed.
    uncounted: LineNumbers,
    /// The jobs that the next background pass checks, each with a line that is known to exist.
    unchecked: LineNumbers,
    /// The first line that this member may number in the leadership epoch `epoch`.
    first_free: LineNumbers,
    epoch: u64,
}

impl Replication {
    /// Records that this member has numbered a line.
    pub(super) fn count(&self, job: &str, seq: u64) {
        raise(&mut self.jobs().uncounted, job, seq);
        self.has_uncounted.notify_one();
    }

    pub(super) fn forget(&self, removed: &RemovedJobs) {
        let mut jobs = self.jobs();
        jobs.unchecked.retain(|key, _| !removed.contains(key));
        jobs.first_free.retain(|key, _| !removed.contains(key));
    }

    fn jobs(&self) -> MutexGuard<'_, Jobs> {
        self.jobs.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Logs {
    /// Connects the logs to the group, and returns the task that replicates them until it is dropped.
    pub(crate) fn replicate(&self, members: OtherMembers) -> impl Future<Output = ()> + use<> {
        let members = self.0.replication.members.get_or_init(|| members).clone();
        let logs = self.clone();
        async move {
            tokio::join!(logs.propose_counts(&members), logs.check_jobs(&members));
        }
    }

    /// Has a job's lines fetched in the background, if this member has fewer than `num_lines` or
    /// than the committed count.
    pub(crate) fn expect(&self, job: &str, num_lines: u64) {
        raise(&mut self.0.replication.jobs().unchecked, job, num_lines);
    }

    /// Like [`Self::read_local`], with the lines of the other members. Notices replace the lines
    /// that no reachable member has.
    pub(crate) async fn read(&self, job: &str, from: u64) -> io::Result<Lines> {
        let Some(members) = self.0.replication.members.get() else {
            return self.read_local(job, from).await;
        };
        let num_lines = committed_count(members, job).await;
        self.catch_up(members, job, num_lines, FETCH_TIMEOUT).await;
        let (reader, live) = self.read_local(job, from).await?;
        Ok((reader.filling_gaps(members.clone(), num_lines), live))
    }

    /// Returns a lower bound for the number of a job's next line, so that a new leader does not
    /// reuse the numbers of lines that it has missed.
    pub(super) async fn first_free_seq(&self, job: &str) -> u64 {
        let replication = &self.0.replication;
        let Some(members) = replication.members.get() else {
            return 1;
        };
        let epoch = members.driver.leadership().borrow().epoch;
        let known = {
            let mut jobs = replication.jobs();
            if std::mem::replace(&mut jobs.epoch, epoch) != epoch {
                jobs.first_free.clear();
            }
            jobs.first_free.get(job).copied()
        };
        if let Some(seq) = known {
            return seq;
        }
        let num_lines = committed_count(members, job).await;
        self.catch_up(members, job, num_lines, NUMBERING_TIMEOUT)
            .await;
        let mut jobs = replication.jobs();
        if jobs.epoch == epoch {
            jobs.first_free.insert(job.to_owned(), num_lines + 1);
        }
        num_lines + 1
    }

    /// Fetches and stores the lines after a job's last stored one. The job has at least `num_lines`.
    /// Returns false if a member could not be read.
    async fn catch_up(
        &self,
        members: &OtherMembers,
        job: &str,
        num_lines: u64,
        time_limit: Duration,
    ) -> bool {
        let Ok(last) = self.last_seq(job).await else {
            return false;
        };
        // There may be more lines even if none is known to be missing: the count lags, and earlier
        // builds kept none.
        let reach = if last < num_lines {
            Reach::All
        } else {
            Reach::Active
        };
        let wanted = last.saturating_add(1)..u64::MAX;
        let fetched = fetch(members, reach, job, wanted, time_limit).await;
        self.append_fetched(job, fetched.lines.into_values()).await;
        fetched.is_complete
    }

    /// Waits until the committed counts include these lines, or their jobs are removed.
    pub(super) async fn wait_until_counted(&self, mut lines: LineNumbers) -> Result<(), Status> {
        let Some(members) = self.0.replication.members.get() else {
            return Ok(());
        };
        while !lines.is_empty() {
            // Counts are proposed at this interval too.
            sleep(COUNT_INTERVAL).await;
            let uncounted = members.driver.read_local(move |state, _| {
                lines.retain(|job, seq| {
                    JobKey::parse(job).is_some_and(|key| {
                        state.replicated().job_key(&key.name).as_ref() == Some(&key)
                            && state.replicated().num_output_lines(&key) < *seq
                    })
                });
                lines
            });
            lines = uncounted.await?;
        }
        Ok(())
    }

    async fn propose_counts(&self, members: &OtherMembers) {
        let replication = &self.0.replication;
        loop {
            replication.has_uncounted.notified().await;
            let uncounted = std::mem::take(&mut replication.jobs().uncounted);
            for (job, num_lines) in uncounted {
                let call = Call::Printed(v1::OutputCount { job, num_lines });
                if members.driver.call(call).await.is_err() {
                    return;
                }
            }
            sleep(COUNT_INTERVAL).await;
        }
    }

    async fn check_jobs(&self, members: &OtherMembers) {
        let mut failed = LineNumbers::new();
        let mut retry_at = Instant::now() + RETRY_INTERVAL;
        loop {
            sleep(PASS_INTERVAL).await;
            if Instant::now() >= retry_at {
                retry_at = Instant::now() + RETRY_INTERVAL;
                for (job, num_lines) in std::mem::take(&mut failed) {
                    self.expect(&job, num_lines);
                }
            }
            let is_idle = self.0.replication.jobs().unchecked.is_empty();
            if is_idle || members.addresses(Reach::All).await.is_empty() {
                continue;
            }
            let unchecked = std::mem::take(&mut self.0.replication.jobs().unchecked);
            for (job, num_lines) in unchecked {
                let num_lines = committed_count(members, &job).await.max(num_lines);
                if num_lines > 0
                    && self.last_seq(&job).await.is_ok_and(|last| last < num_lines)
                    && !self.catch_up(members, &job, num_lines, FETCH_TIMEOUT).await
                {
                    raise(&mut failed, &job, num_lines);
                }
            }
        }
    }
}

fn raise(numbers: &mut LineNumbers, job: &str, seq: u64) {
    let number = numbers.entry(job.to_owned()).or_default();
    *number = seq.max(*number);
}

async fn committed_count(members: &OtherMembers, job: &str) -> u64 {
    let Some(key) = JobKey::parse(job) else {
        return 0;
    };
    let count =
        (members.driver).read_local(move |state, _| state.replicated().num_output_lines(&key));
    // The read fails only while the coordinator shuts down.
    count.await.unwrap_or_default()
}
