//! The interface that all checkpoint locations implement.

use std::fmt::Debug;

use muster_cluster::ids::Step;
use muster_proto::v1;
use muster_rank_engine::RankError;
use muster_trainer::checkpoint::{Bytes, CheckpointError, File, FileKind, FileRef, StreamedFile};

/// One job's folder in one kind of location. All methods block.
pub(crate) trait CheckpointStore: Debug + Send + Sync {
    /// Prepares the folder for a process that is about to train.
    ///
    /// # Errors
    /// Returns the problem and its remedy if this machine cannot write checkpoints.
    fn prepare(&self, assignment: &v1::Assignment) -> Result<(), String>;

    /// Whether requests can take so long that neither training nor directives may wait for them.
    fn is_slow(&self) -> bool;

    /// Writes a file durably. Idempotent.
    fn publish(
        &self,
        step: Step,
        kind: FileKind,
        file: &File<'_>,
    ) -> Result<FileRef, CheckpointError>;

    /// Reads a file of `source`, and verifies its hash.
    fn read(&self, source: &v1::Manifest, file: &FileRef) -> Result<Bytes, RankError>;

    /// Opens a file to be read in parts, if that is faster than [`Self::read`].
    fn stream(&self, _file: &FileRef) -> Option<StreamedFile> {
        None
    }

    /// Writes the description of a committed checkpoint beside its files. Idempotent.
    fn describe(&self, metadata: &v1::CheckpointMetadata) -> Result<(), CheckpointError>;

    /// Removes the files that a commit retires. `previous_step` is that of the commit before it.
    /// Returns the names of the files that stay because the job has no record of them.
    fn remove_retired(
        &self,
        commit: &v1::CheckpointCommitted,
        previous_step: Step,
    ) -> Result<Vec<String>, CheckpointError>;

    /// Returns the described checkpoints, if one is newer than the world's first step.
    fn newer_than(&self, assignment: &v1::Assignment)
    -> Result<Option<v1::Found>, CheckpointError>;
}
