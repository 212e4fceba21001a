//! Combines the timings that the processes of one run have recorded. Steps are numbered from 1.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use muster_cluster::text::format_count;
use serde::{Deserialize, Serialize};

use super::traffic::{Traffic, TrafficReport};
use crate::commands::train::trial::{NO_TRAINING, Trial};

/// The result of a run, as `--json` prints it. Times are means over the steps and ranks.
#[derive(Debug, Serialize)]
pub(super) struct Profile {
    #[serde(flatten)]
    pub(super) program: Program,
    pub(super) ranks: usize,
    pub(super) steps: usize,
    pub(super) step_ms: f64,
    pub(super) median_step_ms: f64,
    pub(super) samples_per_s: f64,
    pub(super) parts_ms: BTreeMap<Part, f64>,
    /// For each part, the time of the rank that spends the most on it.
    pub(super) max_parts_ms: BTreeMap<Part, f64>,
    /// The number of steps that paused for a checkpoint.
    pub(super) checkpoints: usize,
    /// `None` with one rank.
    pub(super) traffic: Option<TrafficReport>,
    pub(super) warnings: BTreeSet<String>,
}

/// The conditions under which the program trained.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Program {
    pub(super) shards: u64,
    pub(super) device: String,
    pub(super) torch: String,
    pub(super) parameters: u64,
    pub(super) state_location: String,
    pub(super) deterministic: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Part {
    Data,
    Compute,
    Reduction,
    Update,
    Muster,
    Checkpoints,
    Evaluation,
    /// The program's wait for its rank. It is reported as `Checkpoints` or `Muster`.
    BetweenSteps,
    /// The part of a backward pass that the all-reduce overlaps with. It is reported as `Compute`.
    Overlap,
}

/// The parts that are reported, and their titles.
pub(super) const PARTS: [(Part, &str); 7] = [
    (Part::Data, "data"),
    (Part::Compute, "compute"),
    (Part::Reduction, "reduction, not hidden"),
    (Part::Update, "update"),
    (Part::Muster, "Muster's own work"),
    (Part::Checkpoints, "checkpoints"),
    (Part::Evaluation, "evaluation"),
];

/// One line of a process's file.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Record {
    Program(Program),
    Step(Step),
    Warning { text: String },
    Stopped {},
}

/// One process's measurement of a step.
#[derive(Deserialize)]
pub(super) struct Step {
    step: u64,
    num_samples: u64,
    parts_ms: BTreeMap<Part, f64>,
    traffic: Option<Traffic>,
}

impl Profile {
    /// Summarizes the `measured` steps, or returns the reason why that is impossible. `pauses_ms`
    /// has the longest time that a rank spent on a checkpoint before each step.
    pub(super) fn new(
        trial: Trial<Record>,
        pauses_ms: &BTreeMap<u64, f64>,
        measured: &RangeInclusive<u64>,
    ) -> Result<Self, String> {
        let mut program = None;
        let mut error = trial.error;
        let mut warnings = BTreeSet::new();
        let num_ranks = trial.records.len();
        let mut steps: BTreeMap<u64, Vec<Step>> = BTreeMap::new();
        for record in trial.records.into_iter().flatten() {
            match record {
                Record::Program(recorded) => program = Some(recorded),
                Record::Step(step) => steps.entry(step.step).or_default().push(step),
                Record::Warning { text } => warnings.extend([text]),
                Record::Stopped {} => error = None,
            }
        }
        if let Some(error) = error {
            return Err(error);
        }
        let program = program.ok_or(NO_TRAINING)?;
        let last_step = steps.keys().next_back().copied().unwrap_or(0);
        // The first process that exits ends the job, so others may not have recorded the last step.
        steps.retain(|number, ranks| {
            measured.contains(number) && (*number < last_step || ranks.len() == num_ranks)
        });
        if steps.values().any(|ranks| ranks.len() != num_ranks) {
            let reason = "one of its processes was killed or joined late, so the timings are \
                          incomplete; start it with `muster run` to see why";
            return Err(reason.to_owned());
        }
        if steps.is_empty() {
            return Err(format!(
                "it ended after {}, which leaves none to measure; train for longer, or lower --warmup",
                format_count(last_step, "step")
            ));
        }
        let all = || steps.values().flatten();
        let overlaps_ms: Vec<f64> = all().map(|step| step.time_ms(Part::Overlap)).collect();
        let traffic = all().filter_map(|step| step.traffic.clone()).collect();
        let traffic = TrafficReport::new(traffic, num_ranks, mean(overlaps_ms.into_iter()));
        for (number, ranks) in &mut steps {
            let own_ms = max(ranks.iter().map(|step| step.time_ms(Part::Checkpoints)));
            for step in ranks {
                step.attribute_waits(own_ms + pauses_ms.get(number).unwrap_or(&0.0));
                step.transfer(Part::Overlap, Part::Compute, f64::INFINITY);
            }
        }
        let steps: Vec<Vec<Step>> = steps.into_values().collect();
        Ok(Self::summarize(program, &steps, traffic, warnings))
    }

