//! Tracks a rank's current activity and reports it if it takes long, so that a stalled job can name
//! the rank that it is waiting for. The other ranks all report waiting in a reduction or a
//! rendezvous, so the coordinator compares the reports of all ranks.

use std::time::Duration;

use muster_proto::v1;

/// The minimum duration of an activity before it is reported.
const LONG: Duration = Duration::from_secs(10);

/// An activity of a rank.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ActivityKind {
    /// Waiting for a world or for dismissal.
    #[default]
    Nothing,
    /// Connecting to the other ranks and transferring missing state.
    Meets,
    /// Computing the contribution of a shard.
    Computes(u32),
    /// Reducing with the other ranks.
    Sums,
    /// Sending or receiving parameters or activations.
    Passes,
    /// Updating the parameters.
    Updates,
    /// Evaluating the validation set.
    Evaluates,
    /// Waiting for the previous checkpoint to be written.
    Saves,
}

impl ActivityKind {
    fn description(self) -> String {
        match self {
            Self::Nothing => String::new(),
            Self::Meets => "has been connecting to its peers".to_owned(),
            Self::Computes(shard) => format!("has been computing shard {shard}"),
            Self::Sums => "has been waiting in an all-reduce".to_owned(),
            Self::Passes => "has been waiting for parameters or activations".to_owned(),
            Self::Updates => "has been updating the parameters".to_owned(),
            Self::Evaluates => "has been evaluating".to_owned(),
            Self::Saves => "has been waiting for a checkpoint write".to_owned(),
        }
    }
}

/// A rank's current activity, with its step and start time.
#[derive(Debug, Default)]
pub(super) struct Activity {
    pub(super) doing: ActivityKind,
    pub(super) step: u64,
    pub(super) since: Duration,
}

impl Activity {
    /// Returns a report if the activity has lasted at least [`LONG`].
    pub(super) fn busy(&self, now: Duration) -> Option<v1::Busy> {
        let Activity { doing, step, since } = *self;
        let so_long = now.saturating_sub(since);
        (doing != ActivityKind::Nothing && so_long >= LONG).then(|| v1::Busy {
            doing: doing.description(),
            step,
            for_ms: u64::try_from(so_long.as_millis()).unwrap_or(u64::MAX),
            waits: matches!(
                doing,
                ActivityKind::Meets | ActivityKind::Sums | ActivityKind::Passes
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Control;

    #[test]
    fn only_long_activities_are_reported() {
        let (begin, later) = (Duration::from_secs(100), Duration::from_secs(120));
        let mut control = Control::<()>::new(v1::Assignment::default());
        assert_eq!(control.busy(later), None);
        control.begin(ActivityKind::Computes(3), 7, begin);
        assert_eq!(control.busy(begin), None);
        let busy = control.busy(later).unwrap();
        assert_eq!(
            (busy.doing.as_str(), busy.step, busy.for_ms, busy.waits),
            ("has been computing shard 3", 7, 20_000, false)
        );
        control.begin(ActivityKind::Sums, 7, begin);
        assert!(control.busy(later).unwrap().waits);
    }
}
