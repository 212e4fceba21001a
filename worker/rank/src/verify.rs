//! Verifies a job's ledger, the durable record of its progress. Recounts the samples, recomputes
//! the trace (the running hash of the samples read) and reads back every checkpoint. The CLI calls
//! this; no training is run.
//!
//! The CLI separately checks that the recorded process groups form a valid sequence.
//!
//! `arena_hash` is the hash of all parameters.

use std::collections::BTreeMap;

use muster_cluster::ids::Step;
use muster_cluster::job::JobSpec;
use muster_cluster::state::Manifest;
use muster_cluster::{Device, error_chain};
use muster_program::jobs::ProgramSpec;
use muster_program::order::{Replay as ProgramReplay, SampleCounts, SampleOrder};
use muster_proto::{convert, v1};
use muster_rank_engine::checkpoint_identity;
use muster_trainer::checkpoint::{self, FileKind};
use muster_trainer::recipe::Recipe;
use muster_trainer::{Dataset, Replay, Trainer};

use crate::checkpoints::folder_of;
use crate::prepare::Build;

/// The results of verifying a ledger against the job's data and checkpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// The newest step whose trace was compared.
    pub step: u64,
    /// The trace at that step, in hex.
    pub trace: String,
    /// The number of training samples.
    pub num_samples: u64,
    /// The number of epochs in which each sample was read exactly once.
    pub num_whole_epochs: u64,
    /// The number of samples read in the following, incomplete epoch.
    pub num_partial_epoch_samples: u64,
    /// For a program whose sample order cannot be replayed, the number of samples that it has read.
    /// `trace` is then the recorded one, and `num_whole_epochs` counts completed epochs.
    pub num_samples_read: Option<u64>,
    /// The steps of the checkpoints that were read back.
    pub checkpoints: Vec<u64>,
}

impl Verified {
    /// Whether checkpoint files were verified, but nothing about the samples.
    #[must_use]
    pub fn is_files_only(&self) -> bool {
        self.trace.is_empty() && !self.checkpoints.is_empty()
    }
}

/// Checks a ledger against the job's data and its committed checkpoints.
///
/// # Errors
/// Returns every mismatch, each with its step and file.
pub fn verify(ledger: &v1::LedgerReply, build: Build) -> Result<Verified, Vec<String>> {
    let single = |problem: String| vec![problem];
    let spec = job_spec(ledger).map_err(single)?;
    if spec.groups().is_some() {
        return verify_files(ledger);
    }
    if let Ok(Some(program)) = ProgramSpec::from_table(&spec.work.table) {
        return verify_program(ledger, &program);
    }
    let mut recipe = Recipe::from_spec(&spec).map_err(|error| single(error.to_string()))?;
    muster_trainer::inputs::download_urls(&mut recipe)
        .map_err(|error| single(error_chain(&error)))?;
    Dataset::check_file(&recipe.data).map_err(|error| single(error_chain(&error)))?;
    let dataset = Dataset::load(&recipe.data).map_err(|error| single(error_chain(&error)))?;
    let mut problems = Vec::new();
    let mut verified = replay_traces(&recipe, &dataset, &recorded_traces(ledger), &mut problems)
        .map_err(single)?;
    let learner = build(&recipe, Device::Cpu).map_err(|error| single(error.to_string()))?;
    let mut trainer =
        Trainer::new(&recipe, learner, dataset).map_err(|error| single(error_chain(&error)))?;
    for manifest in &ledger.manifests {
        match read_back(&mut trainer, manifest) {
            Ok(()) => verified.checkpoints.push(manifest.step),
            Err(problem) => problems.push(problem),
        }
    }
    if problems.is_empty() {
        Ok(verified)
    } else {
        Err(problems)
    }
}

/// Verifies the checkpoint files of replica groups, one at a time. Their samples are not replayed,
/// because the ledger does not record how a group splits a shard.
fn verify_files(ledger: &v1::LedgerReply) -> Result<Verified, Vec<String>> {
    let mut verified = Verified::default();
    let mut problems = Vec::new();
    for recorded in &ledger.manifests {
        for file in &Manifest::from(recorded.clone()).files {
            if let Err(error) = checkpoint::read_verified(folder_of(recorded), file) {
                problems.push(format!("step {}: {}", recorded.step, error_chain(&error)));
            }
        }
        verified.checkpoints.push(recorded.step);
    }
    if problems.is_empty() {
        Ok(verified)
    } else {
        Err(problems)
    }
}

