//! The statuses of one round, arranged by group and by copy.

use std::collections::BTreeMap;
use std::ops::Range;

use muster_cluster::job::GroupSpec;
use muster_trainer::group::{ExitKind, ProgramStatus};

use super::action::{Failure, Source};
use super::grid::Grid;
use super::status::{
    CopyInfo, CopyKind, CopySet, LaunchId, Membership, ProgramState, Status, Summary,
};

/// The exit code after SIGABRT. Backends abort when they lose a peer, so it may be a consequence.
const ABORTED: u8 = 134;

/// The state of a world.
pub(super) struct Survey<'a> {
    pub(super) statuses: &'a [Status],
    pub(super) groups: Vec<Group<'a>>,
    pub(super) grid: Grid,
    /// The number of committed steps.
    pub(super) step: u64,
    /// The ranks that have each position of each set.
    copies: BTreeMap<(CopySet, u32), Vec<(usize, &'a CopyInfo)>>,
}

/// Consecutive ranks that form a replica group.
pub(super) struct Group<'a> {
    pub(super) index: usize,
    pub(super) ranks: Range<usize>,
    pub(super) members: &'a [Status],
    /// The launch of the first member.
    pub(super) launch: LaunchId,
    pub(super) phase: Phase,
}

/// The state of a group's programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Absent,
    Starting,
    /// The programs are waiting for a state.
    Empty,
    /// The programs have the state, and are waiting for a command.
    Active,
    Busy,
    Finishing,
    Finished,
    /// A program is missing, so that the others must be killed.
    Broken,
}

impl<'a> Survey<'a> {
    pub(super) fn new(statuses: &'a [Status], spec: GroupSpec) -> Self {
        let group_size = spec.size_in(statuses.len() as u32);
        let groups = statuses.chunks_exact(group_size as usize).enumerate();
        let mut copies: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (rank, status) in statuses.iter().enumerate() {
            for copy in &status.copies {
                let holders = copies.entry((copy.set, copy.position)).or_default();
                holders.push((rank, copy));
            }
        }
        let steps = statuses.iter().map(|status| status.step);
        Self {
            statuses,
            groups: groups
                .map(|(index, members)| Group::new(index, members))
                .collect(),
            grid: Grid::new(spec, statuses.len()),
            step: steps.max().unwrap_or_default(),
            copies,
        }
    }

    pub(super) fn any(&self, holds: impl Fn(&Status) -> bool) -> bool {
        self.statuses.iter().any(holds)
    }

    /// Whether the job is being stopped, or a rank is leaving it.
    pub(super) fn is_stopping(&self) -> bool {
        self.any(|status| status.is_stopped || status.is_leaving)
    }

    /// Whether any program is writing a copy.
    pub(super) fn is_saving(&self) -> bool {
        self.any(|status| status.saving.is_some())
    }

    /// Returns the groups in a phase, oldest first.
    pub(super) fn in_phase(&self, phase: Phase) -> Vec<&Group<'a>> {
        let mut groups: Vec<_> = self
            .groups
            .iter()
            .filter(|group| group.phase == phase)
            .collect();
        groups.sort_by_key(|group| group.launch);
        groups
    }

    pub(super) fn has_phase(&self, phase: Phase) -> bool {
        self.groups.iter().any(|group| group.phase == phase)
    }

    /// Returns a rank's group, unless the rank is left over.
    pub(super) fn group_of(&self, rank: usize) -> Option<&Group<'a>> {
        self.groups.get(rank / self.groups.first()?.members.len())
    }

    /// Returns the ranks that have one position of a set.
    pub(super) fn holders(&self, set: CopySet, position: u32) -> &[(usize, &'a CopyInfo)] {
        self.copies.get(&(set, position)).map_or(&[], Vec::as_slice)
    }

    pub(super) fn has_copy(&self, rank: usize, set: CopySet, position: u32) -> bool {
        let mut holders = self.holders(set, position).iter();
        holders.any(|(holder, _)| *holder == rank)
    }

    /// Whether each member of a group has written its own copy in `set`, or is writing it.
    pub(super) fn has_begun_saving(&self, group: &Group<'_>, set: CopySet) -> bool {
        group.ranks.clone().zip(0..).all(|(rank, position)| {
            self.has_copy(rank, set, position) || self.statuses[rank].saving == Some(set)
        })
    }

    /// Returns the most recent copies that restore all committed steps.
    pub(super) fn source(&self) -> Option<Source> {
        let is_complete = |set: CopySet| {
            (0..set.group_size).all(|position| self.copies.contains_key(&(set, position)))
        };
        self.copies
            .keys()
            .filter(|(set, position)| set.kind == CopyKind::State && *position == 0)
            .filter(|(state, _)| is_complete(*state))
            .map(|&(state, _)| Source {
                state,
                has_mean: is_complete(state.mean()),
            })
            .filter(|source| source.state.step + u64::from(source.has_mean) >= self.step)
            .max_by_key(|source| (source.state.step, source.has_mean))
    }

    /// Whether the copies or the remaining groups have the state if some groups are killed.
    pub(super) fn has_state_without(&self, is_killed: impl Fn(&Group<'_>) -> bool) -> bool {
        let has_state = |group: &Group<'_>| {
            matches!(group.phase, Phase::Active | Phase::Busy)
                && group.members.iter().all(|member| member.has_state)
        };
        let mut remaining = self.groups.iter().filter(|group| !is_killed(group));
        self.source().is_some() || remaining.any(has_state)
    }

    /// Whether a committed checkpoint has `step` steps.
    pub(super) fn is_saved(&self, step: u64) -> bool {
        self.any(|status| status.checkpoints.committed >= step)
    }
}

