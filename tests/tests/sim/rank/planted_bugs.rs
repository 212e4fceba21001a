//! Bugs in a rank's segment handling, planted between planning the actions and executing them.

use std::collections::BTreeSet;

use muster_cluster::segments::runs;
use muster_rank_engine::segments::{Action, Notice};

use super::super::env::PlantedBug;

fn is_copy(action: &Action) -> bool {
    matches!(action, Action::Give { .. } | Action::Take { .. })
}

fn is_release(action: &Action) -> bool {
    matches!(
        action,
        Action::Notify(Notice::Left(_)) | Action::Free { .. }
    )
}

/// Swaps, adds or removes actions to simulate the planted bug. `kept` is the set of segments that
/// the rank should end up with.
pub(super) fn alter(bug: PlantedBug, kept: &BTreeSet<u32>, actions: &mut Vec<Action>) {
    match bug {
        PlantedBug::GiveUpWhenMoved => {
            let Some(last) = actions.iter().rposition(is_copy) else {
                return;
            };
            let after = last + 1 + usize::from(matches!(actions[last], Action::Take { .. }));
            let left = Notice::Left(runs(kept.iter().copied()));
            let all_but = kept.clone();
            let early = [Action::Notify(left), Action::Free { all_but }];
            actions.splice(after..after, early);
        }
        PlantedBug::FreeWithoutNotice => {
            actions.retain(|action| !matches!(action, Action::Notify(Notice::Left(_))));
        }
        PlantedBug::KeepAll => actions.retain(|action| !is_release(action)),
        PlantedBug::NotifyBeforeTaking | PlantedBug::NotifyBeforeGathering => {
            for at in 1..actions.len() {
                let should_swap = match (&actions[at - 1], &actions[at]) {
                    (Action::Take { .. }, Action::Notify(Notice::Kept(_))) => {
                        bug == PlantedBug::NotifyBeforeTaking
                    }
                    (Action::Gather { .. }, Action::Notify(Notice::Gathered)) => {
                        bug == PlantedBug::NotifyBeforeGathering
                    }
                    _ => false,
                };
                if should_swap {
                    actions.swap(at - 1, at);
                }
            }
        }
        _ => {}
    }
}
