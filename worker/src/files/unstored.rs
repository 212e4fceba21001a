//! The worker's own record of the working directories whose outputs it has not stored completely.
//! The cluster's log may lose a job, and the machine must then not be taken for an empty one.
//!
//! Each directory has a file with its name, which contains the last world that has used it.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use muster_cluster::ids::FolderId;
use muster_storage::durable;

/// The record in a worker's state directory.
#[derive(Clone, Debug)]
pub(super) struct Unstored(PathBuf);

impl Unstored {
    pub(super) fn new(state_folder: &Path) -> Self {
        Self(state_folder.join("unstored"))
    }

    /// Records that a world uses the directory `name`, which has the form `JOB-ID`.
    pub(super) fn add(&self, name: &str, generation: u64) -> io::Result<()> {
        let path = self.path(name).ok_or(ErrorKind::InvalidInput)?;
        durable::create_folder(&self.0, 0o700)?;
        durable::write(&path, generation.to_string().as_bytes())
    }

    /// Forgets a directory, unless a world after `generation` has used it.
    pub(super) fn remove(&self, name: &str, generation: u64) {
        let Some(path) = self.path(name) else { return };
        let last = fs::read_to_string(&path)
            .ok()
            .and_then(|it| it.parse::<u64>().ok());
        if last.is_some_and(|last| last <= generation)
            && let Err(error) = fs::remove_file(&path)
        {
            tracing::warn!("cannot remove {}: {error}", path.display());
        }
    }

    pub(super) fn names(&self) -> io::Result<Vec<String>> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut names = Vec::new();
        for entry in entries {
            names.extend(entry?.file_name().into_string());
        }
        // A write leaves a temporary file for a moment.
        names.retain(|name| self.path(name).is_some());
        Ok(names)
    }

    fn path(&self, name: &str) -> Option<PathBuf> {
        let is_valid = !name.contains('/') && FolderId::of_folder(name).is_some();
        is_valid.then(|| self.0.join(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_listed_until_its_last_world_is_stored() {
        let state = tempfile::tempdir().unwrap();
        let unstored = Unstored::new(state.path());
        assert!(unstored.add("../job-0000000a", 1).is_err());
        unstored.add("job-0000000a", 2).unwrap();
        unstored.remove("job-0000000a", 1);
        assert_eq!(unstored.names().unwrap(), ["job-0000000a"]);
        unstored.remove("job-0000000a", 2);
        assert!(unstored.names().unwrap().is_empty());
    }
}
