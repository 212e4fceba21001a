//! Projects. A job belongs to the folder from which it was started: that of its job file, or the
//! current directory of its command. See ADR 55.
//!
//! `claim` records the project of a local run, and `lookup` finds a project's job by a typed name.

pub mod claim;
pub mod lookup;

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use muster_cluster::job::source::ALIAS;
use muster_cluster::job::source::{FOLDER, FOLDER_ID, Source};
use muster_program::snapshot::hash_file;

use crate::failure::Failure;
use crate::text::escape_control_chars;

const MACHINE: &str = "machine";
const MAIN_FILE: &str = "main_file";

/// A project's folder, and the evidence by which it is recognized later.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Project {
    pub folder: PathBuf,
    id: Option<FolderId>,
    /// `None` for a job of an earlier release, which recorded only the path.
    machine: Option<String>,
    /// The hash of the job file, or of the script.
    main_file: Option<String>,
}

/// The properties that a folder keeps when it is renamed, and that a copy does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FolderId {
    inode: u64,
    /// The time since the Unix epoch. Some file systems do not record it.
    created: Option<Duration>,
}

/// The relation of a job's project to the current one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Relation {
    Same,
    /// The job's folder cannot be examined from here, so this may be another checkout of it.
    Unknown,
    Other,
}

impl Project {
    /// Describes a folder on this machine. `main_file` is the project's job file or script.
    pub(crate) fn at(folder: &Path, main_file: Option<&Path>) -> Self {
        Self {
            folder: folder.canonicalize().unwrap_or_else(|_| folder.to_owned()),
            id: FolderId::of(folder),
            machine: Some(this_machine()),
            main_file: main_file.and_then(|file| hash_file(file).ok()),
        }
    }

    /// Returns the project of a job of an earlier release.
    pub(crate) fn from_path(folder: PathBuf) -> Self {
        Self {
            folder,
            ..Self::default()
        }
    }

    /// Returns the project that a job's source names, if any.
    #[must_use]
    pub fn from_source(source: &Source) -> Option<Self> {
        Some(Self {
            folder: source.get(FOLDER)?.into(),
            id: source.get(FOLDER_ID).and_then(|text| FolderId::parse(text)),
            machine: source.get(MACHINE).cloned(),
            main_file: source.get(MAIN_FILE).cloned(),
        })
    }

    /// Whether an earlier release has recorded the project.
    #[must_use]
    pub fn is_only_path(&self) -> bool {
        self.machine.is_none()
    }

    #[must_use]
    pub fn to_source(&self) -> Source {
        let values = [
            (FOLDER, Some(self.folder.display().to_string())),
            (FOLDER_ID, self.id.map(FolderId::to_text)),
            (MACHINE, self.machine.clone()),
            (MAIN_FILE, self.main_file.clone()),
        ];
        let known = values.into_iter();
        known
            .filter_map(|(key, text)| Some((key.to_owned(), text?)))
            .collect()
    }

    /// Compares this folder with the project of a job that was last started at `started`.
    #[must_use]
    pub fn relation_to(&self, recorded: &Self, started: SystemTime) -> Relation {
        if self.has_id_of(recorded) {
            return Relation::Same;
        }
        let found = recorded.folder.canonicalize();
        let has_same_path = found.as_ref().is_ok_and(|path| *path == self.folder)
            || self.folder.to_string_lossy() == recorded.folder.to_string_lossy()
            || found.is_ok()
                && FolderId::of(&recorded.folder).is_some_and(|id| Some(id) == self.id);
        let is_gone = found.is_err_and(|error| error.kind() == ErrorKind::NotFound);
        if !has_same_path && !is_gone {
            return Relation::Other;
        }
        if recorded.is_only_path() {
            return Relation::Same;
        }
        let is_same_machine = recorded.machine == self.machine;
        let has_same_file = recorded.main_file == self.main_file;
        let created = self.id.and_then(|id| id.created);
        // A folder that existed beside the job's cannot have been made by moving that one.
        let has_coexisted = created.is_some_and(|created| UNIX_EPOCH + created < started);
        if has_same_path {
            // A container's folder can get another inode number at each start.
            let is_replaced = has_coexisted && created != recorded.id.and_then(|id| id.created);
            if has_same_file || is_same_machine && !is_replaced {
                return Relation::Same;
            }
            return Relation::Unknown;
        }
        if !is_same_machine {
            Relation::Unknown
        } else if has_same_file && self.main_file.is_some() && !has_coexisted {
            Relation::Same
        } else {
            Relation::Other
        }
    }

    /// Whether both are one folder, whatever its path is now.
    fn has_id_of(&self, other: &Self) -> bool {
        let Some((own, other_id)) = self.id.zip(other.id) else {
            return false;
        };
        own.inode == other_id.inode
            && match own.created.zip(other_id.created) {
                Some((own, other)) => own == other,
                // Inode numbers alone repeat between file systems.
                None => self.folder == other.folder || !other.folder.exists(),
            }
    }

    /// Names the folder for a message, with its machine if that is not this one.
    #[must_use]
    pub fn describe(&self) -> String {
        let mut text = self.folder.display().to_string();
        if let Some(machine) = self.machine.as_ref().filter(|it| **it != this_machine()) {
            let host = machine.split(' ').next().unwrap_or_default();
            text += &format!(" on {host}");
        }
        escape_control_chars(&text).to_string()
    }

    /// Returns the error for another project's attempt to start `job`, which is this project's.
    #[must_use]
    pub fn refusal(&self, job: &str, name_option: &str) -> Failure {
        Failure::bad_input(format!(
            "job {job} belongs to the project in {}; choose another name with {name_option}, or \
             pass --take-over to continue that job from this folder",
            self.describe()
        ))
    }
}

impl FolderId {
    fn of(folder: &Path) -> Option<Self> {
        let metadata = folder.metadata().ok()?;
        let created = metadata.created().ok();
        let created = created.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Some(Self {
            inode: metadata.ino(),
            created: created.filter(|time| !time.is_zero()),
        })
    }

    fn to_text(self) -> String {
        let created = self.created.unwrap_or_default();
        format!("{}:{}", self.inode, created.as_nanos())
    }

    fn parse(text: &str) -> Option<Self> {
        let (inode, created) = text.split_once(':')?;
        let created = Duration::from_nanos(created.parse().ok()?);
        Some(Self {
            inode: inode.parse().ok()?,
            created: Some(created).filter(|time| !time.is_zero()),
        })
    }
}

/// Returns the host name, and a hash of the machine id, which must not be published.
fn this_machine() -> String {
    let id = std::fs::read("/etc/machine-id").unwrap_or_default();
    let hash = blake3::derive_key("muster project machine", &id);
    let system = rustix::system::uname();
    let host = system.nodename().to_string_lossy();
    format!("{host} {}", hex::encode(&hash[..4]))
}

#[cfg(test)]
mod tests;
