//! Conversions of the offsets between log timestamps and wall-clock time.

use muster_cluster::state::ClockStep;

use crate::v1;

/// Converts the steps of a [`WallClock`](muster_cluster::state::WallClock) for a snapshot.
#[must_use]
pub fn clock_steps_to_proto(steps: &[(u64, ClockStep)]) -> Vec<v1::ClockStep> {
    let convert = |&(since_ms, step): &(u64, ClockStep)| v1::ClockStep {
        since_ms,
        ..step.into()
    };
    steps.iter().map(convert).collect()
}

/// Reverses [`clock_steps_to_proto`].
#[must_use]
pub fn clock_steps_from_proto(steps: &[v1::ClockStep]) -> Vec<(u64, ClockStep)> {
    let convert = |step: &v1::ClockStep| (step.since_ms, (*step).into());
    steps.iter().map(convert).collect()
}

impl From<ClockStep> for v1::ClockStep {
    fn from(ClockStep { offset_ms, is_jump }: ClockStep) -> Self {
        Self {
            offset_ms,
            is_jump,
            since_ms: 0,
        }
    }
}

impl From<v1::ClockStep> for ClockStep {
    fn from(message: v1::ClockStep) -> Self {
        Self {
            offset_ms: message.offset_ms,
            is_jump: message.is_jump,
        }
    }
}
