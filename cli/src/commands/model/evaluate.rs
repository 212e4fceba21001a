//! `muster evaluate`: evaluates a model, either in this process or on several ranks. Each rank runs
//! this same command on its share of the samples.

mod analyses;
mod html;
mod json;
mod report;
mod tables;
mod text;

use std::fs;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use muster_cluster::job::is_url;
use muster_inference::evaluate::{Evaluation, Samples, Share, evaluate};
use muster_inference::{Model, Objective};
use muster_job::keys;
use muster_local::signals::Signals;
use muster_proto::JobState;
use muster_runs::notice::warning;
use muster_runs::state::state_folder;
use muster_storage::local_copy::with_origins;

use self::analyses::{Analyses, Prepared};
use self::report::Report;
use super::ModelArguments;
use crate::arguments::parse_nonzero;
use crate::child_run::ChildRun;
use crate::failure::{Failure, INTERRUPTED, Outcome};
use crate::render::output::{eprint_line, escape_control_chars, print_lines};

/// Evaluate a model: its metrics overall and per class or target, and its worst rows
#[derive(Debug, Args)]
#[command(after_help = "\
Examples: muster evaluate iris
          muster evaluate iris --by region --html report.html
          muster evaluate model.safetensors test.csv --nproc 8 --hosts b,c,d")]
pub(crate) struct Evaluate {
    #[command(flatten)]
    model: ModelArguments,
    /// A labelled table, a folder of images or a text file; may be a URL [default: the job's
    /// validation set]
    data: Option<PathBuf>,
    /// The sheet of a workbook [default: the one with the training sheet's name, or else the first
    /// with the model's columns]
    #[arg(long, value_name = "NAME", requires = "data", conflicts_with_all = ["held_out", "workers"])]
    sheet: Option<String>,
    /// The encoding of a text file, such as windows-1252 [default: UTF-8]
    #[arg(long, value_name = "LABEL", requires = "data")]
    encoding: Option<String>,
    /// Treat DATA as the training file and evaluate only its validation split
    #[arg(long = "validation")]
    held_out: bool,
    /// Number of rows to show with the largest errors or the highest scores
    #[arg(long, value_name = "N", default_value_t = 10)]
    worst: usize,
    #[command(flatten)]
    analyses: Analyses,
    /// Distribute the samples over this many ranks; results are identical [default: use threads in
    /// this process]
    #[arg(long = "nproc", value_name = "N", value_parser = parse_nonzero::<NonZero<u16>>)]
    workers: Option<NonZero<u16>>,
    /// Additional machines for the ranks, as in `muster train`
    #[arg(long, value_name = "HOST", value_delimiter = ',', requires = "workers")]
    hosts: Vec<String>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Run as one of the ranks and write the result to this directory
    #[arg(long, hide = true, requires = "workers")]
    share_in: Option<PathBuf>,
}

impl Evaluate {
    pub(crate) fn run(self) -> Outcome {
        let mut model = self.model.open()?;
        if let Some(sheet) = &self.sheet {
            model.select_sheet(sheet)?;
        }
        if let Some(label) = &self.encoding {
            model.select_encoding(label);
        }
        let location = match (
            &self.data,
            model.card().settings.get(keys::data::SOURCE.path()),
        ) {
            (Some(location), _) => location.as_path(),
            (None, Some(source)) => Path::new(source),
            (None, None) => {
                return Err(Failure::bad_input(
                    "an exported model does not record its data source; specify a data \
                     file, with --validation if the model was trained on it",
                ));
            }
        };
        let data = muster_job::local_data(location)?;
        let samples = if self.held_out || self.data.is_none() {
            Samples::HeldOut(&data)
        } else {
            Samples::All(&data)
        };
        let num_ranks = self.workers.map_or(1, |number| number.get().into());
        let evaluate_rank = |rank| {
            evaluate(&model, samples, Share { rank, num_ranks }, self.worst).map_err(Failure::from)
        };
        if let Some(folder) = &self.share_in {
            let rank = std::env::var("RANK")
                .ok()
                .and_then(|rank| rank.parse().ok())
                .unwrap_or(0);
            // Write a data error to the result file instead of failing, because restarting the rank
            // would not fix the error.
            let result = evaluate_rank(rank).map_err(|failure| with_origins(&failure.text));
            fs::write(
                folder.join(rank.to_string()),
                serde_json::json!(result).to_string(),
            )?;
            return Ok(ExitCode::SUCCESS);
        }
        let prepared = self.analyses.prepare(&self.model, &model, samples)?;
        let report = |results| self.report(&model, samples, results, prepared);
        match num_ranks {
            1 => report(vec![evaluate_rank(0)?]),
            _ => crate::startup::block_on(async {
                let mut signals = Signals::new()?;
                let ranks = self.run_on_ranks(&model, samples, location, num_ranks, &mut signals);
                let Some(results) = ranks.await? else {
                    return Ok(ExitCode::from(INTERRUPTED));
                };
                // The handlers stay installed, so they must now end the analyses.
                tokio::spawn(async move {
                    signals.next().await;
                    std::process::exit(INTERRUPTED.into());
                });
                report(results)
            }),
        }
    }

