//! Stops counting on machines that a job does not use. The planner has rules that the packing here
//! does not know, and such a job would otherwise keep idle machines forever.

use std::collections::BTreeMap;

use crate::backoff::Backoff;
use crate::observation::Demand;

/// The time within which a job must take a free device.
const PLACEMENT_MS: u64 = 5 * 60_000;

const FIRST_PAUSE_MS: u64 = 30 * 60_000;

/// The number of times that a job's machines are requested before those that it has are released.
const MAX_PARTIAL_LAUNCHES: u32 = 3;

/// A pool's position, or `None` for the workers outside all pools.
type Source = Option<usize>;

/// The sources of machines that one job has failed to use.
#[derive(Debug, Default)]
pub(crate) struct Pauses {
    backoffs: BTreeMap<Source, Backoff>,
    /// The job's number of ranks when it last got room for more, and that time.
    offered: Option<(u32, u64)>,
    had_minimum: bool,
    /// The number of passes in which a pool has supplied only a part of the job's minimum, by pool.
    num_partial_launches: BTreeMap<usize, u32>,
}

impl Pauses {
    /// Ends all pauses if the job has dropped below its minimum. It may be able to restart on
    /// machines that it could not grow onto.
    pub(crate) fn observe(&mut self, demand: &Demand) {
        let has_minimum = demand.placed_ranks >= demand.min_ranks;
        if self.had_minimum && !has_minimum {
            self.backoffs.clear();
        }
        self.had_minimum = has_minimum;
        if has_minimum {
            self.num_partial_launches.clear();
        }
    }

    /// Records that a pool has failed to create a machine, while others wait for the same job.
    pub(crate) fn record_partial_launch(&mut self, pool: usize, idle_ms: u64, now_ms: u64) {
        let count = self.num_partial_launches.entry(pool).or_default();
        *count += 1;
        if *count >= MAX_PARTIAL_LAUNCHES {
            let cause = "the provider cannot supply all of the job's machines";
            self.start(Some(pool), cause, idle_ms, now_ms);
        }
    }

    pub(crate) fn reason(&self, source: Source, now_ms: u64) -> Option<&str> {
        self.backoffs.get(&source)?.pause(now_ms)
    }

    /// Starts a pause that is long enough for a machine to be released after `idle_ms`.
    pub(crate) fn start(&mut self, source: Source, cause: &str, idle_ms: u64, now_ms: u64) {
        let backoff = self.backoffs.entry(source).or_default();
        backoff.fail(cause, FIRST_PAUSE_MS + idle_ms, now_ms);
    }

    /// Records whether online workers have room for the job. Returns true once it has ignored that
    /// room for too long.
    pub(crate) fn is_ignoring(&mut self, demand: &Demand, has_room: bool, now_ms: u64) -> bool {
        let since_ms = match self.offered {
            Some((num_ranks, since_ms)) if num_ranks == demand.placed_ranks => since_ms,
            _ => now_ms,
        };
        let is_due = now_ms >= since_ms + PLACEMENT_MS;
        self.offered = (has_room && !is_due).then_some((demand.placed_ranks, since_ms));
        has_room && is_due
    }
}