    /// Computes the statistics of at least one step. Each has the same ranks, in the same order.
    fn summarize(
        program: Program,
        steps: &[Vec<Step>],
        traffic: Option<TrafficReport>,
        warnings: BTreeSet<String>,
    ) -> Self {
        let num_ranks = steps[0].len();
        let by_rank = |part: Part| {
            (0..num_ranks)
                .map(move |rank| mean(steps.iter().map(|ranks| ranks[rank].time_ms(part))))
        };
        let totals = steps
            .iter()
            .map(|ranks| mean(ranks.iter().map(Step::total_ms)));
        let mut totals: Vec<f64> = totals.collect();
        totals.sort_by(f64::total_cmp);
        let step_ms = mean(totals.iter().copied());
        let batch_size = mean(steps.iter().map(|ranks| ranks[0].num_samples as f64));
        let paused = steps
            .iter()
            .filter(|ranks| ranks[0].time_ms(Part::Checkpoints) > 0.0);
        Self {
            program,
            ranks: num_ranks,
            steps: steps.len(),
            step_ms,
            median_step_ms: totals[(totals.len() - 1) / 2].midpoint(totals[totals.len() / 2]),
            samples_per_s: batch_size / step_ms * 1000.0,
            parts_ms: PARTS.map(|(part, _)| (part, mean(by_rank(part)))).into(),
            max_parts_ms: PARTS.map(|(part, _)| (part, max(by_rank(part)))).into(),
            checkpoints: paused.count(),
            traffic,
            warnings,
        }
    }
}

impl Step {
    fn time_ms(&self, part: Part) -> f64 {
        self.parts_ms.get(&part).copied().unwrap_or(0.0)
    }

    fn total_ms(&self) -> f64 {
        self.parts_ms.values().sum()
    }

    /// Counts waits as checkpoint time, up to the step's longest pause for checkpoints. A rank that
    /// writes none waits for the others in the next reduction at the latest.
    fn attribute_waits(&mut self, pause_ms: f64) {
        for wait in [Part::BetweenSteps, Part::Reduction] {
            let missing_ms = pause_ms - self.time_ms(Part::Checkpoints);
            self.transfer(wait, Part::Checkpoints, missing_ms);
        }
        self.transfer(Part::BetweenSteps, Part::Muster, f64::INFINITY);
    }

    fn transfer(&mut self, from: Part, to: Part, limit_ms: f64) {
        let time_ms = self.time_ms(from).min(limit_ms);
        *self.parts_ms.entry(from).or_default() -= time_ms;
        *self.parts_ms.entry(to).or_default() += time_ms;
    }
}

fn mean(values: impl ExactSizeIterator<Item = f64>) -> f64 {
    let count = values.len() as f64;
    values.sum::<f64>() / count
}

fn max(values: impl Iterator<Item = f64>) -> f64 {
    values.fold(0.0, f64::max)
}
