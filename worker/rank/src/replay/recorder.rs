//! Records the batches, gradients and parameters of a built-in model's steps for `muster diff`, in
//! the format in which `muster._probe.recorder` records those of a program.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;

use muster_rank_engine::RankError;
use muster_trainer::{Inputs, ShardId, StepReport, Trainer, Training, View};
use serde::Deserialize;
use serde_json::json;

use super::error::failed;

/// The environment variable with the steps to record and the folder for the records, as JSON.
pub const DIFF_PLAN_ENV_VAR: &str = "MUSTER_DIFF_PLAN";

#[derive(Deserialize)]
pub(super) struct Recorder {
    folder: PathBuf,
    first_step: u64,
}

impl Recorder {
    pub(super) fn from_env() -> Option<Self> {
        serde_json::from_str(&std::env::var(DIFF_PLAN_ENV_VAR).ok()?).ok()
    }

    /// Records the batches and the gradient of the next step, and the state before the first one.
    pub(super) fn before_update(
        &self,
        trainer: &mut dyn Training,
        gradient: View<'_>,
        num_shards: u32,
    ) -> Result<(), RankError> {
        let step = trainer.step().0 + 1;
        let Some(trainer) = trainer.as_built_in().filter(|_| step >= self.first_step) else {
            return Ok(());
        };
        if step == self.first_step {
            self.write_state(trainer)?;
        }
        for shard in 0..num_shards {
            let batch = trainer.batch(ShardId(shard)).map_err(failed)?;
            let inputs = match &batch.inputs {
                Inputs::Features(values) => checksum(values),
                Inputs::Tokens(values) => checksum(values),
            };
            let values = [
                (format!("inputs of shard {shard}"), inputs),
                (format!("labels of shard {shard}"), checksum(&batch.labels)),
            ];
            self.write(step, "data", &values)?;
        }
        let gradient = gradient.host().map_err(failed)?;
        let entries = trainer.layout().entries().iter();
        let values = entries.map(|entry| (entry.name.clone(), checksum(&gradient[entry.range()])));
        self.write(step, "gradient", &values.collect::<Vec<_>>())
    }

    /// Records the state after a step.
    pub(super) fn after_update(
        &self,
        trainer: &mut dyn Training,
        applied: &StepReport,
    ) -> Result<(), RankError> {
        let step = applied.step.0;
        let Some(trainer) = trainer.as_built_in().filter(|_| step >= self.first_step) else {
            return Ok(());
        };
        let rate = (
            "learning rate".to_owned(),
            applied.learning_rate.to_string(),
        );
        self.write(step, "settings", &[rate])?;
        self.write_state(trainer)
    }

    fn write_state(&self, trainer: &Trainer) -> Result<(), RankError> {
        let mut values = Vec::new();
        for entry in trainer.layout().entries() {
            let parts = trainer.values(entry.range()).map_err(failed)?;
            values.extend(parts.iter().map(|part| (entry.name.clone(), part.hash())));
        }
        self.write(trainer.step().0, "weights", &values)
    }

    fn write(&self, step: u64, stage: &str, values: &[(String, String)]) -> Result<(), RankError> {
        let line = json!({"values": {"step": step, "stage": stage, "values": values}}).to_string();
        let path = self.folder.join("model.jsonl");
        let file = File::options().create(true).append(true).open(path);
        writeln!(file.map_err(failed)?, "{line}").map_err(failed)
    }
}

fn checksum<T: bytemuck::Pod>(values: &[T]) -> String {
    blake3::hash(bytemuck::cast_slice(values)).to_string()
}
