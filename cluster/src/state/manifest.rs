//! Checkpoint manifests: lists of files with their hashes. The file contents are opaque to this
//! crate.

use super::hash::FieldHasher;
use crate::ids::{Generation, History, JobId, Step};
use crate::job::{JobSpec, Table};

/// The files of a checkpoint: the state after `step` steps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The job's history id, which increases at each rollback or resubmission.
    pub history: History,
    /// The number of the world that wrote the checkpoint.
    pub generation: Generation,
    /// The number of steps applied to the state.
    pub step: Step,
    /// The folder that the files were written to. The user may have moved it since.
    pub folder: String,
    /// All files of the checkpoint.
    pub files: Vec<FileRef>,
    /// BLAKE3 of the parameters, in hex.
    pub arena_hash: String,
    /// BLAKE3 of the optimizer state, in hex.
    pub optimizer_hash: String,
    /// The running hash of the samples that were read, in hex.
    pub trace: String,
    /// The settings fingerprint recorded in the files; empty if it equals the job's current
    /// fingerprint.
    pub identity: String,
}

impl Manifest {
    /// The history id of imported checkpoints. A job's own history ids start at 1.
    pub const IMPORTED: History = History(0);

    /// Whether the checkpoint was found in storage, instead of being committed through this log.
    #[must_use]
    pub fn is_imported(&self) -> bool {
        self.history == Self::IMPORTED
    }

    /// Returns BLAKE3 over the manifest, in hex, which identifies the checkpoint and its contents.
    #[must_use]
    pub fn hash(&self) -> String {
        let mut hasher = FieldHasher::default();
        // The 0 is an unused part number, kept so that existing hashes stay valid.
        hasher.numbers(&[self.history.0, self.step.0, 0, self.files.len() as u64]);
        for file in &self.files {
            hasher.text(&file.name);
            hasher.text(&file.hash);
        }
        hasher.text(&self.arena_hash);
        hasher.text(&self.optimizer_hash);
        hasher.text(&self.trace);
        hasher.hex()
    }

    /// Returns the total size of the files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }
}

/// One durable file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileRef {
    /// The file's name within the manifest's folder.
    pub name: String,
    /// The file's size.
    pub bytes: u64,
    /// BLAKE3 of the file's contents, in hex.
    pub hash: String,
    /// The machines whose file stores keep the file, sorted by name. Empty if it is only in the
    /// manifest's folder. They are not part of the manifest's hash.
    pub holders: Vec<String>,
}

/// Checkpoints that a job can resume from, although its replicated state does not list them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FoundCheckpoints {
    /// The settings that produced the newest checkpoint, as returned by [`Table::settings`].
    pub settings: Table,
    /// The checkpoints, oldest first.
    pub manifests: Vec<Manifest>,
    /// The origin of the newest checkpoint.
    pub provenance: Provenance,
}

/// The origin of a checkpoint. Earlier builds recorded only the time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Provenance {
    /// The job that wrote it.
    pub job_id: Option<JobId>,
    /// The owner of that job; empty if unknown.
    pub owner: String,
    /// The start time of the world that wrote it, in milliseconds since the Unix epoch. Despite a
    /// wrong clock, it is later than that of any checkpoint that the job had before that world.
    pub stamp_ms: u64,
}

impl Provenance {
    /// Whether the checkpoint is known to belong to a user other than `owner`.
    #[must_use]
    pub fn is_foreign_to(&self, owner: &str) -> bool {
        !self.owner.is_empty() && self.owner != owner
    }

    /// Whether a job of `owner` may resume from the checkpoint: it is that user's, or the job names
    /// the folder that it is in.
    #[must_use]
    pub fn is_available_to(&self, spec: &JobSpec, owner: &str) -> bool {
        !self.is_foreign_to(owner) || spec.checkpoint.folder.is_some()
    }
}
