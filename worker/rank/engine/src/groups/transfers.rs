//! Chooses the sender of each copy that a rank lacks.

use std::collections::BTreeSet;

use super::action::Transfer;
use super::status::CopySet;
use super::survey::Survey;

/// The copy of one position that a rank must have.
#[derive(Clone, Copy, Debug)]
pub(super) struct Need {
    pub(super) rank: usize,
    pub(super) set: CopySet,
    pub(super) position: u32,
}

/// Returns the next transfers towards meeting `needs`. There are none once all have been met, apart
/// from those for a copy that no rank has.
///
/// A rank sends a copy to only one other machine at a time. The receivers pass it on in later
/// rounds, so the time for many groups to get the state grows with the logarithm of their number.
pub(super) fn plan(survey: &Survey<'_>, needs: &[Need]) -> Vec<Transfer> {
    let grid = survey.grid;
    let mut transfers = Vec::new();
    let mut sending = BTreeSet::new();
    let is_local = |from: usize, to: usize| survey.statuses[from].is_local_to(&survey.statuses[to]);
    for need in needs {
        let holders = survey.holders(need.set, need.position);
        let Some(&(first, _)) = holders.first() else {
            continue;
        };
        if survey.has_copy(need.rank, need.set, need.position) {
            continue;
        }
        // A shadow copy may be anywhere after the ranks have been renumbered.
        let to = if holders.iter().any(|(from, _)| grid.links(*from, need.rank)) {
            need.rank
        } else {
            grid.corner(first, need.rank)
        };
        let mut linked = holders.iter().filter(|(from, _)| grid.links(*from, to));
        let local = linked.clone().find(|(from, _)| is_local(*from, to));
        let mut claim = |from: usize| sending.insert((from, need.set, need.position));
        let sender = local.or_else(|| linked.find(|(from, _)| claim(*from)));
        transfers.extend(sender.map(|&(from, copy)| Transfer {
            from,
            to,
            copy: copy.clone(),
            is_local: local.is_some(),
        }));
    }
    transfers
}

#[cfg(test)]
mod tests;