/// Verifies a program that uses `muster.Run`. The sample order is read from the program's saved
/// state.
fn verify_program(
    ledger: &v1::LedgerReply,
    program: &ProgramSpec,
) -> Result<Verified, Vec<String>> {
    let Some(num_shards) = program.num_shards else {
        let message =
            "the program does not set train.logical_shards, so its steps cannot be verified";
        return Err(vec![message.to_owned()]);
    };
    let mut verified = Verified::default();
    let mut problems = Vec::new();
    let mut order = None;
    for manifest in &ledger.manifests {
        let state_bytes = read_files(manifest).and_then(|files| {
            checkpoint::tensor(&files, "rest").map_err(|error| error_chain(&error))
        });
        match state_bytes {
            Ok(state) => {
                order = SampleOrder::from_state(&state).or(order);
                if let Some(counts) = SampleCounts::from_state(&state) {
                    verified.step = manifest.step;
                    verified.trace = manifest.trace.clone();
                    verified.num_samples_read = Some(counts.num_samples);
                    verified.num_whole_epochs = counts.num_epochs;
                }
                verified.checkpoints.push(manifest.step);
            }
            Err(problem) => problems.push(problem),
        }
    }
    let recorded_traces = recorded_traces(ledger);
    match order {
        _ if verified.num_samples_read.is_some() => {}
        Some(order) => {
            let mut replay = ProgramReplay::new(order, num_shards);
            for recorded in recorded_traces {
                while replay.progress().step < recorded.step {
                    replay.advance();
                }
                recorded.compare(
                    &replay.progress().sample_hash(),
                    "the order of the samples",
                    &mut problems,
                );
            }
            let read = replay.num_read();
            verified.step = replay.progress().step.0;
            verified.trace = replay.progress().sample_hash();
            verified.num_samples = order.num_samples;
            verified.num_whole_epochs = read / order.num_samples;
            verified.num_partial_epoch_samples = read % order.num_samples;
        }
        None if verified.checkpoints.is_empty() => {}
        None => problems.push(
            "no checkpoint records the order in which the program reads its samples: either \
             an older muster package wrote it, or there are more than 200 million samples, \
             which are not replayed"
                .to_owned(),
        ),
    }
    if problems.is_empty() {
        Ok(verified)
    } else {
        Err(problems)
    }
}

/// Returns the ledger's job after checking the fingerprint of its settings.
fn job_spec(ledger: &v1::LedgerReply) -> Result<JobSpec, String> {
    let job = ledger
        .job_spec
        .clone()
        .ok_or("the ledger contains no job")?;
    let spec = convert::job_from_proto(job).map_err(|error| error.to_string())?;
    let identity = &spec.work.identity;
    if *identity != ledger.identity {
        return Err(format!(
            "the submitted job has identity {identity}, but the ledger records {}",
            ledger.identity
        ));
    }
    Ok(spec)
}

/// A trace recorded in the ledger.
struct RecordedTrace<'a> {
    step: Step,
    trace: &'a str,
    source: &'static str,
}

impl RecordedTrace<'_> {
    /// Compares the recorded trace with the one recomputed from `basis`.
    fn compare(&self, actual: &str, basis: &str, problems: &mut Vec<String>) {
        if actual != self.trace {
            problems.push(format!(
                "step {}: {} records the sample trace {}, but {basis} gives {actual}",
                self.step, self.source, self.trace
            ));
        }
    }
}

/// Returns the traces of the committed checkpoints and of the final result, sorted by step.
fn recorded_traces(ledger: &v1::LedgerReply) -> Vec<RecordedTrace<'_>> {
    let manifests = ledger.manifests.iter().map(|manifest| RecordedTrace {
        step: Step(manifest.step),
        trace: &manifest.trace,
        source: "the manifest",
    });
    let outcome = ledger.outcome.iter().map(|outcome| RecordedTrace {
        step: Step(outcome.step),
        trace: &outcome.trace,
        source: "the job's final result",
    });
    // A job that was stopped without a checkpoint has no trace.
    let mut recorded_traces: Vec<_> = manifests
        .chain(outcome)
        .filter(|recorded| !recorded.trace.is_empty())
        .collect();
    recorded_traces.sort_by_key(|recorded| recorded.step);
    recorded_traces
}

