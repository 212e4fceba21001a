//! Chooses a round's action from its survey. Every rank makes the same choice.

mod step;

use muster_cluster::job::GroupSpec;

use super::action::{Action, Failure, Occasion, Source};
use super::order::{Orders, Response};
use super::shadows;
use super::status::{CopySet, Notice, ProgramState, Summary};
use super::survey::{Group, Phase, Survey, launches, programs, results};
use super::transfers::{self, Need};

/// The inputs of a decision.
struct Round<'a> {
    survey: &'a Survey<'a>,
    /// The groups that have the state, oldest first.
    active: Vec<&'a Group<'a>>,
    orders: Orders<'a>,
    spec: GroupSpec,
    num_shards: u32,
}

pub(super) fn decide(survey: &Survey<'_>, spec: GroupSpec, num_shards: u32) -> Action {
    let round = Round {
        survey,
        active: survey.in_phase(Phase::Active),
        orders: Orders::new(survey, spec),
        spec,
        num_shards,
    };
    if let Some(failure) = survey.groups.iter().find_map(Group::failure) {
        return round.save_before_failing().unwrap_or(Action::Fail(failure));
    }
    if survey.groups.iter().any(Group::writes_results) {
        return round.finish();
    }
    if let Some(action) = round.kill().or_else(|| round.launch()) {
        return action;
    }
    if survey.has_phase(Phase::Busy) {
        return Action::WaitForPrograms(shadows::ready_to_send(survey, spec));
    }
    match round.active.first() {
        Some(first) => round
            .check_order(first)
            .or_else(|| round.between_steps(first))
            .unwrap_or_else(|| round.step(first)),
        None => round.without_programs().unwrap_or_else(|| round.restore()),
    }
}

