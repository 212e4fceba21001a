//! The process of a rank: gives the rank's engine time, threads, connections, files and a trainer. What a rank
//! does is told in `muster-rank-engine`. A program that has learners of its own calls [`rank_main`] with them.
//!
//! 1. [`rank_main`]: the process, from its environment to its exit code.
//! 2. [`class`] and [`probe`]: what decides its bits beside the job.
//! 3. [`end_with_the_tree`]: how a process notices that the root of its process tree is gone; [`leave`]:
//!    how a rank ends when its worker tells it to.
//! 4. [`verify`]: checks a ledger against the data and the checkpoints.
//!
//! Promises:
//!
//! - It outlives its worker's daemon by 30 s at most.
//! - No report and no record is lost with a daemon.
//! - A failure is reported as what it is: a dead peer, a damaged file, a job that cannot go on.
//! - A file that is only out of reach ends the process, and costs no checkpoint.

mod call;
mod class;
mod committed;
mod connect;
mod daemon_connection;
#[cfg(any(feature = "cuda", feature = "cube-cpu"))]
mod devices;
#[cfg(not(any(feature = "cuda", feature = "cube-cpu")))]
#[path = "devices/none.rs"]
mod devices;
mod failpoints;
mod fault_injection;
mod feed;
mod leave;
mod life;
mod memory;
mod origin;
mod parent_watch;
mod prepare;
mod process;
mod program;
mod rank_process;
mod records;
mod resources;
mod shared;
mod traced;
mod transport;
mod verify;
mod world_links;

/// NCCL's self-check, for programs that start ranks on GPUs.
#[cfg(feature = "cuda")]
pub mod nccl {
    pub use muster_collective::device::check::CheckOptions;
    pub use muster_collective::nccl::Options;
    pub use muster_collective::nccl::check::{Ended, check, check_rank};
}

pub use class::{class, probe};
pub use leave::leave;
pub use parent_watch::end_with_the_tree;
pub use prepare::Build;
pub use process::rank_main;
pub use resources::{FreeMemory, Heap};
pub use verify::{Verified, verify};
