//! Checkpoint manifests: lists of files with their hashes. The file contents are opaque to this
//! crate.

use super::hash::FieldHasher;
use crate::ids::{Generation, History, Step};
use crate::job::Table;

/// The files of a checkpoint: the state after `step` steps.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Manifest {
    /// The job's history id, which increases at each rollback or resubmission.
    pub history: History,
    /// The number of the world (process group) that wrote the checkpoint.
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
}