    /// Returns the result of each rank, or `None` if the user interrupted them. `location` is the
    /// path or URL of the samples.
    async fn run_on_ranks(
        &self,
        model: &Model,
        samples: Samples<'_>,
        location: &Path,
        num_ranks: usize,
        signals: &mut Signals,
    ) -> Result<Option<Vec<Evaluation>>, Failure> {
        let state = state_folder(self.model.lookup.state())?;
        fs::create_dir_all(&state)?;
        let folder = tempfile::Builder::new()
            .prefix("evaluate-")
            .tempdir_in(&state)?;
        // Export once so that all ranks use the same parameters, even if the job is still training.
        let file = folder.path().join("model.safetensors");
        model.export(&file, false)?;
        let data = if is_url(&location.to_string_lossy()) {
            location.to_owned()
        } else {
            std::path::absolute(location)?
        };
        let mut command = ChildRun::command("run")?;
        command
            .args([
                "--name=evaluate",
                &format!("--nproc={num_ranks}"),
                "--state",
            ])
            .arg(folder.path());
        command.args(self.hosts.iter().map(|host| format!("--hosts={host}")));
        command
            .arg("--")
            .arg(std::env::current_exe()?)
            .arg("evaluate")
            .args([file, data]);
        command.args(matches!(samples, Samples::HeldOut(_)).then_some("--validation"));
        command.args(self.encoding.iter().map(|it| format!("--encoding={it}")));
        command.args([
            format!("--nproc={num_ranks}"),
            format!("--worst={}", self.worst),
        ]);
        command.arg(format!(
            "--threads={}",
            self.model.threads.map_or(1, NonZero::get)
        ));
        command.arg("--share-in").arg(folder.path());
        let summary = ChildRun::start(command)?
            .wait(async {
                signals.next().await;
            })
            .await;
        match JobState::parse(&summary.state) {
            Some(JobState::Completed) => {}
            Some(JobState::Interrupted) => return Ok(None),
            _ => {
                return Err(Failure::failed(format!(
                    "the ranks failed: {}",
                    summary.reason
                )));
            }
        }
        let read = |rank: usize| {
            let bytes = fs::read(folder.path().join(rank.to_string()))?;
            let result: Result<Evaluation, String> =
                serde_json::from_slice(&bytes).map_err(std::io::Error::from)?;
            result.map_err(Failure::bad_input)
        };
        (0..num_ranks).map(read).collect::<Result<_, _>>().map(Some)
    }

    fn report(
        &self,
        model: &Model,
        samples: Samples<'_>,
        partial_results: Vec<Evaluation>,
        prepared: Prepared,
    ) -> Outcome {
        let evaluation = Evaluation::merge(partial_results, self.worst);
        let card = model.card();
        for warning in &evaluation.warnings {
            eprint_line(&warning!(Service, "{warning}"));
        }
        if evaluation.num_samples == 0 {
            let expected = match model.objective() {
                _ if card.vocabulary.is_some() => "more tokens than model.context",
                Objective::Unsupervised => "rows without missing values",
                _ => "labelled rows",
            };
            return Err(Failure::bad_input(format!(
                "{}: nothing to evaluate; expected {expected}",
                samples.path().display()
            )));
        }
        let mut report = Report::new(model, samples, evaluation)?;
        for warning in report.warnings() {
            eprint_line(&warning!(Service, "{}", escape_control_chars(&warning)));
        }
        self.analyses.run(&mut report, prepared)?;
        print_lines([if self.json {
            json::render(&report).to_string()
        } else {
            text::render(&report)
        }]);
        Ok(ExitCode::SUCCESS)
    }
}
