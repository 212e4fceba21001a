//! What a rank does at present, and since when: told where it takes long, so that a job that stands still says
//! which rank it waits for. One that waits for the others in a sum or in a rendezvous looks the same on all of
//! them but one: the reports of all ranks tell who does what.

use std::time::Duration;

use muster_proto::v1;

/// So long a rank does one thing before it tells.
const LONG: Duration = Duration::from_secs(10);

/// One thing that a rank does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Doing {
    /// It waits for a world, or for its end.
    #[default]
    Nothing,
    /// It connects to the other ranks, and gives or takes what one of them lacks.
    Meets,
    /// It computes the contribution of a shard.
    Computes(u32),
    /// It adds up, with the others, what all have.
    Sums,
    /// It takes parameters or activations from others, or gives them.
    Passes,
    /// It changes the parameters.
    Updates,
    /// It evaluates held-out samples.
    Evaluates,
    /// It waits until the files of the checkpoint before are written.
    Saves,
}

impl Doing {
    fn words(self) -> String {
        match self {
            Self::Nothing => String::new(),
            Self::Meets => "connects to the others".to_owned(),
            Self::Computes(shard) => format!("computes shard {shard}"),
            Self::Sums => "waits in a sum".to_owned(),
            Self::Passes => "waits for parameters or activations".to_owned(),
            Self::Updates => "updates the parameters".to_owned(),
            Self::Evaluates => "evaluates".to_owned(),
            Self::Saves => "waits for the disk of its checkpoints".to_owned(),
        }
    }
}

/// What a rank does at present, at which step, and since when.
#[derive(Debug, Default)]
pub(super) struct Present {
    pub(super) doing: Doing,
    pub(super) step: u64,
    pub(super) since: Duration,
}

impl Present {
    /// Returns a report if the activity has lasted at least [`LONG`].
    pub(super) fn busy(&self, now: Duration) -> Option<v1::Busy> {
        let Present { doing, step, since } = *self;
        let so_long = now.saturating_sub(since);
        (doing != Doing::Nothing && so_long >= LONG).then(|| v1::Busy {
            doing: doing.words(),
            step,
            for_ms: u64::try_from(so_long.as_millis()).unwrap_or(u64::MAX),
            waits: matches!(doing, Doing::Meets | Doing::Sums | Doing::Passes),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Control;

    #[test]
    fn only_what_takes_long_is_told() {
        let (begin, later) = (Duration::from_secs(100), Duration::from_secs(120));
        let mut control = Control::<()>::new(v1::Assignment::default());
        assert_eq!(control.busy(later), None);
        control.begin(Doing::Computes(3), 7, begin);
        assert_eq!(control.busy(begin), None);
        let busy = control.busy(later).unwrap();
        assert_eq!(
            (busy.doing.as_str(), busy.step, busy.for_ms, busy.waits),
            ("computes shard 3", 7, 20_000, false)
        );
        control.begin(Doing::Sums, 7, begin);
        assert!(control.busy(later).unwrap().waits);
    }
}
