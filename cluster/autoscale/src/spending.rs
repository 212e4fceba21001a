//! The machine time that a pool has used today.

const DAY_MS: u64 = 86_400_000;

/// A pool's machine time from midnight UTC until `counted_until_ms`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Spending {
    pub machine_ms: u64,
    /// Milliseconds since the Unix epoch.
    pub counted_until_ms: u64,
}

impl Spending {
    /// Adds the uncounted time of the listed machines. Their ages cover the time during which no
    /// autoscaler ran.
    pub(crate) fn count(&mut self, ages_ms: impl Iterator<Item = u64>, now_ms: u64) {
        let midnight_ms = now_ms - now_ms % DAY_MS;
        if self.counted_until_ms < midnight_ms {
            self.machine_ms = 0;
        }
        let period_ms = now_ms.saturating_sub(self.counted_until_ms.max(midnight_ms));
        let used_ms = ages_ms.map(|age_ms| age_ms.min(period_ms)).sum();
        self.machine_ms = self.machine_ms.saturating_add(used_ms);
        self.counted_until_ms = now_ms;
    }
}
