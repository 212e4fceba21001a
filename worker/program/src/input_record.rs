//! The folder in which a program records what it reads, as far as a rank has to know it.
//!
//! `python/boot` writes the record, and the command that continues the job compares it. If a machine
//! cannot reach the command's folder, it uses one of its own, which serves only restarts. See ADR 74.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use muster_cluster::job::{Table, source};
use rustix::fs::{Access, access};
use serde::{Deserialize, Serialize};

/// The entry of a record's folder with the key for its digests.
pub const KEY_FILE: &str = "key";

/// The entry with the copies of recorded files, each named after its digest.
pub const COPIES_DIR: &str = "copies";

/// The length of a key.
pub const KEY_BYTES: usize = 32;

/// The way in which the program of a finished job runs again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Rerun {
    /// The code after the loop has changed, and may replace results. Their earlier versions are kept.
    AfterLoop,
    /// It only writes the outputs that were deleted or replaced, and changes no other result.
    MissingOutputs,
    /// The user has asked for that code, even if it lacks some of the loop's variables.
    Requested,
    /// The command has changed, and the program refuses it unless it has more steps.
    Extension,
}

impl Rerun {
    /// Returns the value for [`source::RERUN`].
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::AfterLoop => "after_loop",
            Self::MissingOutputs => "missing_outputs",
            Self::Requested => "requested",
            Self::Extension => "extension",
        }
    }
}

/// The part of a launch plan that concerns the record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordPlan {
    /// The keeper chooses the first of these folders that it can use.
    pub folders: Vec<PathBuf>,
    /// Set if the job has finished.
    pub rerun: Option<Rerun>,
    /// The Unix time of the submission, which names the folder with the replaced results.
    pub submitted_s: Option<u64>,
}

impl RecordPlan {
    /// Returns the plan that a job's source describes.
    pub(crate) fn from_table(table: &Table) -> Self {
        let folder = table.source_value(source::INPUT_RECORD).map(PathBuf::from);
        let rerun = table.source_value(source::RERUN);
        let mut modes = [
            Rerun::AfterLoop,
            Rerun::MissingOutputs,
            Rerun::Requested,
            Rerun::Extension,
        ]
        .into_iter();
        Self {
            submitted_s: folder.as_deref().and_then(creation_time),
            folders: Vec::from_iter(folder),
            rerun: modes.find(|mode| Some(mode.as_str()) == rerun),
        }
    }

    /// Returns the first folder in which this process can record.
    #[must_use]
    pub fn usable_folder(&self) -> Option<&Path> {
        let is_usable = |folder: &&Path| {
            access(folder.join(KEY_FILE), Access::READ_OK).is_ok()
                && access(folder.join(COPIES_DIR), Access::WRITE_OK).is_ok()
        };
        self.folders.iter().map(PathBuf::as_path).find(is_usable)
    }
}

/// Returns the name of a record's folder. `suffix` makes it unique.
#[must_use]
pub fn folder_name(created_s: u64, suffix: &str) -> String {
    format!("{created_s}-{suffix}")
}

/// Returns the time in a name from [`folder_name`].
#[must_use]
pub fn creation_time(folder: &Path) -> Option<u64> {
    let (time, _) = folder.file_name()?.to_str()?.split_once('-')?;
    time.parse().ok()
}

/// Creates a record that only this machine uses, unless it exists.
///
/// # Errors
/// Returns an error if the folder cannot be written.
pub fn create_for_machine(folder: &Path) -> io::Result<()> {
    let mut builder = fs::DirBuilder::new();
    builder.recursive(true).mode(0o700);
    builder.create(folder.join(COPIES_DIR))?;
    let key_file = folder.join(KEY_FILE);
    if key_file.exists() {
        return Ok(());
    }
    let mut key = [0; KEY_BYTES];
    File::open("/dev/urandom")?.read_exact(&mut key)?;
    fs::write(key_file, key)
}
