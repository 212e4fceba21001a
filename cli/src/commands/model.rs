//! The commands that use a trained model, and how they find it. `muster export` is here, the others have a file each.

mod evaluate;
mod predict;
mod sample;

use std::io::ErrorKind;
use std::num::NonZero;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use muster_inference::{Error, Model, Which};

pub(crate) use self::evaluate::Evaluate;
pub(crate) use self::predict::Predict;
pub(crate) use self::sample::Sample;
use crate::arguments::at_least_one;
use crate::failure::{Failure, Outcome};
use crate::jobfile;
use crate::places::Places;
use crate::render::output::{eprint_line, plain, print_lines};

/// The options that say which model is meant.
#[derive(Debug, Args)]
struct ModelArguments {
    /// A job by its name or its file, an exported file, or a folder with checkpoints
    #[arg(value_name = "JOB|FILE")]
    model: PathBuf,
    /// Use a job's newest parameters, and not its best
    #[arg(long)]
    newest: bool,
    /// How many threads compute [default: one per processor]
    #[arg(long, value_name = "N", value_parser = at_least_one::<NonZero<u8>>)]
    threads: Option<NonZero<u8>>,
    #[command(flatten)]
    places: Places,
}

impl ModelArguments {
    /// Opens the model, and says which one it is.
    fn open(&self) -> Result<Model, Failure> {
        if let Some(threads) = self.threads {
            muster_inference::use_threads(threads.get().into());
        }
        let name = self.model.to_string_lossy();
        let located = match name.ends_with(".toml") {
            true => self
                .places
                .job(&jobfile::name_in(&self.model, &[], &self.places.runs()?)?)?,
            false => self.places.model(&name, &self.model)?,
        };
        let model = Model::open(
            &located.path,
            if self.newest {
                Which::Newest
            } else {
                Which::Best
            },
        )?;
        let card = model.card();
        let best = if card.best.is_some_and(|best| best.step == card.step) {
            ", its best"
        } else {
            ""
        };
        let metrics = card.metrics.map(|score| {
            format!(
                "; held-out accuracy {:.2} %, loss {:.4}",
                100.0 * score.accuracy,
                score.loss
            )
        });
        eprint_line(&plain(&format!(
            "{name}: {} of step {}{best}{}",
            card.family,
            card.step,
            metrics.unwrap_or_default()
        )));
        Ok(model)
    }
}

/// The end of a command that writes results: a reader that has had enough, as `head` does, is no failure.
fn ended(written: Result<(), Error>) -> Outcome {
    match written {
        Err(Error::Output(error)) if error.kind() == ErrorKind::BrokenPipe => {}
        written => written?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Write a model as one file, which says all that is needed to use it
#[derive(Debug, Args)]
#[command(after_help = "Example: muster export iris iris.safetensors --pytorch")]
pub(crate) struct Export {
    #[command(flatten)]
    model: ModelArguments,
    /// The file to write
    #[arg(value_name = "OUT.safetensors")]
    out: PathBuf,
    /// With the names and shapes of PyTorch's modules, for load_state_dict
    #[arg(long, alias = "torch")]
    pytorch: bool,
}

impl Export {
    pub(crate) fn run(self) -> Outcome {
        let out = plain(&self.out.to_string_lossy());
        if self.out.exists() && !(self.out.is_file() && out.ends_with(".safetensors")) {
            return Err(Failure::bad_input(format!(
                "{out} is there, and only files that end with .safetensors are replaced; name another one"
            )));
        }
        self.model.open()?.export(&self.out, self.pytorch)?;
        print_lines([format!("wrote {out}")]);
        Ok(ExitCode::SUCCESS)
    }
}
