//! Deletes the checkpoint files that a commit retires from a folder or a bucket. The rule is
//! [`muster_cluster::retirement`]. Also deletes the folders of removed jobs.

use std::io::{self, ErrorKind};
use std::path::Path;

use muster_cluster::retirement::{Commits, KeepReason, RecentFiles, Retirement, Verdict};
use muster_cluster::state::{JobFiles, Manifest};
use muster_cluster::{Step, error_chain};
use muster_storage::{Object, PROBE_PREFIX, Store, deletion};

use super::branch::MARK_SUFFIX;
use super::{CheckpointError, Description, description, files, receipt};

/// A job's newest commit.
#[derive(Debug)]
pub struct Commit<'a> {
    /// Its step.
    pub step: Step,
    /// The step of the previous commit that was applied to the folder.
    pub previous_step: Step,
    /// The names of the files that the job's checkpoints list.
    pub kept: &'a [String],
    /// The job's recent commits.
    pub commits: Commits,
}

/// Removes the files that a commit retires from the job's folder, and the temporary files and
/// multipart uploads of earlier steps. Returns the names of the files that stay because the job has
/// no record of them.
///
/// # Errors
/// Returns an error if the folder cannot be read or a file cannot be removed.
pub fn remove_retired(folder: &Path, commit: &Commit<'_>) -> Result<Vec<String>, CheckpointError> {
    let store = files::open(folder)?;
    let mut objects = store.children()?.objects;
    retire_receipts(&*store, folder, commit, &mut objects)?;
    let mut known = description::read_all(&*store, folder, &objects)?;
    known.retain(|(_, it)| {
        commit
            .commits
            .contains(it.manifest.step, &it.manifest.hash())
    });
    let names = || objects.iter().map(|object| object.name.as_str());
    let unknown = names().filter(|name| known.iter().all(|(other, _)| other != name));
    let unknown = unknown.filter_map(description::parse_step);
    let retirement = Retirement {
        step: commit.step,
        recent: RecentFiles::AfterStep(commit.previous_step),
        kept: commit.kept.iter().map(String::as_str).collect(),
        commits: &commit.commits,
        unknown: unknown.map(|step| Step(step)..=Step(step)).collect(),
    };

    let mut retired = Vec::new();
    let mut unknown = Vec::new();
    for name in names().filter(|name| description::parse_step(name).is_none()) {
        match files::parse_step(name).map(|step| retirement.verdict(name, Step(step))) {
            Some(Verdict::Retired) => retired.push(name),
            None if name.starts_with(PROBE_PREFIX) => retired.push(name),
            None if name.starts_with('.') => {}
            None | Some(Verdict::Unknown) => unknown.push(name.to_owned()),
            Some(Verdict::Kept | Verdict::Pending) => {}
        }
    }
    // A description goes last, because it identifies the files that a crash leaves behind.
    let is_retired = |manifest: &Manifest| {
        let mut files = manifest.files.iter();
        files.any(|file| retirement.verdict(&file.name, manifest.step) == Verdict::Retired)
    };
    let descriptions = known.iter().filter(|(_, it)| is_retired(&it.manifest));
    retired.extend(descriptions.map(|(name, _)| name.as_str()));
    delete_all(&*store, folder, retired)?;
    store
        .remove_unfinished(&|name: &str| step_of(name).is_some_and(|step| step < commit.step.0))?;
    Ok(unknown)
}

/// Removes the receipts of earlier steps that the job does not keep, with their files and with the
/// descriptions that were made from them. Leaves only the `objects` that no receipt accounts for.
fn retire_receipts(
    store: &dyn Store,
    folder: &Path,
    commit: &Commit<'_>,
    objects: &mut Vec<Object>,
) -> Result<(), CheckpointError> {
    let receipts = receipt::read_all(store, folder, objects)?;
    if receipts.is_empty() {
        return Ok(());
    }
    let listed = receipts
        .iter()
        .flat_map(|(_, it)| &it.checkpoint.manifest.files);
    let mut names: Vec<&str> = listed.map(|file| file.name.as_str()).collect();
    let mut adopted = description::read_all(store, folder, objects)?;
    adopted.retain(|(_, it)| {
        (it.manifest.files.iter()).all(|file| names.contains(&file.name.as_str()))
    });
    names.extend(adopted.iter().map(|(name, _)| name.as_str()));
    // The receipts go last, because they identify the files that a crash leaves behind.
    names.extend(receipts.iter().map(|(name, _)| name.as_str()));
    objects.retain(|object| !names.contains(&object.name.as_str()));
    let kept_steps = Vec::from_iter(commit.kept.iter().filter_map(|it| files::parse_step(it)));
    names.retain(|name| {
        step_of(name).is_some_and(|step| step < commit.step.0 && !kept_steps.contains(&step))
    });
    delete_all(store, folder, names)
}

/// Parses the step from the name of a checkpoint file, a description or a receipt.
fn step_of(name: &str) -> Option<u64> {
    files::parse_step(name)
        .or_else(|| description::parse_step(name))
        .or_else(|| receipt::parse_step(name))
}

