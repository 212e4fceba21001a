//! The stored side of rewinds and forks: marks abandoned checkpoints, and copies a checkpoint.
//!
//! A mark is an empty file with the name of a description and the suffix `.abandoned`. It hides that
//! checkpoint from everything that reads the folder without the job's log.

use std::path::Path;

use muster_cluster::state::{FileRef, Manifest};
use muster_storage::Object;

use super::description::{Description, read_all};
use super::{CheckpointError, files};

pub(super) const MARK_SUFFIX: &str = ".abandoned";

/// Marks the checkpoints in a job's folder that `is_abandoned` selects. Idempotent.
///
/// # Errors
/// Returns an error if the store fails.
pub fn mark_abandoned(
    folder: &Path,
    is_abandoned: impl Fn(&Description) -> bool,
) -> Result<(), CheckpointError> {
    let store = files::open(folder)?;
    let descriptions = read_all(&*store, folder, &store.children()?.objects)?;
    for (name, _) in descriptions.iter().filter(|(_, it)| is_abandoned(it)) {
        store.put(&format!("{name}{MARK_SUFFIX}"), &[])?;
    }
    Ok(())
}

pub(super) fn has_marks(objects: &[Object]) -> bool {
    objects.iter().any(|it| it.name.ends_with(MARK_SUFFIX))
}

/// Removes the descriptions of abandoned checkpoints from a folder's listing.
pub(super) fn without_abandoned(mut objects: Vec<Object>) -> Vec<Object> {
    let marked = objects
        .iter()
        .filter_map(|it| it.name.strip_suffix(MARK_SUFFIX));
    let marked: Vec<String> = marked.map(str::to_owned).collect();
    objects.retain(|it| !marked.contains(&it.name));
    objects
}

/// Verifies the files of a checkpoint, and durably copies them to another folder or URL.
///
/// # Errors
/// Returns an error if a file is missing or corrupt, or cannot be written.
pub fn copy_files(manifest: &Manifest, destination: &Path) -> Result<(), CheckpointError> {
    // All files are opened first, because a running job may retire them.
    let map =
        |file: &FileRef| files::map_verified(Path::new(&manifest.folder), file, &manifest.files);
    let contents: Vec<_> = manifest.files.iter().map(map).collect::<Result<_, _>>()?;
    for (file, bytes) in manifest.files.iter().zip(contents) {
        files::publish_as(destination, file, &bytes[..].into())?;
    }
    Ok(())
}
