//! The harness for end-to-end tests of the `muster` binary. It uses only the binary's command line
//! and output, and depends on no Muster crate, so tests see what a user sees.
//!
//! 1. [`Sandbox`]: a temporary directory with job files and state, and the processes that use it.
//! 2. [`TrainProcess`]: a running `muster train --json` and its output so far.
//! 3. [`Cluster`]: a coordinator and workers that are started as separate commands.
//! 4. [`Group`]: several coordinators that form one Raft group. Both can be secure.
//! 5. [`Failpoints`]: pauses ranks at known points.
//! 6. [`Network`]: simulated machines in network namespaces, with links that can be cut.
//! 7. [`linearizable`]: checks a history of client operations for linearizability.
//! 8. [`baseline_hashes`]: the hashes of a fault-free run, to compare against.
//! 9. [`eventually`]: waits for a condition instead of a fixed time.
//! 10. [`S3`]: an S3 server that can be made slow or faulty.
//! 11. [`ReservedPort`]: a port that no other test can take before its server starts.
//! 12. [`seed_range`]: the seeds that a randomized test runs.
//! 13. [`LONG_DETECT`] and [`SHORT_DETECT`]: the default heartbeat timeout, and one to wait for.
//!
//! Helpers panic on failure, like assertions, and print the program's output.

mod baseline;
mod cluster;
mod control_group;
mod detect;
mod failpoints;
mod group;
mod linearizability;
mod network;
mod outcome;
mod port;
mod s3;
mod sandbox;
mod secure;
mod seeds;
mod standin;
mod train;
mod wait;

pub use baseline::baseline_hashes;
pub use cluster::{Cluster, Machines};
pub use control_group::ControlGroup;
pub use detect::{LONG_DETECT, SHORT_DETECT, with_default_detect};
pub use failpoints::{Failpoint, Failpoints, PausedRank, Point};
pub use group::{Group, find_leader, group_status};
pub use linearizability::{Model, Operation, linearizable};
pub use network::{Machine, Network};
pub use outcome::{TrainOutcome, parse_hashes};
pub use port::ReservedPort;
pub use rustix::process::Signal;
pub use s3::{S3, S3Fault};
pub use sandbox::{Sandbox, list_processes};
pub use seeds::seed_range;
pub use standin::standin_library;
pub use train::{TrainCommand, TrainProcess};
pub use wait::eventually;
