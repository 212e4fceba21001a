//! The clock for log timestamps; see ADR 43. It follows the leader's wall clock while that is
//! plausible, and continues on the monotonic clock across a jump.

use muster_cluster::state::{ClockStep, WallClock};

use crate::io::Now;

/// The longest time that a leader lets pass between two timestamps in the log.
pub(crate) const STAMP_INTERVAL_MS: u64 = 10_000;

/// The largest change of the wall clock that is not treated as a jump.
const TOLERANCE_MS: i64 = 3_000;

/// The longest outage of all coordinators that counts as elapsed time. After a restart, a longer
/// one cannot be told from a clock that is ahead.
const MAX_OUTAGE_MS: i64 = 300_000;

/// A member's estimate of the current log timestamp.
#[derive(Debug, Default)]
pub(crate) struct SteadyClock {
    /// The timestamp minus the monotonic time.
    origin_ms: i64,
    /// The timestamp of the last applied entry.
    applied_ms: u64,
    source: Source,
}

/// The origin of the estimate, which determines how far it may lag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Source {
    /// Entries from before this process started.
    #[default]
    StoredLog,
    /// Entries from a running leader.
    Leader,
    /// This member's own wall clock.
    OwnClock,
}

impl SteadyClock {
    pub(crate) fn stamp_ms(&self, now: Now) -> u64 {
        now.monotonic_ms.saturating_add_signed(self.origin_ms)
    }

    /// Returns the cluster's wall-clock time, or this machine's if no leader has set it yet.
    pub(crate) fn wall_ms(&self, wall_clock: &WallClock, now: Now) -> u64 {
        match self.source {
            Source::StoredLog => now.wall_ms,
            Source::Leader | Source::OwnClock => wall_clock.to_wall_ms(self.stamp_ms(now)),
        }
    }

    /// Catches up with the last applied entry. `is_following` means that another member leads.
    pub(crate) fn follow_log(&mut self, applied_ms: u64, is_following: bool, now: Now) {
        let is_new = std::mem::replace(&mut self.applied_ms, applied_ms) < applied_ms;
        if is_new && is_following {
            self.source = Source::Leader;
        }
        if applied_ms > self.stamp_ms(now) {
            self.origin_ms = difference(applied_ms, now.monotonic_ms);
        }
    }

    /// Follows the leader's own wall clock. Returns the step to commit if that clock has jumped.
    pub(crate) fn lead(&mut self, wall_clock: &WallClock, now: Now) -> Option<ClockStep> {
        let max_lag_ms = match self.source {
            Source::OwnClock => TOLERANCE_MS,
            _ if !wall_clock.has_regular_stamps => i64::MAX,
            Source::Leader => STAMP_INTERVAL_MS.cast_signed() + TOLERANCE_MS,
            Source::StoredLog => MAX_OUTAGE_MS,
        };
        let measured_ms = difference(now.wall_ms, self.stamp_ms(now));
        let current_ms = wall_clock.offset_ms();
        let mut known = [current_ms]
            .into_iter()
            .chain(wall_clock.previous_offset_ms());
        let known = known.find(|offset_ms| {
            (-TOLERANCE_MS..=max_lag_ms).contains(&measured_ms.saturating_sub(*offset_ms))
        });
        let offset_ms = known.unwrap_or(measured_ms);
        self.origin_ms = difference(now.wall_ms, now.monotonic_ms).saturating_sub(offset_ms);
        if offset_ms == current_ms {
            self.source = Source::OwnClock;
            return None;
        }
        // In the log of an earlier build, it is the timestamps that a past jump has left wrong.
        let is_jump = match self.source {
            Source::OwnClock => true,
            Source::Leader => wall_clock.has_regular_stamps,
            Source::StoredLog => wall_clock.has_regular_stamps && offset_ms < current_ms,
        };
        Some(ClockStep { offset_ms, is_jump })
    }
}

fn difference(left: u64, right: u64) -> i64 {
    left.wrapping_sub(right).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_leader_continues_the_timestamps_whatever_its_own_clock_shows() {
        const START_MS: u64 = 1_700_000_000_000;
        let wall_clock = WallClock {
            has_regular_stamps: true,
            ..WallClock::default()
        };
        for skew_ms in [-28_800_000, -60_000, 60_000, 28_800_000] {
            let at = |monotonic_ms: u64| Now {
                monotonic_ms,
                wall_ms: (START_MS + monotonic_ms).saturating_add_signed(skew_ms),
            };
            let mut clock = SteadyClock::default();
            clock.follow_log(START_MS + 500, true, at(500));
            assert_eq!(clock.wall_ms(&wall_clock, at(600)), START_MS + 600);
            let expected = ClockStep {
                offset_ms: skew_ms,
                is_jump: true,
            };
            assert_eq!(clock.lead(&wall_clock, at(900_000)), Some(expected));
            assert_eq!(clock.stamp_ms(at(901_000)), START_MS + 901_000);
        }
    }
}
