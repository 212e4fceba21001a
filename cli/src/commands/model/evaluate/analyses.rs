//! The optional analyses of `muster evaluate`, and the file of its HTML report. They run in this
//! process, even if ranks compute the overall metrics.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use clap::Args;
use muster_cluster::ids::JobName;
use muster_inference::evaluate::Samples;
use muster_inference::groups::{Groups, evaluate_groups};
use muster_inference::subset::Subset;
use muster_inference::{Model, Objective};
use muster_job::keys;

use super::html::{self, Figures};
use super::report::Report;
use crate::arguments::has_extension;
use crate::commands::model::ModelArguments;
use crate::failure::Failure;
use crate::render::output::{eprint_line, escape_control_chars};
use crate::steps::Steps;

/// The options that select analyses.
#[derive(Debug, Args)]
pub(super) struct Analyses {
    /// Also show the metrics for each value of this column (up to 100), or for each quintile of a
    /// numeric column with more than 20 values. The model need not use the column
    #[arg(long, value_name = "COLUMN")]
    by: Option<String>,
    /// Also show the permutation importance of each input
    #[arg(long)]
    importance: bool,
    /// Also show the main metric at several levels of Gaussian noise in the inputs
    #[arg(long)]
    noise: bool,
    /// Also write a self-contained HTML report with charts; implies --importance and --noise
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Random seed for --importance, --noise and --html
    #[arg(long, value_name = "N", default_value_t = 0)]
    seed: u64,
}

/// The results that do not depend on the overall evaluation.
pub(super) struct Prepared {
    groups: Option<Groups>,
    figures: Figures,
}

impl Analyses {
    /// Runs everything that can reject the options, so that a mistake does not cost an evaluation.
    pub(super) fn prepare(
        &self,
        arguments: &ModelArguments,
        model: &Model,
        samples: Samples<'_>,
    ) -> Result<Prepared, Failure> {
        let options = [
            ("--by", self.by.is_some()),
            ("--importance", self.importance),
            ("--noise", self.noise),
        ];
        let used = options.into_iter().find(|(_, is_used)| *is_used);
        if let (Some((option, _)), Some(_)) = (used, model.card().vocabulary) {
            return Err(Failure::bad_input(format!(
                "{option} does not apply to a language model, which reads tokens instead of \
                 columns; remove the option"
            )));
        }
        let mut figures = Figures::default();
        if let Some(file) = &self.html {
            let source = model
                .card()
                .settings
                .get(keys::data::SOURCE.path())
                .map(Path::new);
            let inputs = [Some(&*arguments.model), Some(samples.path()), source];
            check_output(file, inputs.into_iter().flatten())?;
            figures.name = arguments.model.display().to_string();
            figures.history = load_history(arguments, model)?;
        }
        let groups = (self.by.as_ref()).map(|column| evaluate_groups(model, samples, column));
        Ok(Prepared {
            groups: groups.transpose()?,
            figures,
        })
    }

    /// Adds the analyses to the report, and writes its HTML page.
    pub(super) fn run(&self, report: &mut Report<'_>, prepared: Prepared) -> Result<(), Failure> {
        let model = report.model;
        let has_page = self.html.is_some();
        let mut figures = prepared.figures;
        report.groups = prepared.groups;
        if (self.importance || self.noise || has_page) && !report.is_language_model() {
            let num_samples = report.evaluation.num_samples;
            let subset = Subset::draw(model, report.samples, num_samples, self.seed)?;
            if self.importance || has_page {
                report.importance = Some(subset.importance()?);
            }
            if self.noise || has_page {
                report.noise = Some(subset.noise()?);
            }
            match model.objective() {
                Objective::Regression if has_page => figures.points = subset.predicted_values()?,
                Objective::Unsupervised if has_page => figures.scores = subset.scores()?,
                _ => {}
            }
        }
        if let Some(file) = &self.html {
            fs::write(file, html::render(report, &figures))
                .map_err(|error| output_error(file, &error.to_string()))?;
            eprint_line(&escape_control_chars(&format!("wrote {}", file.display())));
        }
        Ok(())
    }
}

fn output_error(file: &Path, problem: &str) -> Failure {
    let message = format!("--html {}: {problem}; choose another file", file.display());
    Failure::bad_input(escape_control_chars(&message))
}

/// Checks that writing the report cannot destroy anything but an earlier HTML file.
fn check_output<'a>(
    file: &Path,
    mut inputs: impl Iterator<Item = &'a Path>,
) -> Result<(), Failure> {
    let Ok(target) = file.canonicalize() else {
        let folder = std::path::absolute(file).ok();
        return match folder.as_deref().and_then(Path::parent) {
            Some(folder) if folder.is_dir() => Ok(()),
            _ => Err(output_error(file, "the folder does not exist")),
        };
    };
    let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    if inputs.any(|input| identity(input) == identity(&target)) {
        return Err(output_error(file, "this is the model or its data"));
    }
    let is_html = has_extension(&target, "html") || has_extension(&target, "htm");
    if target.is_file() && is_html {
        Ok(())
    } else {
        Err(output_error(
            file,
            "it exists, and only .html files are overwritten",
        ))
    }
}

/// Loads the metrics of the job that trained the model, if the argument names a job.
fn load_history(arguments: &ModelArguments, model: &Model) -> Result<Option<Steps>, Failure> {
    let name = arguments.model.to_str().map(str::to_owned);
    let name = name.filter(|name| {
        !arguments.model.is_file()
            && (JobName::new(name).is_ok()
                || !arguments.model.exists() && JobName::from_reference(name).is_some())
    });
    let Some(job) = arguments.job_of_file()?.or(name) else {
        return Ok(None);
    };
    let mut jobs = crate::startup::block_on(async {
        // The report is useful without the curves.
        let steps = Steps::load_all(&arguments.lookup, &[job]).await;
        Ok(steps.unwrap_or_default())
    })?;
    // A directory may have the name of another job, so compare the validation results.
    let is_other_job = |steps: &Steps| {
        model.card().metrics.is_some_and(|score| {
            let mut curve = steps.curve("held_out_loss").into_iter();
            curve.any(|(step, loss)| step == score.step as f64 && loss != score.loss)
        })
    };
    Ok(jobs.pop().filter(|steps| !is_other_job(steps)))
}
