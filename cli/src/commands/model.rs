//! Commands that use a trained model, and the options that select the model. Also contains
//! `muster export`.

mod evaluate;
mod predict;
mod sample;

use std::io::ErrorKind;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use muster_cluster::error_chain;
use muster_cluster::job::is_url;
use muster_inference::{
    Error, GroupCheckpoint, Model, ParameterChoice, ProgramWeights, SavedModel,
};
use muster_runs::notice::warning;

pub(crate) use self::evaluate::Evaluate;
pub(crate) use self::predict::Predict;
pub(crate) use self::sample::Sample;
use crate::arguments::{has_extension, parse_nonzero};
use crate::failure::{Failure, Outcome};
use crate::job_handle::{JobLookup, locate_job, locate_model};
use crate::jobfile;
use crate::render::output::{eprint_line, escape_control_chars, print_lines};
use crate::render::report::format_metrics;

/// The options that select a model.
#[derive(Debug, Args)]
struct ModelArguments {
    /// A job name, a job file, an exported model, or a checkpoint directory; the last two may be
    /// URLs
    #[arg(value_name = "JOB|FILE")]
    model: PathBuf,
    /// Use the job's latest parameters instead of those with the best validation result
    #[arg(long)]
    newest: bool,
    /// Number of compute threads [default: one per core]
    #[arg(long, value_name = "N", value_parser = parse_nonzero::<NonZero<u8>>)]
    threads: Option<NonZero<u8>>,
    #[command(flatten)]
    lookup: JobLookup,
}

impl ModelArguments {
    /// Loads the model and prints a summary of it to stderr.
    fn open(&self) -> Result<Model, Failure> {
        self.build(self.open_files()?)
    }

    fn open_files(&self) -> Result<SavedModel, Failure> {
        if let Some(threads) = self.threads {
            muster_inference::use_threads(threads.get().into());
        }
        let location = match self.job_of_file()? {
            Some(job) => locate_job(&self.lookup, &job)?,
            None => locate_model(&self.lookup, &self.model.to_string_lossy(), &self.model)?,
        };
        let choice = if self.newest {
            ParameterChoice::Newest
        } else {
            ParameterChoice::Best
        };
        Ok(location.open(choice)?)
    }

    /// Returns the job's name if the argument is a job file.
    fn job_of_file(&self) -> Result<Option<String>, Failure> {
        let name = || jobfile::job_name_from_file(&self.model, &[], &self.lookup.runs_dir()?);
        has_extension(&self.model, "toml").then(name).transpose()
    }

    fn build(&self, saved: SavedModel) -> Result<Model, Failure> {
        let model = Model::from_saved(saved)?;
        let name = self.model.display();
        let card = model.card();
        let best = if card.best.is_some_and(|best| best.step == card.step) {
            " (best)"
        } else {
            ""
        };
        let metrics = card
            .metrics
            .map(|score| format!("; validation {}", format_metrics(&score.metrics())));
        eprint_line(&escape_control_chars(&format!(
            "{name}: {} at step {}{best}{}",
            card.family,
            card.step,
            metrics.unwrap_or_default()
        )));
        Ok(model)
    }
}

/// Converts the result of writing output to an outcome. A closed pipe, as with `head`, is not a
/// failure.
fn ignore_broken_pipe(result: Result<(), Error>) -> Outcome {
    match result {
        Err(Error::Output(error)) if error.kind() == ErrorKind::BrokenPipe => {}
        result => result?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Export a model as a self-contained safetensors file
#[derive(Debug, Args)]
#[command(
    after_help = "For a muster.Run program, the file always has the keys of its state_dict.\n\nExample: muster export iris iris.safetensors --pytorch"
)]
pub(crate) struct Export {
    #[command(flatten)]
    model: ModelArguments,
    /// The file or URL to write
    #[arg(value_name = "OUT.safetensors")]
    out: PathBuf,
    /// Use PyTorch's parameter names and shapes, for load_state_dict
    #[arg(long)]
    pytorch: bool,
    /// For a job with --group-size: write a new directory with the weights and the optimizer state,
    /// for torch.distributed.checkpoint
    #[arg(long)]
    dcp: bool,
}

impl Export {
    pub(crate) fn run(self) -> Outcome {
        let out = escape_control_chars(&self.out.to_string_lossy());
        let may_replace = has_extension(&self.out, "safetensors");
        let exists = || {
            Failure::bad_input(format!(
                "{out} exists, and only .safetensors files are overwritten; choose another name"
            ))
        };
        if self.dcp && (self.out.exists() || is_url(&out)) {
            return Err(Failure::bad_input(format!(
                "--dcp cannot write to {out}; name a local directory that does not exist yet"
            )));
        }
        if let Some(url) = self.out.to_str().filter(|text| is_url(text)) {
            let refused = |error| Failure::bad_input(error_chain(&error));
            let (store, name) = muster_storage::open_parent(url).map_err(refused)?;
            if !may_replace && store.head(&name).map_err(refused)?.is_some() {
                return Err(exists());
            }
            let folder = tempfile::tempdir()?;
            let file = folder.path().join("model.safetensors");
            self.write(&file)?;
            let uploaded = store.put(&name, &[&std::fs::read(file)?]);
            uploaded.map_err(|error| Failure::failed(error_chain(&error)))?;
        } else if self.out.exists() && !(self.out.is_file() && may_replace) {
            return Err(exists());
        } else {
            self.write(&self.out)?;
        }
        print_lines([format!("wrote {out}")]);
        Ok(ExitCode::SUCCESS)
    }

    fn write(&self, file: &Path) -> Result<(), Failure> {
        let saved = self.model.open_files()?;
        let name = self.model.model.display();
        let announce = |step: u64| {
            eprint_line(&format!(
                "{name}: weights of a muster.Run program at step {step}"
            ));
        };
        let warnings = if let Some(checkpoint) = GroupCheckpoint::from_saved(&saved)? {
            announce(saved.step.unwrap_or_default());
            if self.dcp {
                checkpoint.export_folder(file)?;
            } else {
                checkpoint.export_weights(file)?;
            }
            checkpoint.warnings()
        } else if self.dcp {
            return Err(Failure::bad_input(format!(
                "{name} is not the checkpoint of a job with --group-size; export it without --dcp"
            )));
        } else if let Some(weights) = ProgramWeights::from_checkpoint(&saved)? {
            announce(weights.step);
            weights.export(file)?;
            weights.warnings
        } else {
            self.model.build(saved)?.export(file, self.pytorch)?;
            Vec::new()
        };
        for warning in &warnings {
            eprint_line(&warning!(Service, "{}", escape_control_chars(warning)));
        }
        Ok(())
    }
}
