//! The ways in which a user's program can end training before its last step.

/// The way in which a program ended training. If ranks differ, the greatest variant applies to all
/// of them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum EarlyEnd {
    /// The program requested a stop, and still runs the final evaluation.
    Requested = 1,
    /// The program left its training loop, and has exited.
    Left = 2,
}

/// One rank's view of a stop at a step boundary. Ranks compare theirs before the stop takes effect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StopVote {
    /// Whether this rank's own program requests a stop, now or for later.
    pub is_stopping: bool,
    /// Whether the program has evaluated since its update, which may have changed its state.
    pub is_evaluated: bool,
    /// A checksum of the state, without weights and optimizer tensors.
    pub checksum: u32,
}

impl EarlyEnd {
    /// Returns the number that represents `end` in messages and in checkpoints.
    #[must_use]
    pub fn encode(end: Option<Self>) -> u8 {
        end.map_or(0, |end| end as u8)
    }

    /// Reverses [`Self::encode`].
    #[must_use]
    pub fn decode(code: u8) -> Option<Self> {
        [Self::Requested, Self::Left]
            .into_iter()
            .find(|end| *end as u8 == code)
    }
}
