//! Finds the checkpoints that a model argument means: those of a job, or those at a path.

use std::path::{Path, PathBuf};

use muster_cluster::ids::JobName;
use muster_job::ModelLocation;
use muster_proto::v1;
use muster_runs::branch::abandoned;
use muster_runs::lock::is_in_use;
use muster_runs::past_runs;
use muster_runs::replay::inputs::needs_download;
use muster_runs::stored_run::StoredRun;

use super::{Intent, JobHandle, JobLookup, held_checkpoints};
use crate::arguments::has_extension;
use crate::failure::Failure;

/// Resolves a model argument. Tries, in order: a file at `path`, the job called `name`, and a
/// directory at `path`.
pub(crate) fn locate_model(
    lookup: &JobLookup,
    name: &str,
    path: &Path,
) -> Result<ModelLocation, Failure> {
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
    if job.user().is_some() && (path.exists() || lookup.cluster.has_no_cluster()) {
        return Ok(literal_path);
    }
    locate_job(lookup, name).or_else(|mut failure| {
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

/// Locates the checkpoints of the job called `name`.
pub(crate) fn locate_job(lookup: &JobLookup, name: &str) -> Result<ModelLocation, Failure> {
    block_on_thread(async {
        let job = lookup
            .resolve(name, Intent::Read)
            .await
            .map_err(|failure| {
                if lookup.local || !lookup.cluster.has_no_cluster() {
                    return failure;
                }
                Failure::bad_input(format!(
                    "no file or run is named {name:?}; `muster runs` lists all runs"
                ))
            })?;
        job.mention_project();
        let location = match job.local_run() {
            Some(run) => locate_in_run(run)?,
            None => locate_in_ledger(&job, &job.ledger().await?)?,
        };
        location.ok_or_else(|| {
            Failure::bad_input(format!(
                "job {} has no checkpoint yet; let it train first",
                job.name
            ))
        })
    })
}

fn locate_in_run(run: &StoredRun) -> Result<Option<ModelLocation>, Failure> {
    let Some(events) = past_runs::events_in(&run.folder, &run.name) else {
        return Ok(None);
    };
    let Some((path, step)) = past_runs::current_checkpoint(&events) else {
        return Ok(None);
    };
    let is_running = is_in_use(&run.folder);
    if !is_running && past_runs::was_submitted_at(&events, step) {
        abandoned::check_newest(&run.name, &path, step)?;
    }
    Ok(Some(ModelLocation { path, is_running }))
}

fn locate_in_ledger(
    job: &JobHandle,
    ledger: &v1::LedgerReply,
) -> Result<Option<ModelLocation>, Failure> {
    let Some(newest) = ledger.manifests.last() else {
        return Ok(None);
    };
    let is_running = ledger.outcome.is_none();
    if needs_download(newest) {
        let path = held_checkpoints::model(job, newest)?;
        return Ok(Some(ModelLocation { path, is_running }));
    }
    let original = PathBuf::from(&newest.folder);
    let current = PathBuf::from(&newest.folder_now);
    let path = if current.is_dir() && !original.is_dir() {
        current
    } else {
        original
    };
    let last_branch = ledger.branches.last();
    if last_branch.is_some_and(|it| it.history > newest.history) {
        abandoned::check_newest(&job.name, &path, newest.step)?;
    }
    abandoned::check_unmarked(&job.name, &path, newest.step)?;
    Ok(Some(ModelLocation { path, is_running }))
}

/// Runs a future on a separate thread, because the synchronous callers may or may not be inside an
/// async runtime.
pub(crate) fn block_on_thread<T: Send>(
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
