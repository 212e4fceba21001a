//! The background tasks that a rank asks its process to run, and the data that each one owns. The
//! code that runs them is in `rendezvous` and `checkpoints`.

use std::fmt;
use std::sync::Arc;

use muster_cluster::ids::RankId;
use muster_cluster::state::CatchUp;
use muster_collective::DirectPeers;
use muster_proto::v1;
use muster_trainer::Snapshot;
use muster_trainer::checkpoint::{Bytes, FileKind, Meta};

use super::Process;
use crate::applied_step::AppliedStep;

/// Work that runs concurrently with training.
#[derive(Debug)]
pub enum Task<P: Process> {
    /// Runs the rendezvous that connects the ranks of a new process group.
    Rendezvous(Rendezvous<P>),
    /// Writes the files of a checkpoint.
    Write(CheckpointWrite),
}

impl<P: Process> Task<P> {
    /// Returns a name for the task's thread.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Task::Rendezvous(_) => "rendezvous",
            Task::Write(_) => "checkpoint",
        }
    }
}

/// One rank's side of a rendezvous.
pub struct Rendezvous<P: Process> {
    pub(crate) generation: u64,
    pub(crate) connector: P::Connector,
    /// The ranks with which this one exchanges point-to-point messages in the new group.
    pub(crate) direct_peers: DirectPeers,
    pub(crate) outgoing: Vec<(RankId, OutgoingTransfer)>,
    pub(crate) last_step: Option<Arc<AppliedStep>>,
    /// The records to send to joining ranks.
    pub(crate) records: Vec<v1::StepRecord>,
    pub(crate) catch_up: Option<CatchUp>,
    pub(crate) request: TransferRequest,
    pub(crate) num_elements: usize,
    pub(crate) num_state_values: usize,
    /// Whether the main task loads a state while it arrives. A broken transfer then leaves none.
    pub(crate) passes_on_pieces: bool,
}

impl<P: Process> fmt::Debug for Rendezvous<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rendezvous")
            .field("generation", &self.generation)
            .field("catch_up", &self.catch_up)
            .field("request", &self.request)
            .finish_non_exhaustive()
    }
}

/// The data that a joining rank requests. The discriminant is sent on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum TransferRequest {
    Nothing = 0,
    Reduced = 1,
    State = 2,
}

/// The data that this rank sends to another rank.
pub(crate) enum OutgoingTransfer {
    Reduced(Arc<AppliedStep>),
    /// The receiver chooses. If it requests the state, this rank sends part `index` of `count`.
    OnRequest {
        index: usize,
        count: usize,
    },
}

/// One rank's part in writing a checkpoint.
#[derive(Debug)]
pub struct CheckpointWrite {
    pub(crate) contents: Contents,
    pub(crate) purpose: Purpose,
}

/// The checkpoint files to write.
#[derive(Debug)]
pub(crate) enum Contents {
    Snapshot(SnapshotFiles),
    /// Finished files, with the fields that their reports share.
    Encoded {
        part: v1::CheckpointPart,
        files: Vec<(FileKind, Bytes)>,
    },
}

/// A snapshot and the files to encode from it.
#[derive(Debug)]
pub(crate) struct SnapshotFiles {
    pub(crate) snapshot: Snapshot,
    pub(crate) files: Vec<FileKind>,
    pub(crate) destination: Arc<Destination>,
}

/// The location and metadata shared by all checkpoints of a rank.
#[derive(Debug)]
pub(crate) struct Destination {
    pub(crate) folder: String,
    pub(crate) meta: Meta,
    pub(crate) num_files: u32,
}

/// The purpose of a checkpoint, which determines how a write failure is handled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A periodic checkpoint for recovery. It is skipped on failure.
    Periodic,
    /// A periodic checkpoint that is copied to the local disk before it is uploaded, because
    /// training may have to wait until its snapshot is dropped.
    Staged,
    /// The final checkpoint of a run. The job cannot finish without it.
    Final,
    /// A checkpoint by a leaving process that may hold the only copy of the state. It is retried on
    /// failure.
    BeforeExit,
    /// The files of a [rescue](crate::control::Rescue). The coordinator never hears of them.
    Rescue,
}
