//! The rank process. It provides the clock, threads, connections, files and trainer for
//! `muster-rank-engine`, which contains the rank's logic. A binary with custom learners (models
//! that compute gradients and metrics) passes them to [`rank_main`].
//!
//! 1. [`rank_main`]: the entry point, from environment variables to exit code.
//! 2. [`class`] and [`probe`]: the properties of the process that affect its results.
//! 3. [`exit_with_tree_root`] exits when the root of the process tree is gone, and [`leave`] exits
//!    gracefully at the worker's request.
//! 4. [`verify`]: checks a job's ledger (its recorded progress) against the data and the
//!    checkpoints.
//! 5. [`CheckpointServer`]: stores the checkpoints of ranks on machines without a shared file
//!    system.
//! 6. [`write_outputs`]: packs the files that a program wrote on this machine.
//! 7. [`replay`]: recomputes steps of a job without a cluster.
//! 8. [`enter`]: runs a command beside a rank, or connects to one of its job's ports.
//!
//! Guarantees:
//!
//! - A rank outlives its worker daemon by at most 30 s.
//! - No report or record is lost when the daemon restarts.
//! - Reports distinguish a lost peer, a corrupt file and a job that cannot continue.
//! - A file that is merely inaccessible ends the process but does not invalidate the checkpoint.

mod checkpoints;
mod class;
mod cluster_files;
mod code;
mod connect;
mod daemon_connection;
#[cfg(any(feature = "cuda", feature = "cube-cpu"))]
mod devices;
#[cfg(not(any(feature = "cuda", feature = "cube-cpu")))]
#[path = "devices/none.rs"]
mod devices;
mod environment;
mod exec;
mod failpoints;
mod fast_network;
mod fault_injection;
mod feed;
mod feed_client;
mod image;
mod inputs;
mod leave;
mod lifecycle;
mod link_monitor;
mod memory;
mod outage;
mod parent_watch;
mod prepare;
mod process;
mod program;
mod program_fingerprint;
mod rank_process;
mod records;
pub mod replay;
mod resources;
mod settings_request;
mod setup_tool;
mod shared;
mod slow_restart;
mod telemetry;
mod transport;
mod verify;
mod world_links;
mod wrong_kind;

/// The NCCL self-test, for binaries that start ranks on GPUs.
#[cfg(feature = "cuda")]
pub mod nccl {
    pub use muster_collective::device::check::CheckOptions;
    pub use muster_nccl::Options;
    pub use muster_nccl::check::{RankExit, check, check_rank};
}

pub use checkpoints::{CHECKPOINT_SERVER_ENV_VAR, CheckpointServer, LOCAL_RUN_ENV_VAR, folder_of};
pub use class::{check_cpu_features, class, probe};
pub use code::{
    Listing, OutputsRequest, OutputsSummary, Part, ProgramFolder, handle_job_files, hash_entry,
    verify_outputs, write_outputs,
};
pub use exec::enter;
pub use image::{image_bytes, release_images, try_container};
pub use leave::leave;
pub use muster_rank_engine::control::FAILURE_LOG_TARGET;
pub use parent_watch::exit_with_tree_root;
pub use prepare::Build;
pub use process::rank_main;
pub use resources::{FreeMemory, Heap};
pub use verify::{Verified, verify};
