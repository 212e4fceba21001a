//! `muster runs`: lists local and cluster runs in one table.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use muster_inference::Score;
use muster_proto::v1;
use muster_runs::name_use::filter_for;
use muster_runs::notice::warning;
use muster_runs::past_runs;
use muster_runs::settings::{Settings, local_settings};
use muster_runs::stored_run::StoredRun;

use crate::connect::ReadArguments;
use crate::failure::{Failure, Outcome};
use crate::render::output::{eprint_line, print_lines};
use crate::render::run_table::{RunSummary, table};

/// List local and cluster runs with their validation metrics and settings
#[derive(Debug, Args)]
#[command(
    after_help = "Only settings and arguments that differ between the runs are shown. Metrics are those at the end of each \
     run, or at BEST STEP for a built-in model with train.best.\n\nExample: muster runs iris \
     --sort accuracy"
)]
pub(crate) struct Runs {
    /// List only runs whose names start with this prefix
    prefix: Option<String>,
    /// Sort by this metric, best first [default: newest first]
    #[arg(long, value_name = "METRIC", value_parser = Score::METRICS)]
    sort: Option<String>,
    /// Print one JSON object per line, with all settings
    #[arg(long)]
    json: bool,
    /// State directory of local runs [default: muster in the XDG state directory]
    #[arg(long, value_name = "FOLDER", env = "MUSTER_STATE")]
    state: Option<PathBuf>,
    #[command(flatten)]
    cluster: ReadArguments,
}

impl Runs {
    pub(crate) async fn run(self) -> Outcome {
        let mut runs = match self.cluster_runs().await {
            Ok(runs) => runs,
            Err(failure) if self.cluster.has_explicit_coordinator() => return Err(failure),
            Err(failure) => {
                eprint_line(&warning!(Service, "{}", failure.text));
                Vec::new()
            }
        };
        for view in past_runs::find(self.state.as_deref())
            .into_iter()
            .filter(|view| self.matches_prefix(view))
        {
            runs.push(summarize(
                "local",
                StoredRun::find(&view.job, self.state.as_deref())
                    .and_then(|run| local_settings(&run)),
                view,
            ));
        }
        runs.sort_by_key(|(time_ms, _)| std::cmp::Reverse(*time_ms));
        let mut runs: Vec<RunSummary> = runs.into_iter().map(|(_, run)| run).collect();
        if let Some(metric) = &self.sort {
            runs.sort_by(|a, b| a.compare_quality(b, metric));
        }
        if runs.is_empty() {
            eprint_line("no matching runs; start one with `muster run train.py`");
        } else {
            print(runs, self.json);
        }
        Ok(ExitCode::SUCCESS)
    }

    fn matches_prefix(&self, view: &v1::JobView) -> bool {
        view.job
            .starts_with(self.prefix.as_deref().unwrap_or_default())
    }

    async fn cluster_runs(&self) -> Result<Vec<(u64, RunSummary)>, Failure> {
        let mut runs = Vec::new();
        let Some(client) = self.cluster.persistent_client()? else {
            return Ok(runs);
        };
        let mut pages = client.job_pages(v1::ListJobsRequest {
            filter: Some(filter_for(self.prefix.as_deref())),
            with_settings: true,
            ..v1::ListJobsRequest::default()
        });
        while let Some(page) = pages.next().await? {
            for mut view in page.jobs.into_iter().filter(|it| self.matches_prefix(it)) {
                let settings = std::mem::take(&mut view.settings);
                runs.push(summarize("cluster", Some(settings), view));
            }
        }
        Ok(runs)
    }
}

/// Returns a run's table entry together with its submission time.
fn summarize(
    location: &'static str,
    settings: Option<Settings>,
    view: v1::JobView,
) -> (u64, RunSummary) {
    let v1::JobView {
        job,
        state,
        reason,
        step,
        outcome,
        submitted_ms,
        ..
    } = view;
    let metrics = outcome.unwrap_or_default().metrics;
    let settings = settings.unwrap_or_default();
    (
        submitted_ms,
        RunSummary {
            job,
            location,
            state,
            reason,
            step,
            metrics,
            settings,
        },
    )
}

pub(crate) fn print(runs: Vec<RunSummary>, is_json: bool) {
    if is_json {
        print_lines(runs.iter().map(|run| serde_json::json!(run).to_string()))
    } else {
        print_lines([table(runs)])
    };
}
