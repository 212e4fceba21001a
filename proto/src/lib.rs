//! Wire and storage formats: every message that is sent between daemons or written to the Raft log.
//!
//! `proto/generate` generates the messages from `proto/muster/*.proto`. [`convert`] converts the
//! replicated ones to and from the types of `muster-cluster`. Frames between ranks are defined in
//! `muster-collective`, and checkpoint files in `muster-training`.
//!
//! Guarantees:
//!
//! - Field numbers are never reused.
//! - Invalid input produces an error that names the field, never a panic.

pub mod address;
pub mod convert;
pub mod event;
pub mod frame;
mod job_state;
pub mod leader;
mod rank_start;
pub mod replay_buffer;

pub use job_state::JobState;
pub use rank_start::RankStart;

/// The descriptor set of the .proto files, for gRPC server reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/muster.v1.bin");

/// The generated messages and services.
#[allow(
    missing_debug_implementations,
    clippy::all,
    clippy::pedantic,
    unreachable_pub,
    reason = "generated code"
)]
pub mod v1 {
    include!("generated/muster.v1.rs");

    // The schema keeps the names that released clients use.
    pub use self::{
        SnapshotPiece as SnapshotChunk, StopWhy as StopReason, TellStacksReply as DumpStacksReply,
        TellStacksRequest as DumpStacksRequest,
    };
}
