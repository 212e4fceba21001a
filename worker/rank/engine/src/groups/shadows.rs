//! Places the shadow copies of a lone group. A member's rank keeps one, and another member's rank
//! keeps the second. Two ranks on one machine share the memory.

use std::collections::BTreeMap;

use muster_cluster::job::GroupSpec;

use super::action::{Failure, Transfer};
use super::status::{CopyKind, CopySet, Status};
use super::survey::{Group, Phase, Survey};
use super::transfers::{self, Need};

/// Returns the position that keeps the second copy of each position. It is on another machine if
/// possible, or else under another worker.
fn neighbors(members: &[Status]) -> Vec<usize> {
    let mut loads = vec![0; members.len()];
    let choose = |(position, member): (usize, &Status)| {
        let others = (1..members.len()).map(|offset| (position + offset) % members.len());
        let cost = |other: &usize| {
            let contact = &members[*other].contact;
            let shares_kernel = contact.boot_id == member.contact.boot_id;
            let shares_host = contact.host == member.contact.host;
            let shares_worker = shares_host && contact.worker == member.contact.worker;
            (shares_kernel, shares_host, shares_worker, loads[*other])
        };
        // Every rank does this in each round, so a large group must not compare all pairs.
        let ideal = (others.clone()).find(|other| cost(other) == (false, false, false, 0));
        let best = ideal.or_else(|| others.min_by_key(cost));
        let best = best.unwrap_or(position);
        loads[best] += 1;
        best
    };
    members.iter().enumerate().map(choose).collect()
}

/// Returns the transfers that complete the second copy of `set`.
pub(super) fn missing(survey: &Survey<'_>, group: &Group<'_>, set: CopySet) -> Vec<Transfer> {
    let neighbors = neighbors(group.members).into_iter().zip(0..);
    let need = |(neighbor, position): (usize, u32)| Need {
        rank: group.ranks.start + neighbor,
        set,
        position,
    };
    transfers::plan(survey, &neighbors.map(need).collect::<Vec<_>>())
}

/// Whether the state may be copied while the next step is computed. Until that is complete, the
/// previous copies must be able to restore it.
pub(super) fn may_overlap(survey: &Survey<'_>) -> bool {
    survey.source().is_some() && !survey.any(|status| status.changes_state_early)
}

/// Returns the transfers of a state that a lone group has written since it began to compute.
pub(super) fn ready_to_send(survey: &Survey<'_>, spec: GroupSpec) -> Vec<Transfer> {
    let [group] = survey.in_phase(Phase::Busy)[..] else {
        return Vec::new();
    };
    // All transfers start together, because no round takes place during one.
    if !spec.has_shadows || survey.has_phase(Phase::Active) || survey.is_saving() {
        return Vec::new();
    }
    let state = CopySet {
        step: survey.step,
        group_size: group.size(),
        kind: CopyKind::State,
    };
    missing(survey, group, state)
}

/// Returns an error if the shadow copies of a group that waits for its state do not fit in memory.
pub(super) fn check_memory(group: &Group<'_>) -> Option<Failure> {
    let mut needed_bytes: BTreeMap<u64, u64> = BTreeMap::new();
    let members = group.programs().zip(neighbors(group.members));
    for (position, (program, neighbor)) in members.enumerate() {
        let is_shared = group.members[position].is_local_to(&group.members[neighbor]);
        let second = (!is_shared).then_some(neighbor);
        for holder in second.into_iter().chain([position]) {
            let (pool, _) = group.members[holder].memory?;
            *needed_bytes.entry(pool).or_default() += program.shadow_bytes;
        }
    }
    group
        .ranks
        .clone()
        .zip(group.members)
        .find_map(|(rank, member)| {
            let (pool, free_bytes) = member.memory?;
            let needed_bytes = *needed_bytes.get(&pool)?;
            (needed_bytes > free_bytes).then(|| Failure {
            rank,
            message: format!(
                "copies of the state need {} MiB of host memory here, but only {} MiB are free; spread \
                 the group over more machines, or pass --no-shadows (program.shadows = false), \
                 after which a failure of the only group falls back to the last checkpoint",
                needed_bytes.div_ceil(1 << 20),
                free_bytes >> 20
            ),
            exit_code: 0,
        })
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn neighbors_at(locations: &[(&str, &str)]) -> Vec<usize> {
        let member = |(host, worker): &(&str, &str)| {
            let mut status = Status::default();
            status.contact.host = (*host).to_owned();
            status.contact.worker = (*worker).to_owned();
            status
        };
        neighbors(&locations.iter().map(member).collect::<Vec<_>>())
    }

    #[test]
    fn pods_on_one_node_do_not_hold_both_copies() {
        let pods = [("1", "a"), ("1", "b"), ("2", "c"), ("2", "d")].map(|(node, address)| {
            let mut status = Status::default();
            status.contact.boot_id = node.to_owned();
            status.contact.host = address.to_owned();
            status
        });
        assert_eq!(neighbors(&pods), [2, 3, 0, 1]);
    }

    #[test]
    fn second_copy_is_as_far_away_as_possible() {
        let first = ("a", "1");
        let other_worker = ("a", "2");
        let other_host = ("b", "1");
        assert_eq!(neighbors_at(&[first]), [0]);
        assert_eq!(neighbors_at(&[first; 3]), [1, 2, 0]);
        assert_eq!(
            neighbors_at(&[first, first, other_worker, other_worker]),
            [2, 3, 0, 1]
        );
        assert_eq!(
            neighbors_at(&[first, first, other_worker, other_host]),
            [3, 3, 3, 0]
        );
    }
}
