//! The relation between log timestamps and wall-clock time; see ADR 43.
//!
//! Log timestamps advance steadily, and measure durations. Adding an offset gives the wall-clock
//! time that users see. The offset is 0 until a leader's clock jumps.

/// The offsets between log timestamps and the leaders' wall clocks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WallClock {
    /// The changes of the offset, oldest first, each with the timestamp from which it applies.
    pub steps: Vec<(u64, ClockStep)>,
    /// Whether the leaders write a timestamp regularly. Earlier builds do not, so a gap in their
    /// logs is no sign of a jump.
    pub has_regular_stamps: bool,
}

/// A change of the offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockStep {
    /// The wall-clock time minus the log timestamp.
    pub offset_ms: i64,
    /// Whether the clock certainly jumped. Otherwise, all coordinators may have been down.
    pub is_jump: bool,
}

/// The correction that keeps intervals of wall-clock time, such as a token's lifetime, at their
/// length after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shift {
    /// The earliest start of the intervals that move.
    pub since_ms: u64,
    /// The distance by which they move.
    pub by_ms: i64,
}

impl WallClock {
    /// Returns the current offset.
    #[must_use]
    pub fn offset_ms(&self) -> i64 {
        self.steps.last().map_or(0, |(_, step)| step.offset_ms)
    }

    /// Returns the offset before the last step, if there was a step.
    #[must_use]
    pub fn previous_offset_ms(&self) -> Option<i64> {
        let (_, earlier) = self.steps.split_last()?;
        Some(earlier.last().map_or(0, |(_, step)| step.offset_ms))
    }

    /// Converts a present or future timestamp to wall-clock time.
    #[must_use]
    pub fn to_wall_ms(&self, stamp_ms: u64) -> u64 {
        stamp_ms.saturating_add_signed(self.offset_ms())
    }

    /// Converts a recent wall-clock time to a timestamp.
    #[must_use]
    pub fn to_stamp_ms(&self, wall_ms: u64) -> u64 {
        wall_ms.saturating_add_signed(self.offset_ms().saturating_neg())
    }

    /// Returns the wall-clock time of a past timestamp. A time that turned out to be in the future
    /// is corrected by the step that revealed it.
    #[must_use]
    pub fn past_wall_ms(&self, stamp_ms: u64) -> u64 {
        (self.steps.iter()).fold(stamp_ms, |wall_ms, (since_ms, step)| {
            let convert = |ms: u64| ms.saturating_add_signed(step.offset_ms);
            if stamp_ms >= *since_ms || wall_ms > convert(*since_ms) {
                convert(stamp_ms)
            } else {
                wall_ms
            }
        })
    }

    /// Returns the correction that a step requires, if any.
    #[must_use]
    pub fn shift(&self, step: ClockStep) -> Option<Shift> {
        let since_ms = match self.steps.last().filter(|_| self.is_reversal(step)) {
            Some((_, last)) if last.is_jump => 0,
            // Earlier intervals did not move at the last step, so they are right again.
            Some((since_ms, _)) => self.to_wall_ms(*since_ms),
            None if step.is_jump => 0,
            None => return None,
        };
        let by_ms = step.offset_ms.saturating_sub(self.offset_ms());
        Some(Shift { since_ms, by_ms })
    }

    /// Records a step. If it reverses the last one, both are forgotten, which corrects the times
    /// between them.
    pub(crate) fn record(&mut self, stamp_ms: u64, step: ClockStep) {
        if self.is_reversal(step) {
            self.steps.pop();
        } else if step.offset_ms != self.offset_ms() {
            self.steps.push((stamp_ms, step));
        }
    }

    fn is_reversal(&self, step: ClockStep) -> bool {
        self.previous_offset_ms() == Some(step.offset_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn past_times_are_right_after_a_correction() {
        // The offsets from timestamps 1100 and 1200 on, and the times of 1050, 1150 and 1250.
        for (offsets, expected) in [
            ([500, 0], [1050, 1150, 1250]),
            ([-500, 0], [1050, 1150, 1250]),
            // The clock was ahead from the start.
            ([-500, -500], [550, 650, 750]),
            // Two outages.
            ([500, 900], [1050, 1650, 2150]),
        ] {
            let mut clock = WallClock::default();
            for (stamp_ms, offset_ms) in [1100, 1200].into_iter().zip(offsets) {
                let is_jump = false;
                clock.record(stamp_ms, ClockStep { offset_ms, is_jump });
            }
            let actual = [1050, 1150, 1250].map(|stamp_ms| clock.past_wall_ms(stamp_ms));
            assert_eq!(actual, expected, "{offsets:?}");
        }
    }
}
