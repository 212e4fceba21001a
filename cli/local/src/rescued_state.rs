//! Makes a checkpoint of the state that ranks have saved after they lost the first node (ADR 69).

use std::path::Path;

use muster_cluster::error_chain;
use muster_cluster::ids::FolderId;
use muster_cluster::job::JobSpec;
use muster_cluster::state::Manifest;
use muster_coordinator::StoredJob;
use muster_job::checkpoint::{self, CheckpointError, Description, FileRef, Receipts};
use muster_proto::v1;
use muster_runs::failure::Failure;
use muster_runs::notice::{self, WarningKind};
use muster_runs::request::JobRequest;
use muster_runs::stored_run::StoredRun;

/// Verifies and describes the newest such state in `checkpoints`. If there is one, returns the
/// checkpoints to submit. The coordinators of the run in `folder` must not be running yet.
pub(crate) async fn recover(
    request: &JobRequest,
    folder: &Path,
    checkpoints: Option<&Path>,
) -> Result<Option<v1::Found>, Failure> {
    let resumes = !request.is_fresh && request.branch.is_none();
    let Some(checkpoints) = checkpoints.filter(|_| resumes).map(Path::to_owned) else {
        return Ok(None);
    };
    let request = Box::new(request.clone());
    let folder = folder.to_owned();
    let (sender, result) = tokio::sync::oneshot::channel();
    // Hashing can take minutes, and must delay neither heartbeats nor an exit.
    std::thread::Builder::new()
        .name("recover".to_owned())
        .spawn(move || drop(sender.send(recover_blocking(&request, &folder, &checkpoints))))?;
    result.await.map_err(std::io::Error::other)?
}

fn recover_blocking(
    request: &JobRequest,
    folder: &Path,
    checkpoints: &Path,
) -> Result<Option<v1::Found>, Failure> {
    let newest = describe_newest(&request.job.spec, folder, checkpoints).map_err(|error| {
        Failure::failed(format!(
            "{}\nthe job may have a checkpoint there; fix this to resume from it, or pass --fresh \
             to start from step 0",
            error_chain(&error)
        ))
    })?;
    let Some(Manifest { step, folder, .. }) = newest else {
        return Ok(None);
    };
    notice::status(&format!(
        "recovered step {step}, which the other nodes saved after they lost the first one"
    ));
    let owner = muster_client::user_name();
    let is_own = |it: &Description| it.manifest.folder == folder;
    Ok((request.job).find_checkpoints_where(&owner, checkpoints, &is_own)?)
}

fn describe_newest(
    spec: &JobSpec,
    folder: &Path,
    checkpoints: &Path,
) -> Result<Option<Manifest>, CheckpointError> {
    let folders = Receipts::find(checkpoints, &spec.name)?;
    if folders.is_empty() {
        return Ok(None);
    }
    // The log may have been lost with the first node. The job then resumes its latest run.
    let stored = StoredRun::new(spec.name.as_str(), folder).read().ok();
    let owner = muster_client::user_name();
    let can_resume = |it: &Description| {
        let spec = spec.clone().continuing(&it.settings);
        it.job == spec.name
            && !it.provenance.is_foreign_to(&owner)
            && it.settings.can_resume_with(&spec.table().settings())
    };
    let latest = checkpoint::newest(checkpoints, Some(&spec.name), can_resume)?;
    let is_in_latest_run = |it: &Description| {
        latest.as_ref().is_none_or(|latest| {
            it.provenance.stamp_ms > latest.provenance.stamp_ms
                || latest.manifests[0].folder == it.manifest.folder
        })
    };
    let accepts = |it: &Description| {
        can_resume(it)
            && match &stored {
                Some(job) => continues(job, &it.manifest),
                None => is_in_latest_run(it),
            }
    };
    let assembled = folders
        .iter()
        .filter_map(|it| it.assemble(accepts, is_intact));
    let Some(mut newest) = assembled.max_by_key(|it| it.provenance.stamp_ms) else {
        return Ok(None);
    };
    if let Some(entry) = stored.and_then(|job| job.files) {
        newest.provenance.job_id = Some(entry.files.id);
    }
    checkpoint::describe(Path::new(&newest.manifest.folder), &newest)?;
    Ok(Some(newest.manifest))
}

/// Whether a state continues the job. `--fresh` changes the job's folder, and a rewind, a fallback
/// or another start changes its history.
fn continues(job: &StoredJob, state: &Manifest) -> bool {
    let mut folders = job.files.iter().flat_map(|entry| &entry.files.folders);
    folders.any(|own| FolderId::of_folder(own) == FolderId::of_folder(&state.folder))
        && state.history.0 >= job.ledger.history
        && job.ledger.manifests.iter().all(|it| it.step < state.step.0)
}

fn is_intact(folder: &Path, file: &FileRef) -> bool {
    let verified = checkpoint::map_verified(folder, file, &[]);
    if let Err(error) = &verified {
        notice::warn(
            WarningKind::Service,
            &format!(
                "ignoring a file that was saved without the first node: {}",
                error_chain(error)
            ),
        );
    }
    verified.is_ok()
}
