//! Chooses the steps at which to interrupt the program, from the course of its undisturbed run.

use std::collections::BTreeMap;

use super::recording::{Program, Recording};
use crate::step_values::Stage;

/// The step of the first kill. Two updates come before it, because a warmup may make the first one
/// change nothing.
const EARLY_KILL_STEP: u64 = 3;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Interruptions {
    /// The steps in which the program is killed, each with the events that come just before it.
    pub(super) kills: BTreeMap<u64, Vec<&'static str>>,
    /// The step after which the program is stopped.
    pub(super) stop: u64,
    /// The events of the program that no kill follows.
    pub(super) missed: Vec<&'static str>,
}

impl Interruptions {
    /// Plans the interruptions for a run with at least two steps.
    pub(super) fn choose(reference: &Recording, program: Program) -> Self {
        let last = reference.last_step();
        let steps = || reference.steps.values();
        let is_evaluated = |step: u64| reference.values.contains_key(&(step, Stage::Evaluation));
        let epoch_end = steps().find(|step| step.ends_epoch).map(|step| step.step);
        let evaluation = (1..=last).find(|step| is_evaluated(*step));
        let new_phase = steps().find(|step| step.phase > 0).map(|step| step.step);
        let mut kills = BTreeMap::from([(EARLY_KILL_STEP.min(last), Vec::new())]);
        let mut missed = Vec::new();
        for (event, step, is_expected) in [
            ("the end of an epoch", epoch_end, program.has_batches),
            ("an evaluation", evaluation, program.has_evaluation),
            ("a change of phase", new_phase, program.num_phases > 1),
        ] {
            match step.filter(|step| *step < last) {
                Some(step) => kills.entry(step + 1).or_default().push(event),
                None if is_expected && reference.is_stopped => missed.push(event),
                None => {}
            }
        }
        // Stop late and within an epoch, to lose values that are set only when an epoch begins.
        let latest = last - last.div_ceil(8);
        let within_epoch = steps().rfind(|step| step.step <= latest && !step.ends_epoch);
        let stop = within_epoch.map_or(latest, |step| step.step);
        Self {
            kills,
            stop,
            missed,
        }
    }

    pub(super) fn describe_kills(&self) -> String {
        let steps = self.kills.iter().map(|(step, events)| match events[..] {
            [] => step.to_string(),
            _ => format!("{step} (after {})", events.join(" and ")),
        });
        format!("killed in step {}", steps.collect::<Vec<_>>().join(", "))
    }
}
