//! Chooses the actions within a step: copies, shards, the audit, the reduction and the update.

use std::collections::BTreeSet;

use muster_trainer::group::ProgramStatus;

use super::{Round, non_empty};
use crate::audit::program::{self as audit, Decision, INCONCLUSIVE_ADVICE};
use crate::groups::action::{Action, Failure};
use crate::groups::shadows;
use crate::groups::status::LaunchId;
use crate::groups::survey::{Group, launches, programs};
use crate::process::part_range;

impl Round<'_> {
    /// Returns the next action of a step.
    pub(super) fn step(&self, first: &Group<'_>) -> Action {
        let state = first.state();
        let needs_shadows = self.spec.has_shadows && self.active.len() == 1;
        let missing = |set| needs_shadows.then(|| shadows::missing(self.survey, first, set));
        let save = |set| self.save(first, set).filter(|_| needs_shadows);
        let copy = |set| non_empty(missing(set)?).map(Action::Copy);
        let complete = |set| save(set).or_else(|| copy(set));
        if needs_shadows && !self.survey.has_begun_saving(first, state) {
            return Action::Save {
                group: first.launch,
                set: state,
                in_background: shadows::may_overlap(self.survey),
            };
        }
        let must_recompute = self.survey.any(|status| status.needs_inner_loop)
            && programs(&self.active).all(ProgramStatus::has_loaded_mean);
        if programs(&self.active).all(|program| program.has_mean) && !must_recompute {
            let update = Action::Update {
                groups: launches(&self.active),
                step: state.step,
                has_mixed_orders: self.orders.are_mixed(),
            };
            return complete(state)
                .or_else(|| complete(state.mean()))
                .unwrap_or(update);
        }
        let spoiled = self.active.iter().filter(|group| !group.has_valid_sums());
        if let Some(groups) = non_empty(spoiled.map(|group| group.launch).collect()) {
            return Action::Discard(groups);
        }
        match non_empty(self.assign_shards()) {
            Some(shards) => Action::Compute {
                shards,
                shadows: missing(state),
            },
            None => complete(state)
                .or_else(|| self.audit(state.step + 1))
                .unwrap_or(Action::Reduce),
        }
    }

    /// Returns the next action of the step's audit. Only groups with the same order can check each
    /// other's results.
    fn audit(&self, step: u64) -> Option<Action> {
        let mut groups = self.active.clone();
        groups.sort_by_key(|group| group.order());
        let mut comparable = groups.chunk_by(|a, b| a.order() == b.order());
        comparable.find_map(|groups| self.audit_groups(groups, step))
    }

    /// Audits the shards of some groups. A wrong result fails the job, because a group's collectives
    /// mix its members' gradients, so that the faulty member is unknown.
    fn audit_groups(&self, groups: &[&Group<'_>], step: u64) -> Option<Action> {
        let checksums: Vec<_> = groups.iter().map(|group| group.checksums()).collect();
        let (group, problem) = match audit::decide(&checksums) {
            Decision::Pass => return None,
            Decision::Recompute(work) => {
                let shares = launches(groups).into_iter().zip(work);
                let shares = shares.filter(|(_, shards)| !shards.is_empty());
                return Some(Action::Recompute(shares.collect()));
            }
            Decision::Faulty { suspects, .. } => {
                let group = groups[suspects[0] as usize];
                let problem = format!(
                    "replica group {} (ranks {} to {}) computed a wrong gradient; test its devices, \
                     and resume without the faulty one",
                    group.index,
                    group.ranks.start,
                    group.ranks.end - 1
                );
                (group, problem)
            }
            Decision::Inconclusive { shard } => {
                let problem = format!(
                    "shard {shard} was computed with different results; {INCONCLUSIVE_ADVICE}"
                );
                (groups[0], problem)
            }
        };
        let failure = Action::Fail(Failure {
            rank: group.ranks.start,
            message: format!("step {step} was not applied: {problem}"),
            exit_code: 0,
        });
        Some(self.save_before_failing().unwrap_or(failure))
    }

    /// Splits the shards that no active group has computed evenly among those groups.
    fn assign_shards(&self) -> Vec<(LaunchId, Vec<u32>)> {
        let held = self.active.iter().flat_map(|group| &group.first().shards);
        let held: BTreeSet<&u32> = held.collect();
        let missing: Vec<u32> = (0..self.num_shards)
            .filter(|shard| !held.contains(shard))
            .collect();
        let share = |(index, group): (usize, &&Group<'_>)| {
            let shards = &missing[part_range(missing.len(), index, self.active.len())];
            Some((group.launch, non_empty(shards.to_vec())?))
        };
        self.active.iter().enumerate().filter_map(share).collect()
    }
}