/// Replays all steps up to the newest recorded trace, checking each one along the way.
fn replay_traces(
    recipe: &Recipe,
    dataset: &Dataset,
    recorded_traces: &[RecordedTrace<'_>],
    problems: &mut Vec<String>,
) -> Result<Verified, String> {
    let mut replay = Replay::new(recipe, dataset).ok_or("the data has no samples to train on")?;
    for recorded in recorded_traces {
        while replay.step() < recorded.step {
            replay.advance().map_err(|error| error.to_string())?;
        }
        recorded.compare(&replay.sample_hash(), "the data", problems);
    }
    Ok(Verified {
        step: replay.step().0,
        trace: replay.sample_hash(),
        num_samples: dataset.train_len(),
        num_whole_epochs: replay.num_whole_epochs(),
        num_partial_epoch_samples: replay.num_seen(),
        num_samples_read: None,
        checkpoints: Vec::new(),
    })
}

/// Reads the files of a checkpoint and verifies their hashes.
fn read_files(recorded: &v1::Manifest) -> Result<checkpoint::Files, String> {
    let manifest = Manifest::from(recorded.clone());
    let step = manifest.step;
    let folder = folder_of(recorded);
    let mut files = BTreeMap::new();
    for file in &manifest.files {
        let bytes = checkpoint::read_verified(folder, file)
            .map_err(|error| format!("step {step}: {}", error_chain(&error)))?;
        let content = FileKind::from_file_name(&file.name);
        let content = content
            .ok_or_else(|| format!("step {step}: {:?} is not a checkpoint file", file.name))?;
        files.insert(content.to_string(), bytes.into());
    }
    Ok(files)
}

/// Restores a checkpoint and compares its contents with its manifest.
fn read_back(trainer: &mut Trainer, recorded: &v1::Manifest) -> Result<(), String> {
    let manifest = &Manifest::from(recorded.clone());
    let step = manifest.step;
    let folder = folder_of(recorded);
    let files = read_files(recorded)?;
    let identity = checkpoint_identity(recorded, trainer).to_owned();
    trainer
        .restore(&files, &identity)
        .map_err(|error| format!("step {step}: {}", error_chain(&error)))?;
    let read_error = |error| format!("step {step}: {error}");
    let pairs = [
        ("step", trainer.step().to_string(), step.to_string()),
        (
            "hash of the parameters",
            trainer.parameter_hash().map_err(read_error)?,
            manifest.arena_hash.clone(),
        ),
        (
            "hash of the optimizer state",
            trainer
                .optimizer_hash()
                .map_err(read_error)?
                .unwrap_or_default(),
            manifest.optimizer_hash.clone(),
        ),
        (
            "sample trace",
            trainer.sample_hash(),
            manifest.trace.clone(),
        ),
    ];
    // Ranks that saved their segments without a coordinator could not hash the whole state.
    let is_unknown = |hash: &str| manifest.is_imported() && hash.is_empty();
    let mismatch = pairs
        .into_iter()
        .find(|(_, actual, expected)| actual != expected && !is_unknown(expected));
    mismatch.map_or(Ok(()), |(field, actual, expected)| {
        Err(format!(
            "step {step}: the manifest records the {field} as {expected}, but the checkpoint in \
             {} contains {actual}",
            folder.display()
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use muster_cluster::job::JobDraft;

    use super::*;

    fn digits() -> Recipe {
        let folder = Path::new(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../examples/digits"
        ));
        let text = std::fs::read_to_string(folder.join("mlp.toml")).unwrap();
        let draft = JobDraft::parse(muster_models::schema(), &text, "mlp.toml", "", &[]);
        let digest = Dataset::digest_file(&folder.join("digits.csv.gz")).unwrap();
        let spec = muster_models::check(&draft.unwrap(), folder, &digest).unwrap();
        Recipe::from_spec(&spec).unwrap()
    }

    #[test]
    fn tampered_trace_is_reported_with_its_step() {
        let recipe = digits();
        let dataset = Dataset::load(&recipe.data).unwrap();
        let mut replay = Replay::new(&recipe, &dataset).unwrap();
        let mut traces = vec![replay.sample_hash()];
        for _ in 0..30 {
            replay.advance().unwrap();
            traces.push(replay.sample_hash());
        }
        let recorded = |step, trace| RecordedTrace {
            step: Step(step),
            trace,
            source: "the manifest",
        };
        let mut problems = Vec::new();
        let valid = [recorded(10, &traces[10]), recorded(30, &traces[30])];
        let verified = replay_traces(&recipe, &dataset, &valid, &mut problems).unwrap();
        assert_eq!(problems, [""; 0]);
        // 30 steps of 64 samples are one epoch of 1438 samples plus 482.
        assert_eq!(
            (
                verified.num_whole_epochs,
                verified.num_partial_epoch_samples
            ),
            (1, 482)
        );
        let tampered = [recorded(10, &traces[11]), recorded(30, &traces[30])];
        replay_traces(&recipe, &dataset, &tampered, &mut problems).unwrap();
        assert_eq!(
            problems,
            [format!(
                "step 10: the manifest records the sample trace {}, but the data gives {}",
                traces[11], traces[10]
            )]
        );
    }
}
