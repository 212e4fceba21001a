//! Counts the seeds in which each notable event of a queue simulation occurred.

use std::collections::BTreeMap;
use std::fmt;

use crate::net::{MS, Time};

/// An event that some seeds must contain, so that the checks are meaningful.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Notable {
    /// A job continued without some of its healthy ranks.
    Shrink,
    /// A job returned to the queue for another reason than a hold.
    Suspension,
    /// A job started within its team's quota, on devices that another team had to give up.
    Reclaim,
    /// Another coordinator became the leader while jobs held devices.
    LeaderChange,
    /// A coordinator that started from a snapshot was compared with the audit.
    SnapshotRestart,
    /// A cap was lowered below its team's use.
    LoweredCap,
    /// A running job returned to the queue because of a hold.
    Hold,
    TimeLimit,
    FailedDependency,
}

#[derive(Debug, Default)]
pub(crate) struct Coverage {
    num_seeds: BTreeMap<Notable, u64>,
    /// The longest time for which a job waited within its team's quota while there was no fault.
    pub(super) longest_guaranteed_wait: Time,
}

impl Coverage {
    /// Records an event in the coverage of one seed.
    pub(super) fn record(&mut self, event: Notable) {
        self.num_seeds.insert(event, 1);
    }

    pub(super) fn has(&self, event: Notable) -> bool {
        self.num_seeds.contains_key(&event)
    }

    pub(crate) fn add_seed(&mut self, seed: &Coverage) {
        for (event, count) in &seed.num_seeds {
            *self.num_seeds.entry(*event).or_default() += count;
        }
        let longest = &mut self.longest_guaranteed_wait;
        *longest = seed.longest_guaranteed_wait.max(*longest);
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.num_seeds.is_empty() {
            return Ok(());
        }
        let wait_ms = self.longest_guaranteed_wait / MS;
        write!(f, "seeds with {:?}; ", self.num_seeds)?;
        write!(f, "longest wait within a quota: {wait_ms} ms")
    }
}
