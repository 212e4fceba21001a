//! Deliberate bugs in how a rank moves segments (slices of the optimizer state). Each bug alters
//! the planned actions before they are executed, and the simulator must detect it.

use std::collections::BTreeSet;

use muster_cluster::segments::to_ranges;
use muster_rank_engine::segments::{Action, SegmentChange};

use super::super::env::PlantedBug;

fn is_copy(action: &Action) -> bool {
    matches!(action, Action::Send { .. } | Action::Receive { .. })
}

fn is_release(action: &Action) -> bool {
    matches!(
        action,
        Action::Notify(SegmentChange::Retained(_)) | Action::Free { .. }
    )
}

/// Swaps, adds or removes actions to simulate the planted bug. `assigned` is the set of segments
/// that the rank should end up with.
pub(super) fn apply_bug(bug: PlantedBug, assigned: &BTreeSet<u32>, actions: &mut Vec<Action>) {
    match bug {
        PlantedBug::ReleaseSegmentsEarly => {
            let Some(last) = actions.iter().rposition(is_copy) else {
                return;
            };
            let position = last + 1 + usize::from(matches!(actions[last], Action::Receive { .. }));
            let notice = SegmentChange::Retained(to_ranges(assigned.iter().copied()));
            let except = assigned.clone();
            let early_release = [Action::Notify(notice), Action::Free { except }];
            actions.splice(position..position, early_release);
        }
        PlantedBug::FreeWithoutNotice => {
            actions.retain(|action| !matches!(action, Action::Notify(SegmentChange::Retained(_))));
        }
        PlantedBug::NeverReleaseSegments => actions.retain(|action| !is_release(action)),
        PlantedBug::NotifyBeforeReceiving | PlantedBug::NotifyBeforeGathering => {
            for index in 1..actions.len() {
                let should_swap = match (&actions[index - 1], &actions[index]) {
                    (Action::Receive { .. }, Action::Notify(SegmentChange::Holding(_))) => {
                        bug == PlantedBug::NotifyBeforeReceiving
                    }
                    (Action::Gather { .. }, Action::Notify(SegmentChange::Gathered)) => {
                        bug == PlantedBug::NotifyBeforeGathering
                    }
                    _ => false,
                };
                if should_swap {
                    actions.swap(index - 1, index);
                }
            }
        }
        _ => {}
    }
}
