//! Arranges processes into the replica groups of the next world.
//!
//! Intact groups come first and unchanged, so that their programs keep running. In the other groups,
//! a survivor keeps its position if possible, because it has that position's shadow copy.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use muster_cluster::ids::ProcessId;
use muster_cluster::state::DeviceLocation;

/// A process that can be a rank of the next world.
#[derive(Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub(crate) process: ProcessId,
    pub(crate) location: &'a DeviceLocation,
    /// The address of its machine.
    pub(crate) host: Option<&'a str>,
    /// Its rank in the closed world; `None` for a standby.
    pub(crate) rank: Option<usize>,
    /// Whether it holds state that the next world depends on.
    pub(crate) is_needed: bool,
    /// Whether its program has the state.
    pub(crate) is_active: bool,
    /// Whether the job should do without it.
    pub(crate) is_leaving: bool,
}

/// The groups to form.
#[derive(Clone, Copy)]
pub(crate) struct Shape {
    /// The size of the closed world's groups.
    pub(crate) old_size: usize,
    pub(crate) size: usize,
    pub(crate) num_groups: usize,
}

/// Returns the members of all groups in rank order, and the remaining candidates. `candidates` must
/// list the survivors in rank order, and be enough to fill the groups.
pub(crate) fn arrange<'a>(
    candidates: &[Candidate<'a>],
    shape: Shape,
) -> (Vec<Candidate<'a>>, Vec<Candidate<'a>>) {
    let old_group = |candidate: &Candidate<'_>| candidate.rank.map(|rank| rank / shape.old_size);
    let is_intact = |group: &&[Candidate<'_>]| {
        group[0].rank.is_some() && group.len() == shape.size && shape.size == shape.old_size
    };
    let groups = candidates.chunk_by(|a, b| old_group(a) == old_group(b));
    let (mut intact, mut others) = groups.partition::<Vec<&[Candidate<'a>]>, _>(is_intact);
    intact.sort_by_key(|group| {
        let all = |property: fn(&Candidate<'_>) -> bool| group.iter().all(property);
        Reverse((
            all(|it| it.is_needed && it.is_active),
            all(|it| !it.is_leaving),
            all(|it| it.is_active),
        ))
    });
    others.extend(intact.split_off(intact.len().min(shape.num_groups)));
    intact.sort_by_key(|group| group[0].rank);
    others.sort_by_key(|group| (group[0].rank.is_none(), Reverse(group.len())));
    let mut others = others.concat();
    others.sort_by_key(|candidate| candidate.is_leaving);
    let remaining = others.split_off((shape.num_groups - intact.len()) * shape.size);
    let mut members = intact.concat();
    members.extend(fill_groups(others, shape));
    (members, remaining)
}

/// Orders the members of the groups that start anew.
fn fill_groups(members: Vec<Candidate<'_>>, shape: Shape) -> Vec<Candidate<'_>> {
    let mut slots = vec![None; members.len()];
    let mut new_groups = BTreeMap::new();
    let mut unplaced = Vec::new();
    let old_position = |member: &Candidate<'_>| member.rank.map(|rank| rank % shape.old_size);
    for member in members {
        let index = member
            .rank
            .filter(|rank| rank % shape.old_size < shape.size)
            .map(|rank| {
                let next = new_groups.len();
                let group = *new_groups.entry(rank / shape.old_size).or_insert(next);
                group * shape.size + rank % shape.old_size
            });
        match index.and_then(|index| slots.get_mut(index)) {
            Some(slot) => *slot = Some(member),
            None => unplaced.push(member),
        }
    }
    for group in slots.chunks_mut(shape.size) {
        for position in 0..group.len() {
            if group[position].is_some() {
                continue;
            }
            let neighbor = group.iter().flatten().next();
            let best = unplaced.iter().enumerate().min_by_key(|(_, member)| {
                Reverse((
                    neighbor.is_some_and(|other| other.host == member.host),
                    old_position(member) == Some(position),
                    neighbor.is_some_and(|other| other.location.worker == member.location.worker),
                ))
            });
            let index = best.map(|(index, _)| index);
            group[position] = index.map(|index| unplaced.remove(index));
        }
    }
    slots.into_iter().flatten().collect()
}
