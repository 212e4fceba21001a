//! Decides which finished jobs exceed the retention limits of the queue policy.

use std::fmt;

use muster_cluster::command::{Command, QueueCommand};
use muster_cluster::ids::JobName;
use muster_cluster::policy::Retention;
use muster_cluster::quantity::format_duration_ms;

use crate::job_key::JobKey;

/// The time for which every job is kept after its end, so that waiting clients can read its result.
pub const MIN_AGE_MS: u64 = 5_000;

/// The time for which a job is kept after its end while a client is reading its events.
const MIN_FOLLOWED_AGE_MS: u64 = 600_000;

/// The maximum number of jobs that one log entry removes, unless they form one array.
const MAX_BATCH_LEN: usize = 500;

/// A finished job, as retention sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FinishedJob {
    /// The job's name and removal round.
    pub key: JobKey,
    /// The log timestamp at which the job ended.
    pub ended_ms: u64,
    /// The size of the job's record and events. The IO layer adds the size of its logs.
    pub num_bytes: u64,
    /// Whether the cluster's file stores hold its checkpoints. Only the job's record locates those
    /// files and keeps them on two machines, so the job is not removed without them.
    pub has_copies: bool,
    /// Whether it has checkpoints and has not completed. Its next submission would start over if it
    /// were removed, so only the age limit applies, which its owner can predict.
    pub is_resumable: bool,
    /// The array that it belongs to.
    pub array: Option<JobName>,
    /// Whether a client is reading its events. The IO layer sets this.
    pub is_followed: bool,
}

impl FinishedJob {
    fn shares_array(&self, other: &Self) -> bool {
        self.array.is_some() && self.array == other.array
    }
}

/// The decision to remove a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Removal {
    /// The job to remove.
    pub job: FinishedJob,
    /// The limit that requires it.
    pub reason: Reason,
}

/// An exceeded retention limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The job ended too long ago.
    Age {
        /// The policy's `max_age`.
        max_age_ms: u64,
    },
    /// The job does not fit beside the jobs that ended later.
    Size {
        /// The size of the job and of those later jobs that are kept.
        total_bytes: u64,
        /// The policy's `max_size`.
        max_bytes: u64,
    },
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Age { max_age_ms } => {
                let age = format_duration_ms(max_age_ms);
                write!(f, "it ended more than {age} ago (retention.max_age)")
            }
            Self::Size {
                total_bytes,
                max_bytes,
            } => write!(
                f,
                "finished jobs use {total_bytes} bytes with it, above the limit of {max_bytes} \
                 (retention.max_size)"
            ),
        }
    }
}

/// Returns the jobs to remove, oldest first. Hooks have been notified of every job that ended at or
/// before `notified_until_ms`.
///
/// The size limit ignores a job during its grace period. Of the other jobs, it keeps each that fits
/// beside the later ones. A job that is too large therefore displaces no other.
///
/// An array counts as one job that ended with its last member. A dependency on an array could
/// otherwise be met although a removed member had failed.
#[must_use]
pub fn plan(
    limits: Retention,
    mut jobs: Vec<FinishedJob>,
    now_ms: u64,
    notified_until_ms: u64,
) -> Vec<Removal> {
    jobs.sort_by(|a, b| (&a.array, a.ended_ms).cmp(&(&b.array, b.ended_ms)));
    let mut groups: Vec<&[FinishedJob]> = jobs.chunk_by(FinishedJob::shares_array).collect();
    groups.retain(|group| !group.iter().any(|job| job.has_copies));
    groups.sort_by_key(|group| ended_ms(group));
    let grace_ms = limits
        .size_grace_ms
        .unwrap_or(Retention::DEFAULT_SIZE_GRACE_MS);
    let mut kept_bytes: u64 = 0;
    let mut removals = Vec::new();
    for group in groups.into_iter().rev() {
        let age_ms = now_ms.saturating_sub(ended_ms(group));
        let num_bytes = counted_bytes(group).filter(|_| age_ms >= grace_ms);
        let total_bytes = kept_bytes.saturating_add(num_bytes.unwrap_or_default());
        let reason = match (limits.max_age_ms, limits.max_bytes) {
            (Some(max_age_ms), _) if age_ms > max_age_ms => Reason::Age { max_age_ms },
            (_, Some(max_bytes)) if total_bytes > max_bytes => Reason::Size {
                total_bytes,
                max_bytes,
            },
            _ => {
                kept_bytes = total_bytes;
                continue;
            }
        };
        // A job that must wait is removed later, so no other job is removed in its place.
        let min_age_ms = if group.iter().any(|job| job.is_followed) {
            MIN_FOLLOWED_AGE_MS
        } else {
            MIN_AGE_MS
        };
        if age_ms >= min_age_ms && ended_ms(group) <= notified_until_ms {
            removals.extend(
                group
                    .iter()
                    .rev()
                    .cloned()
                    .map(|job| Removal { job, reason }),
            );
        }
    }
    removals.reverse();
    removals
}

