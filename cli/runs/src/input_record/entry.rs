//! The stored form of a record: a header, and files of JSON lines.
//!
//! The name of a file or folder is relative if it lies in the program's folder, and absolute otherwise.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use muster_program::launch::hint::Stack;
use serde::{Deserialize, Serialize};

/// The facts that the command knows before the program starts.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Header {
    /// Identifies the key of the digests.
    pub(super) key_id: String,
    /// The program's folder.
    pub(super) project: PathBuf,
    /// Whether the program runs on the command's machine, and inherits its environment.
    pub(super) is_local: bool,
    /// For a local run, the digest of each variable that can be an input.
    pub(super) variables: BTreeMap<String, String>,
    /// For a local run, the Python environment in which the command finds its program.
    pub(super) prefix: Option<PathBuf>,
}

/// The part of a program in which it reads an input.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Phase {
    #[default]
    Start,
    Loop,
    After,
}

/// One line of a record.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub(super) enum Entry {
    File(FileEntry),
    Folder(FolderEntry),
    Libraries(LibrariesEntry),
    /// The user's code has read a variable. The name `*` stands for all.
    Variable {
        name: String,
        phase: Phase,
    },
    /// The program has written, moved or deleted a file, which is therefore not an input.
    Written {
        name: String,
        #[serde(default)]
        phase: Phase,
        /// Whether it was written from its start. Other jobs may append to the same log.
        #[serde(default)]
        is_replaced: bool,
    },
    /// Set-up code has created a folder, or has written a file until this time while others trained.
    SetUp {
        name: String,
        until_ns: i64,
        #[serde(default)]
        phase: Phase,
    },
    /// Set-up code has created a path. Another process may create another one at the same `site`,
    /// which is a digest of the calling lines.
    Site {
        name: String,
        site: String,
        time_ns: i64,
    },
    /// The job has begun or ceased to train. The files that change in between are its own.
    Period {
        time_ns: i64,
        is_training: bool,
    },
    /// The first rank has entered or left a training loop at these lines.
    Loop {
        lines: Stack,
    },
    /// The outputs that the program of a finished job is to write again.
    StaleOutputs {
        names: BTreeSet<String>,
    },
    /// The job continues a fork's parent, or trains past a `break`. These files are from before that.
    Foreign {
        names: BTreeSet<String>,
    },
    /// Some inputs were left out.
    Limit {
        subject: String,
    },
    /// A process has exited, and the job has left these files.
    Outputs {
        names: BTreeSet<String>,
        /// The state of those that are complete.
        #[serde(default)]
        files: Vec<FileEntry>,
    },
    /// A process has completed a step.
    Trained,
    /// A process has left a training loop, at this Unix time.
    LeftLoop {
        step: u64,
        time: f64,
    },
    /// An entry of a later release.
    #[serde(other)]
    Unknown,
}

/// A file that the program has read, or has tried to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct FileEntry {
    pub(super) name: String,
    pub(super) phase: Phase,
    /// Absent if the file did not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) size: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) modified_ns: Option<i64>,
    /// Absent if the file counts by its size and time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) digest: Option<String>,
    /// Whether Python has run it.
    #[serde(default)]
    pub(super) is_code: bool,
    #[serde(default)]
    pub(super) has_copy: bool,
    /// The machine that has read it. A machine's own file leaves this out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) machine: Option<String>,
}

/// A folder that the program has listed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct FolderEntry {
    pub(super) name: String,
    pub(super) phase: Phase,
    pub(super) modified_ns: i64,
    pub(super) listed_ns: i64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) machine: Option<String>,
}

/// The libraries that the program has imported from one `site-packages` folder.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LibrariesEntry {
    pub(super) folder: PathBuf,
    pub(super) phase: Phase,
    /// The top-level modules.
    pub(super) modules: BTreeSet<String>,
    /// All of the folder's `NAME-VERSION.dist-info` entries.
    pub(super) distributions: BTreeSet<String>,
}
