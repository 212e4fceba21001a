//! Limits the rate at which the leader sends large messages to jobs with many ranks. The
//! `reconciler` module decides which messages to send.

/// Per-tick limits on the count and total size of large messages. Rank assignments and peer address
/// lists count as large, because they grow with the world size. With these limits, 10,000 ranks
/// receive their assignments within a quarter of a second. Sending them neither delays Raft
/// heartbeats nor fills memory with queued messages.
const MAX_LARGE_PER_TICK: usize = 1_000;
const MAX_LARGE_BYTES_PER_TICK: usize = 16 << 20;

/// The number and total size of large messages that may still be sent in the current tick.
#[derive(Debug)]
pub(super) struct SendBudget {
    pub(super) num_messages: usize,
    num_bytes: usize,
    /// Whether a message was held back the last time that the leader sent messages to workers.
    pub(super) has_backlog: bool,
}

impl Default for SendBudget {
    fn default() -> Self {
        Self {
            num_messages: MAX_LARGE_PER_TICK,
            num_bytes: MAX_LARGE_BYTES_PER_TICK,
            has_backlog: false,
        }
    }
}

impl SendBudget {
    /// Resets the budget for the next tick. The backlog flag is kept.
    pub(super) fn refill(&mut self) {
        *self = Self {
            has_backlog: self.has_backlog,
            ..Self::default()
        };
    }

    /// Charges a message of `num_bytes` to the budget, or returns `false` if the budget is
    /// exhausted. The last message of a tick may exceed the remaining bytes.
    pub(super) fn try_spend(&mut self, num_bytes: usize) -> bool {
        if self.num_messages == 0 || self.num_bytes == 0 {
            self.has_backlog = true;
            return false;
        }
        self.num_messages -= 1;
        self.charge(num_bytes);
        true
    }

    /// Charges a part of a message that was built only once the budget had allowed it.
    pub(super) fn charge(&mut self, num_bytes: usize) {
        self.num_bytes = self.num_bytes.saturating_sub(num_bytes);
    }
}
