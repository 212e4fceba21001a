//! Tells the user once that steps take twice as long, because a job with one shard per rank, or per
//! replica group, has lacked one for some time.

use std::time::Duration;

use muster_cluster::text::format_count;

/// A replacement usually joins within this time.
const PATIENCE: Duration = Duration::from_mins(1);

/// The ranks or replica groups among which a job divides its shards.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Replicas {
    /// The word for one of them.
    pub(crate) noun: &'static str,
    /// The name under which the user sets the number of shards.
    pub(crate) shards_setting: &'static str,
    pub(crate) current: u32,
    pub(crate) max: u32,
    pub(crate) num_shards: u32,
}

#[derive(Debug, Default)]
pub(crate) struct MissingReplicas {
    since: Option<Duration>,
    has_warned: bool,
}

impl MissingReplicas {
    /// Records a step. Returns the warning, when it is due.
    pub(crate) fn on_step(&mut self, replicas: Replicas, now: Duration) -> Option<String> {
        let Replicas {
            noun,
            shards_setting,
            current,
            max,
            num_shards,
        } = replicas;
        // With half of the replicas or fewer, the others do not mostly wait.
        let is_doubled = current < num_shards && num_shards <= max;
        let is_wasteful = 2 * current > num_shards || current + 1 == num_shards;
        if !(is_doubled && is_wasteful) || self.has_warned {
            self.since = None;
            return None;
        }
        self.has_warned = now >= *self.since.get_or_insert(now) + PATIENCE;
        self.has_warned.then(|| {
            format!(
                "steps take about twice as long, because the job has {} for its {num_shards} \
                 shards, so a {noun} computes two; add a machine, keep a spare ready \
                 (workers.spares, in a job file), or give a new job several shards per {noun} \
                 ({shards_setting})",
                format_count(current.into(), noun)
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of the warnings, given the number of ranks at each time in seconds.
    fn warnings(max: u32, num_shards: u32, steps: &[(u64, u32)]) -> Vec<u64> {
        let mut missing = MissingReplicas::default();
        let warn = |&(seconds, current): &(u64, u32)| {
            let replicas = Replicas {
                noun: "rank",
                shards_setting: "--shards",
                current,
                max,
                num_shards,
            };
            let warning = missing.on_step(replicas, Duration::from_secs(seconds));
            warning.map(|_| seconds)
        };
        steps.iter().filter_map(warn).collect()
    }

    #[test]
    fn lasting_absence_is_reported_once() {
        let steps = [(0, 7), (50, 8), (60, 7), (119, 7), (120, 7), (900, 7)];
        assert_eq!(warnings(8, 8, &steps), [120]);
        assert_eq!(warnings(2, 2, &[(0, 1), (60, 1)]), [60]);
    }

    #[test]
    fn evenly_loaded_ranks_and_further_shards_are_not_reported() {
        assert_eq!(warnings(8, 8, &[(0, 4), (600, 4)]), [0; 0]);
        assert_eq!(warnings(7, 8, &[(0, 7), (600, 7)]), [0; 0]);
        assert_eq!(warnings(8, 32, &[(0, 7), (600, 7)]), [0; 0]);
    }
}
