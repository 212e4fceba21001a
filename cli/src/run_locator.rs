//! Looks up jobs by name, among local `muster train` runs and in a cluster.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Args;
use muster_client::Client;
use muster_cluster::ids::JobName;
use muster_job::ModelLocation;
use muster_proto::v1;

use crate::arguments::state_folder;
use crate::branch::abandoned;
use crate::connect::ReadArguments;
use crate::failure::Failure;
use crate::held_checkpoints;
use crate::local::is_in_use;
use crate::local::past_runs;
use crate::local::stored_run::StoredRun;
use crate::project::lookup::Candidates;
use crate::steps::Steps;

/// The settings that affect a job's results, by key. Empty if they are unknown.
pub(crate) type Settings = BTreeMap<String, String>;

/// The options that select where runs are looked up.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct RunLocator {
    /// State directory of local runs [default: muster in the XDG state directory]
    #[arg(long, value_name = "FOLDER", env = "MUSTER_STATE")]
    pub(crate) state: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) cluster: ReadArguments,
}

impl RunLocator {
    /// Returns the parent of the state directories of all `muster train` runs.
    pub(crate) fn runs_dir(&self) -> Result<PathBuf, Failure> {
        Ok(state_folder(self.state.as_deref())?.join("train"))
    }

    /// Returns the stored name of the job that `name` means in the current directory.
    pub(crate) async fn resolve_name(&self, name: &str) -> Result<String, Failure> {
        Ok(Box::pin(self.candidates(name)).await?.choose(name))
    }

    /// Finds the jobs that a name may mean. A local run comes first, unless a cluster is specified.
    async fn candidates(&self, name: &str) -> Result<Candidates, Failure> {
        let runs_dir = self.runs_dir();
        let local = runs_dir.map(|runs_dir| Candidates::of_local_runs(name, &runs_dir));
        let local = local.unwrap_or_default();
        let is_explicit = self.cluster.has_explicit_coordinator();
        if !is_explicit && (!local.is_empty() || self.cluster.has_no_cluster()) {
            return Ok(local);
        }
        let client = self.cluster.client_for_job(name)?;
        match Candidates::of_cluster(name, &client).await {
            Ok(found) if !found.is_empty() => Ok(found),
            Err(error) if past_runs::event_file(name, self.state.as_deref()).is_none() => {
                Err(error.into())
            }
            _ => Ok(local),
        }
    }

    pub(crate) fn is_running_locally(&self, job: &str) -> bool {
        self.runs_dir()
            .is_ok_and(|runs_dir| is_in_use(&runs_dir.join(job)))
    }

    pub(crate) async fn load_steps(&self, jobs: &[String]) -> Result<Vec<Steps>, Failure> {
        let mut steps = Vec::new();
        for job in jobs {
            let job = self.resolve_name(job).await?;
            steps.push(Steps::load(&job, &self.cluster, self.state.as_deref()).await?);
        }
        Ok(steps)
    }

    /// Returns a local run's settings from its last checkpoint, or else from its log.
    pub(crate) fn local_settings(&self, job: &str) -> Option<Settings> {
        past_runs::saved_settings(&self.runs_dir().ok()?, job).or_else(|| {
            let run = StoredRun::find(job, self.state.as_deref())?;
            let settings = run
                .read()
                .ok()?
                .spec
                .table()
                .settings()
                .with_masked_variables();
            let entries = settings.iter();
            Some(
                entries
                    .map(|(key, entry)| (key.to_owned(), entry.text.clone()))
                    .collect(),
            )
        })
    }

    /// Resolves a model argument. Tries, in order: a file at `path`, the job called `name`, and a
    /// directory at `path`.
    pub(crate) fn locate_model(&self, name: &str, path: &Path) -> Result<ModelLocation, Failure> {
        let literal_path = ModelLocation {
            path: path.to_owned(),
            is_running: false,
        };
        let Some(job) = JobName::from_reference(name) else {
            return Ok(literal_path);
        };
        if path.is_file() || has_extension(path, "safetensors") {
            return Ok(literal_path);
        }
        // `USER/NAME` is also a relative path, which comes first.
        if job.user().is_some() && (path.exists() || self.cluster.has_no_cluster()) {
            return Ok(literal_path);
        }
        let candidates = block_on_thread(self.candidates(name));
        let stored = candidates.map(|candidates| candidates.choose_and_explain(name));
        stored
            .and_then(|job| self.locate_job(&job))
            .or_else(|mut failure| {
                if path.is_dir() {
                    return Ok(literal_path);
                }
                if name.contains('/') {
                    failure.text = format!(
                        "no file or folder is named {name:?}, so it was read as USER/JOB: {}",
                        failure.text
                    );
                }
                Err(failure)
            })
    }

