//! `muster runs`: the runs of this machine and of a cluster in one list.

use std::process::ExitCode;

use clap::Args;
use muster_proto::v1;

use crate::failure::{Failure, Outcome};
use crate::local::past_runs;
use crate::places::{Places, Settings, settings_at};
use crate::render::output::{eprint_line, print_lines};
use crate::render::run_table::{Listed, table};

/// List runs, here and on a cluster, with their held-out metrics and the settings that differ
#[derive(Debug, Args)]
#[command(after_help = "\
Metrics are those at the end of a run: of the step BEST, where it keeps its best parameters.

Example: muster runs iris --sort accuracy")]
pub(crate) struct Runs {
    /// Only runs whose names begin so
    prefix: Option<String>,
    /// The best first [default: the newest first]
    #[arg(long, value_name = "METRIC", value_parser = ["accuracy", "loss"])]
    sort: Option<String>,
    /// Print one JSON object a line, with all settings
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    places: Places,
}

impl Runs {
    pub(crate) async fn run(self) -> Outcome {
        let mut runs = match self.of_cluster().await {
            Ok(runs) => runs,
            Err(failure) if self.places.at.is_named() => return Err(failure),
            Err(failure) => {
                eprint_line(&format!("warning: {}", failure.text));
                Vec::new()
            }
        };
        for mut view in past_runs::find(self.places.state.as_deref())
            .into_iter()
            .filter(|view| self.wants(view))
        {
            if self.places.runs_here(&view.job) {
                (view.state, view.reason) = ("running".to_owned(), String::new());
            }
            runs.push(listed("local", self.places.settings_here(&view.job), view));
        }
        runs.sort_by_key(|(time_ms, _)| std::cmp::Reverse(*time_ms));
        let mut runs: Vec<Listed> = runs.into_iter().map(|(_, run)| run).collect();
        if let Some(metric) = &self.sort {
            runs.sort_by(|one, other| one.rank(other, metric == "accuracy"));
        }
        if runs.is_empty() {
            eprint_line("there is no such run; `muster train JOB.toml` makes one");
        } else {
            print(&runs, self.json);
        }
        Ok(ExitCode::SUCCESS)
    }

    fn wants(&self, view: &v1::JobView) -> bool {
        view.job
            .starts_with(self.prefix.as_deref().unwrap_or_default())
    }

    async fn of_cluster(&self) -> Result<Vec<(u64, Listed)>, Failure> {
        let mut runs = Vec::new();
        if let Some(client) = self.places.at.lasting_client()? {
            for view in client
                .whole_jobs()
                .await?
                .into_iter()
                .filter(|view| self.wants(view))
            {
                runs.push(listed(
                    "cluster",
                    settings_at(&client, &view.job).await,
                    view,
                ));
            }
        }
        Ok(runs)
    }
}

/// A run with its time.
fn listed(place: &'static str, settings: Option<Settings>, view: v1::JobView) -> (u64, Listed) {
    let v1::JobView {
        job,
        state,
        reason,
        step,
        outcome,
        submitted_ms,
        ..
    } = view;
    let (metrics, settings) = (
        outcome.unwrap_or_default().metrics,
        settings.unwrap_or_default(),
    );
    (
        submitted_ms,
        Listed {
            job,
            place,
            state,
            reason,
            step,
            metrics,
            settings,
        },
    )
}

pub(crate) fn print(runs: &[Listed], is_json: bool) {
    match is_json {
        true => print_lines(runs.iter().map(|run| serde_json::json!(run).to_string())),
        false => print_lines([table(runs)]),
    };
}
