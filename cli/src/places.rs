//! Where a job's name is looked up: among the runs of `muster train` on this machine, and in a cluster.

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

/// What decides a job's course, by key; empty where it is not known.
pub(crate) type Settings = BTreeMap<String, String>;

/// The options of a command about runs.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct Places {
    /// Where runs of `muster train` keep their state [default: muster in the XDG state folder]
    #[arg(long, value_name = "FOLDER", env = "MUSTER_STATE")]
    pub(crate) state: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) at: ReadArguments,
}

impl Places {
    /// The folder with a state folder for each run of `muster train`.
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

    /// The settings of a run on this machine, by its last checkpoint.
    pub(crate) fn settings_here(&self, job: &str) -> Option<Settings> {
        let folder = past_runs::checkpoints(&past_runs::events_of(job, self.state.as_deref())?)?;
        Some(muster_job::checkpoint_settings(
            folder.parent()?,
            &JobName::new(job).ok()?,
        ))
    }

    /// The model that a person means: a file at `path`, or else the job called `name`, or else a folder at `path`.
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

    /// The checkpoints of a job. One of a cluster that is named comes before one of this machine.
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
                    "there is no file {job:?}, and no run of that name; `muster runs` lists them"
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

    /// Asks on a thread of its own: job files are read without waiting, within a runtime and outside one.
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

/// The settings of a job as its cluster has them.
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