fn ended_ms(group: &[FinishedJob]) -> u64 {
    group.last().map_or(0, |job| job.ended_ms)
}

/// Returns the size of a job or an array, or `None` if the size limit does not apply to it.
fn counted_bytes(group: &[FinishedJob]) -> Option<u64> {
    let size = |job: &FinishedJob| (!job.is_resumable).then_some(job.num_bytes);
    group.iter().map(size).sum()
}

/// Splits planned removals into the batches of single log entries. No array is split.
#[must_use]
pub fn batches(removals: &[Removal]) -> Vec<Vec<Removal>> {
    let mut batches: Vec<Vec<Removal>> = Vec::new();
    for group in removals.chunk_by(|a, b| a.job.shares_array(&b.job)) {
        match batches.last_mut() {
            Some(batch) if batch.len() + group.len() <= MAX_BATCH_LEN => {
                batch.extend_from_slice(group);
            }
            _ => batches.push(group.to_vec()),
        }
    }
    batches
}

/// Returns the command that carries out one of the [`batches`].
#[must_use]
pub fn command(batch: &[Removal]) -> Command {
    let jobs = batch.iter().map(|removal| &removal.job);
    let jobs = jobs.map(|job| (job.key.name.clone(), job.ended_ms));
    Command::Queue(QueueCommand::Forget {
        jobs: jobs.collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 10_000_000;

    /// Returns a job of 100 bytes that ended `age_s` seconds ago.
    fn job(name: &str, age_s: u64) -> FinishedJob {
        FinishedJob {
            key: JobKey::parse(name).unwrap(),
            ended_ms: NOW_MS - age_s * 1000,
            num_bytes: 100,
            has_copies: false,
            is_resumable: false,
            array: None,
            is_followed: false,
        }
    }

    fn limits(max_age_s: Option<u64>, max_bytes: Option<u64>) -> Retention {
        Retention {
            deletes_files: false,
            max_age_ms: max_age_s.map(|seconds| seconds * 1000),
            max_bytes,
            size_grace_ms: Some(0),
        }
    }

    fn removed(limits: Retention, jobs: &[FinishedJob], notified_until_ms: u64) -> String {
        let removals = plan(limits, jobs.to_vec(), NOW_MS, notified_until_ms);
        let names = removals.iter().map(|removal| removal.job.key.to_string());
        names.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn oldest_jobs_are_removed_until_both_limits_hold() {
        let jobs = [job("a", 10), job("b", 90), job("c", 50), job("d", 20)];
        for (max_age_s, max_bytes, expected) in [
            (None, None, ""),
            (Some(50), None, "b"),
            (None, Some(400), ""),
            (None, Some(200), "b c"),
            (Some(15), Some(300), "b c d"),
            (None, Some(0), "b c d a"),
        ] {
            let limits = limits(max_age_s, max_bytes);
            assert_eq!(removed(limits, &jobs, u64::MAX), expected, "{limits:?}");
        }
        let removals = plan(limits(Some(60), Some(250)), jobs.to_vec(), NOW_MS, u64::MAX);
        let reasons: Vec<String> = removals.iter().map(|it| it.reason.to_string()).collect();
        let expected = [
            "it ended more than 1m ago (retention.max_age)",
            "finished jobs use 300 bytes with it, above the limit of 250 (retention.max_size)",
        ];
        assert_eq!(reasons, expected);
    }

    #[test]
    fn size_limit_waits_for_the_grace_period_but_the_age_limit_does_not() {
        let jobs = [job("a", 90), job("b", 60), job("c", 59), job("d", 10)];
        let with_grace = |size_grace_ms, limits| Retention {
            size_grace_ms,
            ..limits
        };
        for (limits, expected) in [
            (with_grace(Some(60_000), limits(None, Some(0))), "a b"),
            (with_grace(Some(60_000), limits(None, Some(100))), "a"),
            (with_grace(Some(60_000), limits(None, Some(200))), ""),
            (with_grace(None, limits(None, Some(0))), ""),
            (with_grace(None, limits(Some(30), Some(0))), "a b c"),
        ] {
            assert_eq!(removed(limits, &jobs, u64::MAX), expected, "{limits:?}");
        }
    }

    #[test]
    fn job_is_not_removed_for_a_limit_that_its_removal_cannot_meet() {
        let large = |name, age_s| FinishedJob {
            num_bytes: 600,
            ..job(name, age_s)
        };
        let jobs = [job("a", 90), large("b", 50), large("c", 20)];
        assert_eq!(removed(limits(None, Some(500)), &jobs, u64::MAX), "b c");
        assert_eq!(removed(limits(None, Some(700)), &jobs, u64::MAX), "b");
        assert_eq!(removed(limits(None, Some(1_200)), &jobs, u64::MAX), "a");
    }

    #[test]
    fn job_is_kept_while_clients_or_hooks_may_need_it() {
        let followed = |name, age_s| FinishedJob {
            is_followed: true,
            ..job(name, age_s)
        };
        let jobs = [
            followed("a", 600),
            followed("b", 599),
            job("c", 5),
            job("d", 4),
        ];
        assert_eq!(removed(limits(Some(0), None), &jobs, u64::MAX), "a c");
        assert_eq!(removed(limits(Some(0), None), &jobs, NOW_MS - 5_001), "a");
        assert_eq!(removed(limits(None, Some(200)), &jobs, u64::MAX), "a");
    }

    #[test]
    fn only_the_age_limit_removes_a_job_that_can_resume() {
        let resumable = FinishedJob {
            is_resumable: true,
            ..job("a", 30)
        };
        let jobs = [resumable, job("b", 20), job("c", 10)];
        assert_eq!(removed(limits(None, Some(100)), &jobs, u64::MAX), "b");
        assert_eq!(removed(limits(Some(25), None), &jobs, u64::MAX), "a");
    }

    #[test]
    fn array_is_removed_whole_and_in_one_batch() {
        let member = |name: &str, age_s| FinishedJob {
            array: JobName::new("x").ok(),
            ..job(name, age_s)
        };
        let jobs = [member("x-0", 90), job("a", 50), member("x-1", 20)];
        assert_eq!(removed(limits(Some(30), None), &jobs, u64::MAX), "a");
        let too_large = removed(limits(None, Some(100)), &jobs, u64::MAX);
        assert_eq!(too_large, "x-0 x-1");
        let all = removed(limits(None, Some(99)), &jobs, u64::MAX);
        assert_eq!(all, "a x-0 x-1");

        let singles = (0..600).map(|index| job(&format!("a{index}"), 50));
        let members = (0..600).map(|index| member(&format!("x-{index}"), 20));
        let jobs = singles.chain(members).collect();
        let removals = plan(limits(Some(0), None), jobs, NOW_MS, u64::MAX);
        let lengths: Vec<usize> = batches(&removals).iter().map(Vec::len).collect();
        assert_eq!(lengths, [500, 100, 600]);
    }

    #[test]
    fn job_with_checkpoints_in_the_file_stores_is_kept_and_not_counted() {
        let stored = FinishedJob {
            has_copies: true,
            ..job("a", 10)
        };
        let jobs = [stored, job("b", 20)];
        assert_eq!(removed(limits(Some(0), None), &jobs, u64::MAX), "b");
        assert_eq!(removed(limits(None, Some(100)), &jobs, u64::MAX), "");
    }
}