    /// Locates a job's checkpoints. An explicitly specified cluster takes precedence over local
    /// runs.
    pub(crate) fn locate_job(&self, job: &str) -> Result<ModelLocation, Failure> {
        let local_events = past_runs::event_file(job, self.state.as_deref());
        let should_query_cluster = self.cluster.has_explicit_coordinator()
            || local_events.is_none() && !self.cluster.has_no_cluster();
        let (folder, is_running) = match (
            should_query_cluster.then(|| self.fetch_ledger(job)),
            local_events,
        ) {
            (Some(Ok(ledger)), _) => {
                let newest = ledger.manifests.last();
                if let Some(held) = newest.filter(|it| held_checkpoints::needs_download(it)) {
                    return Ok(ModelLocation {
                        path: held_checkpoints::model(&self.cluster, job, held)?,
                        is_running: ledger.outcome.is_none(),
                    });
                }
                let folders = ledger
                    .manifests
                    .last()
                    .map(|last| [&last.folder, &last.folder_now].map(PathBuf::from));
                let folder = folders.map(|[original, current]| {
                    if current.is_dir() && !original.is_dir() {
                        current
                    } else {
                        original
                    }
                });
                if let Some((folder, newest)) = folder.as_ref().zip(newest)
                    && ledger
                        .branches
                        .last()
                        .is_some_and(|it| it.history > newest.history)
                {
                    abandoned::check_newest(job, folder, newest.step)?;
                }
                if let Some((folder, newest)) = folder.as_ref().zip(newest) {
                    abandoned::check_unmarked(job, folder, newest.step)?;
                }
                (folder, ledger.outcome.is_none())
            }
            (_, Some(events)) => {
                let checkpoint = past_runs::current_checkpoint(&events);
                let is_running = self.is_running_locally(job);
                if let Some((folder, step)) = &checkpoint
                    && !is_running
                    && past_runs::was_submitted_at(&events, *step)
                {
                    abandoned::check_newest(job, folder, *step)?;
                }
                (checkpoint.map(|(folder, _)| folder), is_running)
            }
            (Some(Err(failure)), None) => return Err(failure),
            (None, None) => {
                return Err(Failure::bad_input(format!(
                    "no file or run is named {job:?}; `muster runs` lists all runs"
                )));
            }
        };
        let no_checkpoint = || {
            Failure::bad_input(format!(
                "job {job} has no checkpoint yet; let it train first"
            ))
        };
        Ok(ModelLocation {
            path: folder.ok_or_else(no_checkpoint)?,
            is_running,
        })
    }

    /// Fetches a job's ledger, the record of its steps and checkpoints.
    fn fetch_ledger(&self, job: &str) -> Result<v1::LedgerReply, Failure> {
        block_on_thread(async { Ok(self.cluster.client_for_job(job)?.ledger(job).await?) })
    }
}

/// Runs a future on a separate thread, because the synchronous callers may or may not be inside an
/// async runtime.
fn block_on_thread<T: Send>(
    future: impl Future<Output = Result<T, Failure>> + Send,
) -> Result<T, Failure> {
    let run = || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(future)
    };
    std::thread::scope(|scope| scope.spawn(run).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Fetches a job's settings from its cluster.
pub(crate) async fn fetch_settings(client: &Client, job: &str) -> Option<Settings> {
    let entries = client
        .ledger(job)
        .await
        .ok()?
        .job_spec?
        .table?
        .entries
        .into_iter();
    // `decides` is the part of the job that a setting affects.
    let result_affecting = entries.filter(|(_, entry)| entry.decides() != v1::Decides::Nothing);
    Some(
        result_affecting
            .map(|(key, entry)| (key, entry.text))
            .collect(),
    )
}

/// Whether a file name has this extension, in any case.
pub(crate) fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension()
        .is_some_and(|actual| actual.eq_ignore_ascii_case(extension))
}
