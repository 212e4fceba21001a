//! The seeded, reproducible random number generator of `muster chaos`.

use std::time::Duration;

use muster_cluster::splitmix::SplitMix64;

use super::victims::{ProcessKind, Victim};

/// A generator of random delays and victims.
#[derive(Debug)]
pub(super) struct Rng(SplitMix64);

impl Rng {
    pub(super) fn new(seed: u64) -> Self {
        Self(SplitMix64::new(seed))
    }

    /// Returns a uniform sample from `[0, 1)`.
    #[expect(clippy::cast_precision_loss, reason = "53 bits fit")]
    fn next_f64(&mut self) -> f64 {
        (self.0.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
    }

    /// Samples a delay from an exponential distribution with this mean.
    pub(super) fn exponential_delay(&mut self, mean: Duration) -> Duration {
        // The sample is below 1, so the logarithm is finite. The delay is at most 37 times the
        // mean.
        mean.mul_f64(-(1.0 - self.next_f64()).ln())
    }

    /// Samples a duration uniformly between zero and `max`.
    pub(super) fn uniform_duration(&mut self, max: Duration) -> Duration {
        max.mul_f64(self.next_f64())
    }

    fn random_index(&mut self, len: usize) -> usize {
        usize::try_from(self.0.below(len.max(1) as u64)).unwrap_or_default()
    }

    /// Picks a process kind uniformly, then a process of that kind. Otherwise the single
    /// coordinator would rarely be picked among a job's many ranks.
    pub(super) fn choose_victim(&mut self, mut victims: Vec<Victim>) -> Option<Victim> {
        let mut kinds: Vec<ProcessKind> = victims.iter().map(|victim| victim.kind).collect();
        kinds.sort_unstable();
        kinds.dedup();
        let kind = *kinds.get(self.random_index(kinds.len()))?;
        victims.retain(|victim| victim.kind == kind);
        self.choose(victims)
    }

    /// Picks one element uniformly.
    pub(super) fn choose<T>(&mut self, mut items: Vec<T>) -> Option<T> {
        let index = self.random_index(items.len());
        (index < items.len()).then(|| items.swap_remove(index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_depends_only_on_the_seed() {
        let sample = |seed| {
            let mut rng = Rng::new(seed);
            [(); 4].map(|()| rng.exponential_delay(Duration::from_secs(2)))
        };
        assert_eq!(sample(7), sample(7));
        assert_ne!(sample(7), sample(8));
    }

    #[test]
    fn delays_have_the_requested_mean() {
        const NUM_SAMPLES: u32 = 20_000;
        let mut rng = Rng::new(1);
        let mean = Duration::from_secs(2);
        let delays: Vec<Duration> = (0..NUM_SAMPLES)
            .map(|_| rng.exponential_delay(mean))
            .collect();
        let average = delays.iter().sum::<Duration>().as_secs_f64() / f64::from(NUM_SAMPLES);
        // The standard error is 2 s / sqrt(20000) = 0.014 s. Allow five times that.
        assert!((average - 2.0).abs() < 0.071, "{average}");
        // In an exponential distribution, a fraction 1/e of the samples exceeds the mean.
        let num_above = delays.iter().filter(|delay| **delay > mean).count();
        assert!((7_000..7_716).contains(&num_above), "{num_above}");
    }
}