impl<'a> Group<'a> {
    fn new(index: usize, members: &'a [Status]) -> Self {
        let launch = members[0].membership.map(|membership| membership.launch);
        let mut group = Self {
            index,
            ranks: index * members.len()..(index + 1) * members.len(),
            members,
            launch: launch.unwrap_or_default(),
            phase: Phase::Absent,
        };
        group.phase = group.find_phase();
        group
    }

    fn find_phase(&self) -> Phase {
        let states = || self.members.iter().map(|member| &member.program);
        let has_died =
            |state: &_| matches!(state, &ProgramState::Exited(_) | &ProgramState::Stopping);
        let step = self.programs().next().and_then(|program| program.step);
        if states().all(|state| *state == ProgramState::Absent) {
            Phase::Absent
        } else if !self.is_intact() || states().any(has_died) {
            Phase::Broken
        } else if states().any(|state| matches!(state, ProgramState::Finishing { .. })) {
            Phase::Finishing
        } else if states().any(|state| matches!(state, ProgramState::Finished { .. })) {
            Phase::Finished
        } else if states().any(|state| *state == ProgramState::Starting) {
            Phase::Starting
        } else if states().any(|state| *state == ProgramState::Busy) {
            Phase::Busy
        } else if step.is_some() && self.programs().all(|program| program.step == step) {
            Phase::Active
        } else {
            Phase::Empty
        }
    }

    /// Whether these ranks have started their programs together, at their current positions.
    fn is_intact(&self) -> bool {
        self.members.iter().zip(0..).all(|(member, position)| {
            let expected = Membership {
                launch: self.launch,
                position,
                group_size: self.size(),
            };
            member.membership == Some(expected)
        })
    }

    pub(super) fn size(&self) -> u32 {
        self.members.len() as u32
    }

    /// Iterates over the programs that are waiting for a command.
    pub(super) fn programs(&self) -> impl Iterator<Item = &'a ProgramStatus> + use<'a> {
        self.members
            .iter()
            .filter_map(|member| match &member.program {
                ProgramState::Idle(status) => Some(&**status),
                _ => None,
            })
    }

    /// Returns the program at position 0 of an active or empty group.
    pub(super) fn first(&self) -> &'a ProgramStatus {
        self.programs()
            .next()
            .expect("the programs of such a group are idle")
    }

    /// Returns the order of summation of an active or empty group.
    pub(super) fn order(&self) -> u64 {
        self.first().order
    }

    /// Whether all members of an active group have the partial sums of the same shards.
    pub(super) fn has_valid_sums(&self) -> bool {
        let shards = &self.first().shards;
        self.programs()
            .all(|program| !program.has_overwritten_sums && program.shards == *shards)
    }

    /// Returns the set that holds an active group's state.
    pub(super) fn state(&self) -> CopySet {
        CopySet {
            step: self.first().step.unwrap_or_default(),
            group_size: self.size(),
            kind: CopyKind::State,
        }
    }

    /// Describes an active group's state.
    pub(super) fn summary(&self) -> Summary {
        let hashes = self.programs().try_fold([0u64; 2], |sums, program| {
            let terms = program.hashes?;
            Some([
                sums[0].wrapping_add(terms[0]),
                sums[1].wrapping_add(terms[1]),
            ])
        });
        Summary {
            step: self.state().step,
            trace: self.first().trace.clone(),
            hashes,
            end: self.first().end.clone(),
        }
    }

    /// Returns the shards that an active group has computed in an audited step, with their checksums.
    pub(super) fn checksums(&self) -> Vec<(u32, u64)> {
        let mut totals = self.first().checksums.clone();
        for program in self.programs().skip(1) {
            for ((_, total), (_, term)) in totals.iter_mut().zip(&program.checksums) {
                *total = total.wrapping_add(*term);
            }
        }
        totals
    }

    /// Whether this is the group whose code after the loop writes the job's results.
    pub(super) fn writes_results(&self) -> bool {
        let in_first_group = match self.members[0].program {
            ProgramState::Finishing { in_first_group }
            | ProgramState::Finished { in_first_group } => in_first_group,
            _ => false,
        };
        in_first_group && self.phase != Phase::Broken
    }

    /// Returns a program's error, unless the loss of another member may have caused it.
    pub(super) fn failure(&self) -> Option<Failure> {
        let ranks = self.ranks.clone().zip(self.members);
        let mut exits = ranks.filter_map(|(rank, member)| match &member.program {
            ProgramState::Exited(exit) => Some((rank, exit)),
            _ => None,
        });
        let was_killed = (exits.clone()).any(|(_, exit)| {
            exit.kind == ExitKind::DeviceError
                || (exit.kind == ExitKind::Killed && exit.code != ABORTED)
        });
        let is_stopping = |member: &Status| member.program == ProgramState::Stopping;
        if was_killed || !self.is_intact() || self.members.iter().any(is_stopping) {
            return None;
        }
        let (rank, exit) = exits.find(|(_, exit)| exit.kind == ExitKind::Failed)?;
        Some(Failure {
            rank,
            message: exit.message.clone(),
            exit_code: exit.code,
        })
    }
}

/// Iterates over the idle programs of `groups`, by group and then by position.
pub(super) fn programs<'a>(groups: &[&Group<'a>]) -> impl Iterator<Item = &'a ProgramStatus> {
    groups.iter().flat_map(|group| group.programs())
}

pub(super) fn results(groups: &[&Group<'_>]) -> Vec<String> {
    programs(groups)
        .map(|program| program.results.clone())
        .collect()
}

pub(super) fn launches(groups: &[&Group<'_>]) -> Vec<LaunchId> {
    groups.iter().map(|group| group.launch).collect()
}