/// Removes a checkpoint that a fresh start has replaced: the files that its manifest lists, and its
/// description.
///
/// # Errors
/// Returns an error if the folder cannot be read or a file cannot be removed.
pub fn remove_replaced(manifest: &Manifest) -> Result<(), CheckpointError> {
    let folder = Path::new(&manifest.folder);
    let store = files::open(folder)?;
    let objects = store.children()?.objects;
    let mut descriptions = description::read_all(&*store, folder, &objects)?;
    descriptions.retain(|(_, it)| it.manifest.hash() == manifest.hash());
    let names = objects.iter().map(|object| object.name.as_str());
    let data = names.filter(|name| manifest.files.iter().any(|file| file.name == *name));
    let descriptions = descriptions.iter().map(|(name, _)| name.as_str());
    delete_all(&*store, folder, data.chain(descriptions))
}

/// The record on whose authority a checkpoint folder is deleted.
pub trait DeletionRecord {
    /// Returns the reason why the record does not cover a checkpoint, if there is one.
    fn objection(&self, checkpoint: &Description) -> Option<KeepReason>;

    /// Whether a file name is that of stored outputs which are newer than the record.
    fn is_older_than_outputs(&self, _name: &str) -> bool {
        false
    }
}

impl DeletionRecord for JobFiles {
    fn objection(&self, checkpoint: &Description) -> Option<KeepReason> {
        let is_foreign = match checkpoint.provenance.job_id {
            Some(id) => id != self.id,
            None => checkpoint.provenance.is_foreign_to(&self.owner),
        };
        if is_foreign {
            return Some(KeepReason::OtherJob);
        }
        let manifest = &checkpoint.manifest;
        self.predates_checkpoint(manifest.history, manifest.step)
            .then_some(KeepReason::Newer)
    }

    fn is_older_than_outputs(&self, name: &str) -> bool {
        self.predates_outputs(name)
    }
}

/// Deletes the files that Muster has written to a job's checkpoint folder, and then the folder if
/// it is empty. Deletes nothing if the folder is a link, or if `record` does not cover all of its
/// contents. Returns the reason why files are left, if any are.
///
/// # Errors
/// Returns an error if the folder cannot be read or a file cannot be removed.
pub fn remove_folder(folder: &Path, record: &dyn DeletionRecord) -> io::Result<Option<KeepReason>> {
    if let Some(reason) = inspect_folder(folder, record)? {
        return Ok(Some(reason));
    }
    // Muster creates no read-only folder, so a person has protected this one.
    if folder
        .metadata()
        .is_ok_and(|it| it.permissions().readonly())
    {
        let message = format!("cannot delete {folder:?}: it is read-only");
        return Err(io::Error::new(ErrorKind::PermissionDenied, message));
    }
    let delete = |is_deleted: fn(&str) -> bool| {
        deletion::delete(folder, |entry| {
            let is_own_file = !entry.is_folder && is_deleted(entry.name());
            entry.path != folder && !is_own_file
        })
    };
    // The descriptions go last, because they identify the files that a crash leaves behind.
    delete(|name| files::parse_step(name).is_some())?;
    let kept = delete(is_written_by_muster)?;
    Ok((!kept.is_empty()).then_some(KeepReason::NotWritten))
}

/// Returns the reason for which [`remove_folder`] would delete nothing, if there is one.
///
/// # Errors
/// Returns an error if the folder or one of its descriptions cannot be read.
pub fn inspect_folder(
    folder: &Path,
    record: &dyn DeletionRecord,
) -> io::Result<Option<KeepReason>> {
    if !files::is_bucket(folder) {
        match folder.symlink_metadata() {
            Ok(metadata) if !metadata.is_dir() => return Ok(Some(KeepReason::NotWritten)),
            Err(error) if error.kind() == ErrorKind::NotADirectory => return Ok(None),
            _ => {}
        }
    }
    let with_causes = |error: CheckpointError| io::Error::other(error_chain(&error));
    let store = files::open(folder).map_err(with_causes)?;
    let objects = store.children()?.objects;
    let described = description::read_all(&*store, folder, &objects).map_err(with_causes)?;
    // A description that was skipped for its permissions may be the one that forbids the deletion.
    for object in &objects {
        let is_skipped = description::parse_step(&object.name).is_some()
            && described.iter().all(|(name, _)| *name != object.name);
        if is_skipped
            && let Err(error) = store.read_range(&object.name, 0, &mut [0])
            && error.kind() == ErrorKind::PermissionDenied
        {
            return Err(error.into());
        }
    }
    let has_newer_outputs = objects
        .iter()
        .any(|it| record.is_older_than_outputs(&it.name));
    let objection = described.iter().find_map(|(_, it)| record.objection(it));
    Ok(objection.or(has_newer_outputs.then_some(KeepReason::Newer)))
}

fn is_written_by_muster(name: &str) -> bool {
    let is_hex = |text: &str| text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let outputs = name
        .strip_prefix("outputs-g")
        .and_then(|it| it.strip_suffix(".tar"));
    step_of(name).is_some()
        || description::parse_step(name.trim_end_matches(MARK_SUFFIX)).is_some()
        || outputs.is_some_and(|it| it.split('-').map(is_hex).eq([true; 3]))
        || name.strip_prefix(".folder-id-").is_some_and(is_hex)
        || name.starts_with(PROBE_PREFIX)
}

fn delete_all<'a>(
    store: &dyn Store,
    folder: &Path,
    names: impl IntoIterator<Item = &'a str>,
) -> Result<(), CheckpointError> {
    names.into_iter().try_for_each(|name| {
        let failed = files::io_error("remove retired checkpoint file", &folder.join(name));
        store.delete(name).map_err(|error| failed(error.cause))
    })
}
