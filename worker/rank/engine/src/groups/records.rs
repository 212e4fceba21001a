//! Builds the records of steps and evaluations, and the hashes in a rank's reports.

use std::collections::BTreeMap;
use std::time::Duration;

use muster_cluster::segments::{NUM_SEGMENTS, optimizer_hash};
use muster_proto::v1;
use muster_trainer::digest;
use muster_trainer::group::MetricStrings;
use v1::step_record::Record;

use super::action::Action;
use super::status::Summary;
use super::survey::Group;
use crate::applied_step::take_loss;
use crate::wire::spike_message;

/// A part of a step's time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Part {
    #[default]
    Other,
    Compute,
    Reduce,
    Update,
    Evaluate,
    /// Copying the state, for a checkpoint or as a shadow copy.
    Checkpoint,
}

/// Times the actions of the current step.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    recorded_step: u64,
    part: Part,
    since: Duration,
    spent: BTreeMap<Part, Duration>,
}

impl Recorder {
    pub(super) fn begin(&mut self, action: &Action, now: Duration) {
        self.add_time(now);
        self.part = match action {
            Action::WaitForPrograms(_) | Action::Kill(_) | Action::Launch(_) => self.part,
            Action::Compute { .. } | Action::Recompute(_) => Part::Compute,
            Action::Reduce => Part::Reduce,
            Action::Update { .. } => Part::Update,
            Action::Evaluate(_) | Action::Evaluated(..) => Part::Evaluate,
            Action::Hash(_)
            | Action::Save { .. }
            | Action::WaitForCopies
            | Action::Copy(_)
            | Action::Checkpoint { .. } => Part::Checkpoint,
            _ => Part::Other,
        };
    }

    /// Leaves the time since the last action, such as a recovery, out of the step.
    pub(super) fn resume(&mut self, now: Duration) {
        self.since = now;
    }

    fn add_time(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(std::mem::replace(&mut self.since, now));
        *self.spent.entry(self.part).or_default() += elapsed;
    }

    /// Returns the record of an active group's last step, if it is new.
    pub(super) fn step(&mut self, group: &Group<'_>, now: Duration) -> Option<Record> {
        let step = group.state().step;
        let report = group
            .first()
            .update
            .as_ref()
            .filter(|_| step > self.recorded_step)?;
        self.recorded_step = step;
        self.add_time(now);
        let mut spent = std::mem::take(&mut self.spent);
        spent.remove(&Part::Other);
        let millis = |part| {
            spent
                .get(&part)
                .map_or(0.0, |time| time.as_secs_f64() * 1000.0)
        };
        let wall = spent.values().sum::<Duration>().as_secs_f64();
        let squares = group
            .programs()
            .map(|program| program.update.as_ref()?.gradient_squares);
        let mut metrics = parse(&report.means);
        let verdict = report.verdict.clone();
        Some(Record::Applied(v1::StepApplied {
            step,
            loss: take_loss(&mut metrics),
            metrics,
            samples_per_s: report.num_samples as f64 / wall.max(1e-6),
            learning_rate: report.learning_rate.unwrap_or(f64::NAN),
            grad_norm: squares.sum::<Option<f64>>().map_or(f64::NAN, f64::sqrt),
            grad_digest: digest::of_group_gradient(group.programs()),
            sample_digest: report.sample_digest.clone(),
            wall_ms: wall * 1000.0,
            contribute_ms: millis(Part::Compute),
            reduce_ms: millis(Part::Reduce),
            update_ms: millis(Part::Update),
            total_steps: report.total_steps,
            checkpoint_ms: millis(Part::Checkpoint),
            evaluate_ms: millis(Part::Evaluate),
            skipped: report
                .skipped
                .clone()
                .or(verdict.skipped)
                .unwrap_or_default(),
            spike: verdict.spike.map(spike_message),
            ..v1::StepApplied::default()
        }))
    }
}

pub(super) fn parse(metrics: &MetricStrings) -> BTreeMap<String, f64> {
    let parse = |(name, text): (&String, &String)| (name.clone(), text.parse().unwrap_or(f64::NAN));
    metrics.iter().map(parse).collect()
}

impl Summary {
    fn parameter_hash(&self) -> String {
        let hash = self.hashes.map(|[sum, _]| blake3::hash(&sum.to_le_bytes()));
        hash.map(|hash| hash.to_hex().to_string())
            .unwrap_or_default()
    }

    /// Returns the optimizer's hash in the form that manifests use: one digest per segment.
    fn segment_digests(&self) -> Option<Vec<[u8; 32]>> {
        let [_, sum] = self.hashes?;
        Some(vec![
            blake3::hash(&sum.to_le_bytes()).into();
            NUM_SEGMENTS as usize
        ])
    }

    /// Returns the fields that the reports of all files of a checkpoint share.
    pub(super) fn checkpoint_part(&self, folder: String, num_files: u32) -> v1::CheckpointPart {
        let digests = self.segment_digests().unwrap_or_default();
        v1::CheckpointPart {
            is_before_exit: false,
            step: self.step,
            file: None,
            num_files,
            folder,
            arena_hash: self.parameter_hash(),
            segment_digests: (0..).zip(digests.into_iter().map(Vec::from)).collect(),
            trace: self.trace.clone(),
        }
    }

    pub(super) fn final_report(&self) -> v1::Done {
        let digests = self.segment_digests();
        v1::Done {
            step: self.step,
            stopped: self.end.is_none(),
            early_end: self.end.clone().unwrap_or_default(),
            arena_hash: self.parameter_hash(),
            optimizer_hash: digests.as_deref().map(optimizer_hash).unwrap_or_default(),
            trace: self.trace.clone(),
            ..v1::Done::default()
        }
    }
}