impl Round<'_> {
    /// Kills the programs that cannot train any more.
    fn kill(&self) -> Option<Action> {
        let survey = self.survey;
        let newest = self.active.iter().map(|group| group.state().step).max();
        let is_useless = |group: &Group<'_>| match group.phase {
            // The group that was writing the results is lost, so another must start over.
            Phase::Broken | Phase::Finishing | Phase::Finished => true,
            Phase::Active => Some(group.state().step) < newest || self.orders.diverges(group),
            Phase::Absent | Phase::Starting | Phase::Empty | Phase::Busy => false,
        };
        let ranks = (0..survey.statuses.len()).filter(|rank| {
            let program = &survey.statuses[*rank].program;
            !matches!(program, ProgramState::Absent | ProgramState::Stopping)
                && survey.group_of(*rank).is_none_or(is_useless)
        });
        non_empty(ranks.collect()).map(Action::Kill)
    }

    fn launch(&self) -> Option<Action> {
        let absent = self.survey.in_phase(Phase::Absent);
        non_empty(absent.iter().map(|group| group.index).collect()).map(Action::Launch)
    }

    /// Waits for the code after the training loop.
    fn finish(&self) -> Action {
        let mut statuses = self.survey.statuses.iter();
        match statuses.find_map(|status| status.summary.clone()) {
            Some(summary) if !self.survey.has_phase(Phase::Finishing) => Action::Done(summary),
            _ => Action::Idle,
        }
    }

    fn pause(&self) -> Option<Action> {
        let mut statuses = self.survey.statuses.iter();
        statuses
            .find_map(|status| status.pause.clone())
            .map(Action::Pause)
    }

    /// Serves the coordinator's requests while no group has the state.
    fn without_programs(&self) -> Option<Action> {
        let survey = self.survey;
        if !survey.is_stopping() {
            return self.pause();
        }
        let mut summary = Summary {
            step: survey.step,
            ..Summary::default()
        };
        if !survey.is_saved(survey.step) {
            let state = survey.source()?.state;
            if state.step < survey.step && !survey.groups.is_empty() {
                // Only programs can repeat the last update.
                return None;
            }
            summary = self.summarize(state);
            if !survey.is_saved(state.step) {
                return Some(self.checkpoint(state, summary, Occasion::Ending));
            }
        }
        Some(self.stop(summary))
    }

    /// Ends a job whose state is saved. Leaving ranks exit by themselves.
    fn stop(&self, summary: Summary) -> Action {
        if self.survey.any(|status| status.is_stopped) {
            Action::Done(summary)
        } else {
            Action::Idle
        }
    }

    /// Gives the state to one group, from which all others then get it.
    fn restore(&self) -> Action {
        let survey = self.survey;
        let empty = survey.in_phase(Phase::Empty);
        if let Some(source) = survey.source() {
            return empty
                .get(..1)
                .map_or(Action::Idle, |first| self.load(first, source));
        }
        let can_begin = |group: &&Group<'_>| {
            let mut members = group.members.iter();
            members.all(|member| member.start_step == Some(survey.step))
        };
        let Some(first) = survey.groups.iter().find(can_begin) else {
            return Action::FallBack;
        };
        // Groups that were started together begin together.
        let mut starting = survey.in_phase(Phase::Starting).into_iter();
        if first.phase != Phase::Empty
            || starting.any(|group| group.launch.round == first.launch.round)
        {
            return Action::Idle;
        }
        match shadows::check_memory(first).filter(|_| self.spec.has_shadows) {
            Some(failure) => Action::Fail(failure),
            None => Action::Begin(first.launch),
        }
    }

    fn load(&self, groups: &[&Group<'_>], source: Source) -> Action {
        let mut sets = vec![source.state];
        sets.extend(source.has_mean.then(|| source.state.mean()));
        let mut needs = Vec::new();
        for group in groups {
            for (rank, own) in group.ranks.clone().zip(0..) {
                for position in source.positions(own, group.size()) {
                    needs.extend(sets.iter().map(|&set| Need {
                        rank,
                        set,
                        position,
                    }));
                }
            }
        }
        let transfers = transfers::plan(self.survey, &needs);
        non_empty(transfers).map_or_else(|| Action::Load(launches(groups), source), Action::Copy)
    }

    /// Has a group write `set`, and waits until each of its ranks has its own copy.
    fn save(&self, group: &Group<'_>, set: CopySet) -> Option<Action> {
        if self.survey.is_saving() {
            return Some(Action::WaitForCopies);
        }
        let save = Action::Save {
            group: group.launch,
            set,
            in_background: false,
        };
        (!self.survey.has_begun_saving(group, set)).then_some(save)
    }

    /// Returns the next action if an active group may not train yet because of its order.
    fn check_order(&self, first: &Group<'_>) -> Option<Action> {
        let response = self.orders.response()?;
        let can_repeat_update =
            first.state().step < self.survey.step && response != Response::WaitForDevices;
        if self.survey.is_stopping() && !can_repeat_update {
            return Some(self.compare_hashes().unwrap_or_else(|| self.end(first)));
        }
        Some(match response {
            Response::Accept(action) => action,
            // The other group then starts from the copies.
            Response::HandOver => {
                let kill = || Action::Kill(first.ranks.clone().collect());
                self.save(first, first.state()).unwrap_or_else(kill)
            }
            Response::WaitForStart | Response::WaitForDevices => {
                self.pause().unwrap_or(Action::Idle)
            }
        })
    }

    /// Returns the next action that is due before a step begins.
    fn between_steps(&self, first: &Group<'_>) -> Option<Action> {
        let survey = self.survey;
        let active = &self.active[..];
        let state = first.state();
        if programs(active).any(|program| program.has_mean || !program.shards.is_empty()) {
            return None;
        }
        if self.orders.is_comparison_due()
            && let Some(action) = self.compare_hashes()
        {
            return Some(action);
        }
        let is_last = programs(active).any(|program| program.end.is_some());
        if is_last && programs(active).any(|program| program.end.is_none()) {
            return Some(Action::End(launches(active)));
        }
        if programs(active).any(|program| program.wants_evaluation) {
            return Some(self.evaluate());
        }
        if is_last || survey.is_stopping() {
            return Some(self.compare_hashes().unwrap_or_else(|| self.end(first)));
        }
        if survey.any(|status| status.checkpoints.is_due) && !survey.is_saved(state.step) {
            let checkpoint = || self.checkpoint_group(first, Occasion::Periodic);
            return Some(self.compare_hashes().unwrap_or_else(checkpoint));
        }
        if let Some(joining) = non_empty(self.orders.joining()) {
            let has_mean = false;
            let load = || self.load(&joining, Source { state, has_mean });
            return Some(self.save(first, state).unwrap_or_else(load));
        }
        if let Some(action) = self.orders.report_exclusion() {
            return Some(action);
        }
        let pause = self.pause()?;
        // An elastic group restarts from its copies if the next world changes its size.
        let save = self.save(first, state).filter(|_| self.spec.is_elastic);
        save.or(Some(pause))
    }

    fn evaluate(&self) -> Action {
        let count = self.active.len() as u32;
        let is_complete = self.active.iter().zip(0..).all(|(group, index)| {
            group
                .programs()
                .all(|program| program.evaluated_share == Some((index, count)))
        });
        if is_complete {
            Action::Evaluated(launches(&self.active), results(&self.active))
        } else {
            Action::Evaluate(launches(&self.active))
        }
    }

    /// Has all groups hash their states, and fails the job if those with one order differ.
    fn compare_hashes(&self) -> Option<Action> {
        if programs(&self.active).any(|program| program.hashes.is_none()) {
            return Some(Action::Hash(launches(&self.active)));
        }
        let (first, others) = self.active.split_first()?;
        let expected = first.summary();
        let other = others
            .iter()
            .find(|other| other.summary().hashes != expected.hashes)?;
        if other.order() != first.order() {
            let text = format!(
                "replica group {} has diverged from group {}, because the update depends on their \
                 orders of summation, so its state is discarded",
                other.index, first.index
            );
            return Some(Action::Record(Notice::Diverged, text));
        }
        Some(Action::Fail(Failure {
            rank: other.ranks.start,
            message: format!(
                "replica groups {} and {} have different states after step {}; the update must be \
                 deterministic, and must not depend on run.is_first or run.in_first_group",
                first.index, other.index, expected.step
            ),
            exit_code: 0,
        }))
    }

    fn end(&self, first: &Group<'_>) -> Action {
        let summary = first.summary();
        if !self.survey.is_saved(summary.step) {
            self.checkpoint_group(first, Occasion::Ending)
        } else if summary.end.is_some() {
            Action::Finish(launches(&self.active), summary)
        } else {
            self.stop(summary)
        }
    }

    /// Saves the newest state that survives a program's error, so that the next run repeats little.
    fn save_before_failing(&self) -> Option<Action> {
        let survey = self.survey;
        if survey.has_phase(Phase::Busy) {
            return Some(Action::WaitForPrograms(Vec::new()));
        }
        if survey.is_saving() {
            return Some(Action::WaitForCopies);
        }
        let state = match self.active.first() {
            Some(first) => first.state(),
            None => survey.source()?.state,
        };
        if survey.is_saved(state.step) || survey.any(|status| status.checkpoints.is_commit_late) {
            return None;
        }
        Some(match self.active.first() {
            Some(first) => self.checkpoint_group(first, Occasion::Failing),
            None => self.checkpoint(state, self.summarize(state), Occasion::Failing),
        })
    }

    /// Describes a state that only exists as a complete set of copies.
    fn summarize(&self, state: CopySet) -> Summary {
        let (_, copy) = self.survey.holders(state, 0)[0];
        Summary {
            step: state.step,
            trace: copy.trace.clone(),
            ..Summary::default()
        }
    }

    fn checkpoint_group(&self, group: &Group<'_>, occasion: Occasion) -> Action {
        let checkpoint = || self.checkpoint(group.state(), group.summary(), occasion);
        self.save(group, group.state()).unwrap_or_else(checkpoint)
    }

    /// Writes a complete set of copies, or waits for its commit if this world has already done so.
    fn checkpoint(&self, state: CopySet, summary: Summary, occasion: Occasion) -> Action {
        let survey = self.survey;
        if survey.any(|status| status.checkpoints.last == Some(state.step)) {
            return Action::Idle;
        }
        let writer = |position: u32| {
            let mut holders = survey
                .holders(state, position)
                .iter()
                .map(|(rank, _)| *rank);
            // Preferring the rank at that position gives each rank one file.
            let own = holders
                .clone()
                .find(|rank| *rank as u32 % state.group_size == position);
            own.or(holders.next()).expect("the set is complete")
        };
        Action::Checkpoint {
            state,
            writers: (0..state.group_size).map(writer).collect(),
            summary,
            occasion,
        }
    }
}

fn non_empty<T>(items: Vec<T>) -> Option<Vec<T>> {
    (!items.is_empty()).then_some(items)
}
