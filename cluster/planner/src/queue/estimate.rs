//! Predicts when waiting jobs will start. The prediction assumes that they start in queue order at
//! their minimum size, that each runs until its time limit, and that no other job arrives.

use std::collections::BTreeMap;

use super::allocation::Allocation;
use super::inventory::DeviceSet;
use super::service::{Obstacle, Queue};

/// The number of different device sets for which one pass makes predictions.
const MAX_TIMELINES: usize = 32;

/// The number of devices that become free at each time.
type Timeline = BTreeMap<u64, u32>;

/// Returns the expected start of each job in the queue, if it can be predicted.
pub(super) fn start_times(allocation: &Allocation<'_>, queue: &Queue) -> Vec<Option<u64>> {
    let mut timelines: BTreeMap<usize, Timeline> = BTreeMap::new();
    let estimates = queue.iter().map(|(id, obstacle)| {
        let job = &allocation.jobs[*id];
        if job.num_held > 0 {
            return Some(allocation.now_ms);
        }
        let waits_for_cap = match obstacle {
            Some(Obstacle::Ahead(other)) => {
                let account = &allocation.accounts[job.account];
                allocation.jobs[*other].account == job.account
                    && account.num_held + allocation.jobs[*other].min > account.cap
            }
            other => *other == Some(Obstacle::Cap),
        };
        let sets = job.sets.iter().take_while(|set| set.machine.is_none());
        let set = sets.max_by_key(|set| set.capacity)?;
        if waits_for_cap || (timelines.len() == MAX_TIMELINES && !timelines.contains_key(&set.id)) {
            return None;
        }
        let timeline = timelines.entry(set.id);
        let timeline = timeline.or_insert_with(|| {
            // The timeline counts devices, so it predicts nothing if more than their number matters.
            let depends_on_workers = job.footprint.num_devices > 1
                || allocation.num_available_to(*id, &set.groups)
                    < allocation.num_available(&set.groups);
            if depends_on_workers {
                Timeline::new()
            } else {
                initial_timeline(allocation, set)
            }
        });
        let start_ms = take(timeline, job.min)?;
        if let Some(deadline_ms) = job.deadline_ms {
            let end_ms = start_ms.saturating_add(deadline_ms - allocation.now_ms);
            *timeline.entry(end_ms).or_default() += job.min;
        }
        Some(start_ms)
    });
    estimates.collect()
}

fn initial_timeline(allocation: &Allocation<'_>, set: &DeviceSet<'_>) -> Timeline {
    let mut timeline = Timeline::from([(allocation.now_ms, allocation.num_available(&set.groups))]);
    for job in &allocation.jobs {
        let seats = job.seats.iter().filter(|seat| seat.is_held_in(&set.groups));
        if let (Some(end_ms), num_held @ 1..) = (job.expected_end_ms, seats.count()) {
            let count = timeline.entry(end_ms).or_default();
            *count = count.saturating_add(num_held as u32);
        }
    }
    timeline
}

/// Removes the earliest devices from a timeline, and returns the time at which all are free.
fn take(timeline: &mut Timeline, mut num_devices: u32) -> Option<u64> {
    loop {
        let (time_ms, num_free) = timeline.pop_first()?;
        if let Some(num_left) = num_free.checked_sub(num_devices) {
            timeline.insert(time_ms, num_left);
            return Some(time_ms);
        }
        num_devices -= num_free;
    }
}
