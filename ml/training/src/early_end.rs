//! The ways in which a user's program can end training before its last step.

/// The reason why a program ended training. If ranks report different reasons, the variant with the
/// highest value applies to all of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EarlyEnd {
    /// The program requested a stop. The final evaluation still runs.
    Requested = 1,
    /// The program left its training loop, and has exited.
    LoopExited = 2,
}

/// One rank's vote on stopping at a step boundary. The ranks compare their votes before the job
/// stops.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StopVote {
    /// Whether this rank's program has requested a stop, including one that is still pending.
    pub is_stopping: bool,
    /// Whether the program has run an evaluation since its last update. An evaluation may change
    /// the program's state.
    pub is_evaluated: bool,
    /// A checksum of the program's state, excluding weights and optimizer tensors.
    pub checksum: u32,
}

impl EarlyEnd {
    /// Returns the number that represents `end` in messages and in checkpoints.
    #[must_use]
    pub fn encode(end: Option<Self>) -> u8 {
        end.map_or(0, |end| end as u8)
    }

    /// Parses a number returned by [`Self::encode`].
    #[must_use]
    pub fn decode(code: u8) -> Option<Self> {
        [Self::Requested, Self::LoopExited]
            .into_iter()
            .find(|end| *end as u8 == code)
    }
}
