//! Compares the files and folders that a program has read with their present state.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use muster_storage::is_network_file_system;

use super::entry::{FileEntry, FolderEntry};
use super::record::{InputRecord, this_machine};

/// The result of comparing a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FileState {
    Unchanged,
    Changed,
    /// It was outside the project, and is gone or on another machine, as on a node's scratch disk.
    Unreachable,
}

/// The recorded files directly in one folder.
#[derive(Default)]
struct Contents<'a> {
    /// The extensions of those that are not code.
    extensions: BTreeSet<&'a OsStr>,
    has_code: bool,
}

/// A record, and the folder in which its program now runs.
pub(super) struct FileComparer<'a> {
    record: &'a InputRecord,
    project: &'a Path,
    machine: String,
    contents: BTreeMap<&'a Path, Contents<'a>>,
    /// The folders below which the job has written anything.
    output_folders: BTreeSet<&'a Path>,
}

impl<'a> FileComparer<'a> {
    pub(super) fn new(record: &'a InputRecord, project: &'a Path) -> Self {
        let mut contents = BTreeMap::<_, Contents<'_>>::new();
        for file in record
            .files
            .values()
            .filter(|it| !record.is_written(&it.name))
        {
            let path = Path::new(&file.name);
            let folder = contents.entry(path.parent().unwrap_or(path)).or_default();
            if file.is_code {
                folder.has_code = true;
            } else {
                folder
                    .extensions
                    .insert(path.extension().unwrap_or_default());
            }
        }
        let written = record.written.keys();
        Self {
            record,
            project,
            machine: this_machine(),
            contents,
            output_folders: written
                .flat_map(|name| Path::new(name).ancestors())
                .collect(),
        }
    }

    pub(super) fn file_state(&self, file: &FileEntry) -> FileState {
        let path = self.locate(&file.name);
        let Ok(metadata) = path.metadata() else {
            let is_needed = Path::new(&file.name).is_relative()
                || file.is_code && self.is_this_machine(file.machine.as_deref());
            return match file.size {
                None => FileState::Unchanged,
                Some(_) if is_needed => FileState::Changed,
                Some(_) => FileState::Unreachable,
            };
        };
        let is_same = if file.size != Some(metadata.len()) || !metadata.is_file() {
            false
        } else if let Some(digest) = &file.digest {
            fs::read(&path).is_ok_and(|bytes| self.record.key.digest(&bytes) == *digest)
        } else if file.modified_ns == Some(modified_ns(&metadata)) {
            true
        } else if self.has_comparable_times(&path, file.machine.as_deref()) {
            false
        } else {
            return FileState::Unreachable;
        };
        if is_same {
            FileState::Unchanged
        } else {
            FileState::Changed
        }
    }

    /// Whether a listed folder has gained or lost files of the kind that the program reads from it.
    pub(super) fn has_folder_changed(&self, folder: &FolderEntry) -> bool {
        let path = self.locate(&folder.name);
        let has_other_time = |metadata: Metadata| modified_ns(&metadata) != folder.modified_ns;
        if !path.metadata().is_ok_and(has_other_time)
            || !self.has_comparable_times(&path, folder.machine.as_deref())
        {
            return false;
        }
        let name = Path::new(if folder.name == "." { "" } else { &folder.name });
        let no_contents = Contents::default();
        let contents = self.contents.get(name).unwrap_or(&no_contents);
        // Any other folder also gains files that have nothing to do with the job.
        let has_only_data = !contents.has_code
            && !self.output_folders.contains(name)
            && !self.project.starts_with(&path)
            && path != std::env::temp_dir();
        // Native code may read the files that Python has listed.
        let are_files_unknown = has_only_data && contents.extensions.is_empty();
        let mut has_new_entry = false;
        for entry in fs::read_dir(&path).into_iter().flatten().flatten() {
            let is_new = |metadata: Metadata| changed_ns(&metadata) > folder.listed_ns;
            if !entry.metadata().is_ok_and(is_new) {
                continue;
            }
            has_new_entry = true;
            let child = name.join(entry.file_name());
            let extension = child.extension().unwrap_or_default();
            let is_data = if entry.path().is_dir() {
                has_only_data
            } else {
                are_files_unknown || contents.extensions.contains(extension)
            };
            if is_data && !self.is_known_or_hidden(&child) {
                return true;
            }
        }
        // An entry was deleted, and may not be among the recorded files.
        let has_unrecorded_files = are_files_unknown || !self.record.limits.is_empty();
        has_only_data && has_unrecorded_files && !has_new_entry
    }

    fn is_known_or_hidden(&self, name: &Path) -> bool {
        let text = name.to_string_lossy();
        let file_name = name.file_name().unwrap_or_default().to_string_lossy();
        file_name.starts_with('.')
            || self.output_folders.contains(name)
            || self.record.files.contains_key(&*text)
            || self.record.folders.contains_key(&*text)
    }

    /// Returns the path of a recorded name. A file outside the project may have moved with it.
    pub(super) fn locate(&self, name: &str) -> PathBuf {
        let path = self.project.join(name);
        let old_project = &self.record.header.project;
        if Path::new(name).is_relative() || old_project == self.project {
            return path;
        }
        let mut pairs = old_project.ancestors().zip(self.project.ancestors());
        let moved = pairs.find_map(|(old, new)| Some(new.join(path.strip_prefix(old).ok()?)));
        moved.filter(|moved| moved.exists()).unwrap_or(path)
    }

    fn is_this_machine(&self, machine: Option<&str>) -> bool {
        machine.is_none_or(|machine| machine == self.machine)
    }

    /// Each machine may have its own copy of the data at one path, with its own times.
    fn has_comparable_times(&self, path: &Path, machine: Option<&str>) -> bool {
        self.is_this_machine(machine)
            || path.starts_with(self.project)
            || is_network_file_system(path)
    }
}

fn modified_ns(metadata: &Metadata) -> i64 {
    to_ns(metadata.mtime(), metadata.mtime_nsec())
}

/// Returns the status change time, which also a move into the folder renews.
fn changed_ns(metadata: &Metadata) -> i64 {
    to_ns(metadata.ctime(), metadata.ctime_nsec())
}

fn to_ns(seconds: i64, nanoseconds: i64) -> i64 {
    seconds
        .saturating_mul(1_000_000_000)
        .saturating_add(nanoseconds)
}
