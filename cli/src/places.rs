//! Looks up jobs by name, among local `muster train` runs and in a cluster.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use muster_client::Client;
use muster_cluster::ids::JobName;
use muster_job::ModelLocation;
use muster_proto::v1;

use crate::arguments::state_folder;
use crate::connect::ReadArguments;
use crate::failure::Failure;
use crate::local::is_in_use;
use crate::local::past_runs;
use crate::steps::Steps;

/// The settings that affect a job's results, by key. Empty if they are unknown.
pub(crate) type Settings = BTreeMap<String, String>;

/// The options that select where runs are looked up.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Places {
    /// State directory of `muster train` runs [default: muster in the XDG state directory]
    #[arg(long, value_name = "FOLDER", env = "MUSTER_STATE")]
    pub(crate) state: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) at: ReadArguments,
}

impl Places {
    /// Returns the parent of the state directories of all `muster train` runs.
    pub(crate) fn runs(&self) -> Result<PathBuf, Failure> {
        Ok(state_folder(self.state.as_deref())?.join("train"))
    }

    pub(crate) fn runs_here(&self, job: &str) -> bool {
        self.runs().is_ok_and(|runs| is_in_use(&runs.join(job)))
    }

    pub(crate) async fn steps(&self, jobs: &[String]) -> Result<Vec<Steps>, Failure> {
        let mut steps = Vec::new();
        for job in jobs {
            steps.push(Steps::of(job, &self.at, self.state.as_deref()).await?);
        }
        Ok(steps)
    }

    /// Returns a local run's settings from its last checkpoint.
    pub(crate) fn settings_here(&self, job: &str) -> Option<Settings> {
        let folder = past_runs::checkpoints(&past_runs::events_of(job, self.state.as_deref())?)?;
        Some(muster_job::checkpoint_settings(
            folder.parent()?,
            &JobName::new(job).ok()?,
        ))
    }

    /// Resolves a model argument: a file at `path`, or else the job called `name`, or else a
    /// directory at `path`.
    pub(crate) fn model(&self, name: &str, path: &Path) -> Result<ModelLocation, Failure> {
        let as_it_is = ModelLocation {
            path: path.to_owned(),
            is_running: false,
        };
        if path.is_file() || JobName::new(name).is_err() || name.ends_with(".safetensors") {
            return Ok(as_it_is);
        }
        self.job(name).or_else(|failure| {
            if path.is_dir() {
                Ok(as_it_is)
            } else {
                Err(failure)
            }
        })
    }

    /// Locates a job's checkpoints. An explicitly specified cluster takes precedence over local
    /// runs.
    pub(crate) fn job(&self, job: &str) -> Result<ModelLocation, Failure> {
        let here = past_runs::events_of(job, self.state.as_deref());
        let asks = self.at.is_named() || here.is_none() && !self.at.finds_no_cluster();
        let (folder, is_running) = match (asks.then(|| self.ledger(job)), here) {
            (Some(Ok(ledger)), _) => {
                let folders = ledger
                    .manifests
                    .last()
                    .map(|last| [&last.folder, &last.folder_now].map(PathBuf::from));
                let folder = folders.map(|[then, now]| {
                    if now.is_dir() && !then.is_dir() {
                        now
                    } else {
                        then
                    }
                });
                (folder, ledger.outcome.is_none())
            }
            (_, Some(events)) => (past_runs::checkpoints(&events), self.runs_here(job)),
            (Some(Err(failure)), None) => return Err(failure),
            (None, None) => {
                return Err(Failure::bad_input(format!(
                    "no file or run is named {job:?}; `muster runs` lists all runs"
                )));
            }
        };
        let none = || {
            Failure::bad_input(format!(
                "job {job} has no checkpoint yet; let it train first"
            ))
        };
        Ok(ModelLocation {
            path: folder.ok_or_else(none)?,
            is_running,
        })
    }

    /// Fetches a job's ledger on a separate thread, because job preparation is synchronous and runs
    /// both inside and outside a runtime.
    fn ledger(&self, job: &str) -> Result<v1::LedgerReply, Failure> {
        let ask = || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            runtime.block_on(async { Ok(self.at.client_for_job(job)?.ledger(job).await?) })
        };
        std::thread::scope(|scope| scope.spawn(ask).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// Fetches a job's settings from its cluster.
pub(crate) async fn settings_at(client: &Client, job: &str) -> Option<Settings> {
    let entries = client
        .ledger(job)
        .await
        .ok()?
        .job_spec?
        .table?
        .entries
        .into_iter();
    let deciding = entries.filter(|(_, entry)| entry.decides() != v1::Decides::Nothing);
    Some(deciding.map(|(key, entry)| (key, entry.text)).collect())
}
