//! The values that a program's processes recorded in one run. Steps are numbered from 1, and step 0
//! is the initial state.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::observation::Observation;
use crate::commands::train::trial::Trial;
use crate::step_values::{Stage, StepValues};

/// The records of all processes of a run.
#[derive(Debug, Default)]
pub(super) struct Recording {
    pub(super) program: Option<Program>,
    pub(super) steps: BTreeMap<u64, Step>,
    /// A name appears once for each process that recorded it.
    pub(super) values: StepValues,
    pub(super) gradients: Vec<Gradient>,
    pub(super) observations: Vec<Observation>,
    /// The number of steps that were complete when each process began to train.
    pub(super) starts: Vec<u64>,
    /// Muster's warnings about the program.
    pub(super) warnings: Vec<String>,
    /// Whether the plan ended the run, rather than the program.
    pub(super) is_stopped: bool,
    /// The reason, if the run failed.
    pub(super) error: Option<String>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct Program {
    pub(super) num_shards: u32,
    /// Whether that number is a trainer adapter's default.
    pub(super) has_default_shards: bool,
    pub(super) num_phases: u32,
    pub(super) has_evaluation: bool,
    /// Whether shards are parts of a batch, rather than each having data of its own.
    pub(super) has_batches: bool,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct Step {
    pub(super) step: u64,
    pub(super) phase: u32,
    pub(super) ends_epoch: bool,
    /// The number of batches that were skipped by loading a framework's checkpoint.
    pub(super) num_skipped: u64,
    /// Whether the inner loop has used random numbers.
    pub(super) is_random: bool,
    /// The name of a batch normalization layer in training mode.
    pub(super) batch_norm: Option<String>,
}

/// A step's gradient without dropout, noise and batch statistics.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Gradient {
    pub(super) step: u64,
    /// For each parameter, a few numbers that roughly preserve the distances between gradients.
    pub(super) sketches: Vec<(String, Vec<f64>)>,
    pub(super) loss: Option<f64>,
    /// The size of the largest micro-batch.
    pub(super) max_samples: u64,
    /// The sum of the squares of the batch's values.
    pub(super) data_sum: f64,
    pub(super) is_data_random: bool,
    /// Whether the inner loop used random numbers that could not be turned off.
    pub(super) is_loss_random: bool,
    pub(super) has_low_precision: bool,
}

/// One line of a process's file.
#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Record {
    Program(Program),
    Started {
        step: u64,
    },
    Step(Step),
    Values {
        step: u64,
        stage: Stage,
        values: Vec<(String, String)>,
    },
    Gradient(Gradient),
    Observed(Observation),
    Warning {
        text: String,
    },
    Stopped {},
}

impl Recording {
    pub(super) fn new(trial: Trial<Record>) -> Self {
        let mut recording = Self::default();
        for record in trial.records.into_iter().flatten() {
            recording.add(record);
        }
        recording.error = trial.error.filter(|_| !recording.is_stopped);
        recording
    }

    /// Returns the last step whose gradient was computed, or else the step at which the run began.
    pub(super) fn last_step(&self) -> u64 {
        let steps = self.steps.keys().chain(&self.starts);
        steps.max().copied().unwrap_or(0)
    }

    pub(super) fn num_skipped(&self) -> u64 {
        let numbers = self.steps.values().map(|step| step.num_skipped);
        numbers.max().unwrap_or(0)
    }

    fn add(&mut self, record: Record) {
        match record {
            Record::Program(program) => self.program = Some(program),
            Record::Started { step } => self.starts.push(step),
            Record::Step(step) => {
                self.steps.insert(step.step, step);
            }
            Record::Values {
                step,
                stage,
                values,
            } => {
                self.values.entry((step, stage)).or_default().extend(values);
            }
            Record::Gradient(gradient) => self.gradients.push(gradient),
            Record::Observed(observation) => self.observations.push(observation),
            Record::Warning { text } => self.warnings.push(text),
            Record::Stopped {} => self.is_stopped = true,
        }
    }
}
