//! Copies a checkpoint into a new folder: for a fork, which then never depends on its parent's files,
//! or for a rewind to a step that had no checkpoint.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use muster_cluster::copies::COORDINATORS;
use muster_cluster::error_chain;
use muster_cluster::ids::{FolderId, Generation};
use muster_cluster::job::JobSpec;
use muster_cluster::state::{Manifest, Provenance};
use muster_job::checkpoint::{self, Description};
use muster_proto::v1;
use muster_rank::folder_of;
use muster_storage::TemporaryFolder;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use super::{Source, remove_copy};
use crate::failure::Failure;
use crate::lock::lock;
use crate::replay::inputs::download;

/// Returns the parent of a fork's checkpoint folders, if it is known.
#[must_use]
pub fn root(source: &Source, fork: &JobSpec) -> Option<PathBuf> {
    let default = match source.cluster() {
        Some(_) => source
            .job
            .ledger
            .manifests
            .last()
            .and_then(|newest| Some(Path::new(&newest.folder_now).parent()?.to_owned())),
        None => Some(source.runs_dir.join(fork.name.as_str()).join("checkpoints")),
    };
    fork.checkpoint.folder.clone().or(default)
}

/// The checkpoint to copy.
#[derive(Debug)]
pub enum Original {
    Saved(v1::Manifest),
    /// That of the last kept step, which this machine first replays.
    Replayed,
}

/// Gives `job` its own copy of a checkpoint.
///
/// # Errors
/// Returns an error if the checkpoint cannot be replayed, read or stored.
pub async fn prepare(
    source: &Source,
    job: &JobSpec,
    original: Original,
) -> Result<Description, Failure> {
    let scratch = TemporaryFolder::new("muster-branch-")?;
    let original = match original {
        Original::Saved(manifest) => manifest,
        Original::Replayed => {
            let saved = Box::pin(source.replay_to(source.step, Some(scratch.path()))).await?;
            saved.ok_or_else(|| Failure::failed("the replay has saved no checkpoint"))?
        }
    };
    // Ctrl-C takes effect after the copy, which is then removed.
    let mut interrupts = signal(SignalKind::interrupt())?;
    let copy = Box::pin(create(source, job, original, scratch.path())).await?;
    drop(scratch);
    tokio::task::yield_now().await;
    if timeout(Duration::ZERO, interrupts.recv()).await.is_ok() {
        remove_copy(&copy.manifest);
        return Err(Failure::interrupted("interrupted; nothing was changed"));
    }
    Ok(copy)
}

/// Copies a checkpoint to where the job's ranks can read it. `scratch` is an empty folder.
async fn create(
    source: &Source,
    fork: &JobSpec,
    mut original: v1::Manifest,
    scratch: &Path,
) -> Result<Description, Failure> {
    let job = &source.job;
    let name = fork.name.as_str();
    let has_holders = |it: &v1::Manifest| it.files.iter().any(|file| !file.holders.is_empty());
    let is_unshared = has_holders(&original) || job.ledger.manifests.iter().any(has_holders);
    original.folder = folder_of(&original).display().to_string();
    // A cluster with several users keeps each job's folder private.
    let mode = fs::metadata(&original.folder).map_or(0o700, |it| it.permissions().mode());
    Box::pin(download(job, &mut original, scratch)).await?;

    let id = FolderId(u32::from_be_bytes(muster_security::random()?));
    let root = root(source, fork).unwrap_or_default();
    let folder = root.join(format!("{name}-{id}"));
    let is_bucket = checkpoint::is_bucket(&root);
    let mut manifest = Manifest {
        history: Manifest::IMPORTED,
        generation: Generation(0),
        folder: folder.display().to_string(),
        ..Manifest::from(original.clone())
    };
    if manifest.identity.is_empty() {
        manifest.identity.clone_from(&job.spec.work.identity);
    }
    // Only the parent's own folder is known to be shared with the workers.
    let is_shared = !is_unshared
        && fork.checkpoint.folder == job.spec.checkpoint.folder
        && job
            .ledger
            .manifests
            .last()
            .is_some_and(|it| folder_of(it).is_dir())
        && checkpoint::check_writable(&root).is_ok();
    let receiver = source.cluster().filter(|_| !is_bucket && !is_shared);
    for file in &mut manifest.files {
        file.holders = Vec::from_iter(receiver.map(|_| COORDINATORS.to_owned()));
    }
    let unusable = |error: &dyn std::error::Error| {
        Failure::bad_input(format!(
            "cannot copy the checkpoint of step {}: {}; fork on a machine that can read it, or at \
             another step",
            original.step,
            error_chain(error)
        ))
    };
    let copy_to = |folder: &Path| checkpoint::copy_files(&original.clone().into(), folder);
    if let Some(client) = receiver {
        copy_to(scratch).map_err(|error| unusable(&error))?;
        for file in &original.files {
            Box::pin(client.upload_for_fork(name, id.0, scratch, file)).await?;
        }
    } else {
        if source.cluster().is_none() {
            drop(lock(&source.runs_dir.join(name), "")?);
        } else if !is_bucket {
            DirBuilder::new().mode(mode).create(&folder)?;
            fs::File::open(&root)?.sync_all()?;
        }
        copy_to(&folder)
            .inspect_err(|_| remove_copy(&manifest))
            .map_err(|error| unusable(&error))?;
    }
    let trained_by = job.spec_at(original.step).work.table;
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    Ok(Description {
        job: fork.name.clone(),
        settings: trained_by.settings().with_source(&trained_by.source()),
        manifest,
        provenance: Provenance {
            job_id: None,
            owner: job.spec.owner.clone(),
            stamp_ms: u64::try_from(now.as_millis()).unwrap_or_default(),
        },
    })
}
