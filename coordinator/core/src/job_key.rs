//! The names under which jobs are stored, which stay unique when a job's name is reused.
//!
//! The cluster's *removal round* starts at 0 and increases whenever retention removes jobs. A job
//! keeps the round in which it was created, so two jobs with one name never share a file. Replaying
//! the log, sending a snapshot and deleting files therefore cannot confuse them.

use std::collections::BTreeSet;
use std::fmt;

use muster_cluster::ids::{JobId, JobName};

/// The name of a job's events, logs and curves: `NAME` in round 0, and otherwise `NAME+ROUND`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct JobKey {
    pub name: JobName,
    /// The removal round in which the job was created.
    pub removal_round: u64,
}

impl JobKey {
    /// Parses the displayed form of a key. A valid key is safe to use as a file name.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (name, round) = text.split_once('+').unwrap_or((text, "0"));
        let key = Self {
            name: JobName::new(name).ok()?,
            removal_round: round.parse().ok()?,
        };
        (key.to_string() == text).then_some(key)
    }
}

impl fmt::Display for JobKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.removal_round {
            0 => write!(f, "{}", self.name),
            round => write!(f, "{}+{round}", self.name),
        }
    }
}

/// The jobs that had been removed when a snapshot was taken.
#[derive(Clone, Debug, Default)]
pub struct RemovedJobs {
    /// The snapshot's removal round; 0 if no job was ever removed.
    pub removal_round: u64,
    /// The snapshot's jobs from earlier rounds.
    pub kept: BTreeSet<JobKey>,
}

impl RemovedJobs {
    /// Whether `key` is the key of a removed job. A job of the snapshot's own round or a later one
    /// may have been created after the snapshot.
    #[must_use]
    pub fn contains(&self, key: &str) -> bool {
        JobKey::parse(key)
            .is_some_and(|key| key.removal_round < self.removal_round && !self.kept.contains(&key))
    }
}

/// Returns the id of a job of an earlier build, which stored none. In round 0 it is the cluster's
/// id.
pub(crate) fn derived_job_id(cluster_id: &[u8; 16], removal_round: u64) -> JobId {
    let offset = u128::from(removal_round) << 96;
    JobId((u128::from_be_bytes(*cluster_id).wrapping_add(offset)).to_be_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_has_one_spelling() {
        for text in ["a", "a.1", "a+7"] {
            assert_eq!(JobKey::parse(text).unwrap().to_string(), text);
        }
        for text in ["", "a+", "a+0", "a+07", "a++7", "+7", "../a", "a+7/b"] {
            assert_eq!(JobKey::parse(text), None, "{text}");
        }
    }

    #[test]
    fn jobs_that_may_be_newer_than_the_snapshot_are_not_removed() {
        let removed = RemovedJobs {
            removal_round: 2,
            kept: JobKey::parse("a+1").into_iter().collect(),
        };
        let keys = ["a", "a+1", "b+1", "b+2", "b+3", "not a key"];
        let expected = [true, false, true, false, false, false];
        assert_eq!(keys.map(|key| removed.contains(key)), expected);
        assert!(!RemovedJobs::default().contains("a"));
    }
}
