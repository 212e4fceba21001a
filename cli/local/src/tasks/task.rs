//! Describes one task (one `muster` process) of a multi-machine run, and derives the ports on which
//! the tasks find each other.

use muster_collective::ports::PortRange;
use serde::{Deserialize, Serialize};

/// This process's position among the tasks that were started together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Task {
    /// The task's index, from 0.
    pub(super) number: u32,
    /// The number of tasks, at least two.
    pub(super) num_tasks: u32,
    /// The task's index among those on this machine.
    #[serde(rename = "number_here")]
    pub(super) local_index: u32,
    /// A name that uniquely identifies the run: the Slurm job and step ids, or a random string for
    /// a launch over ssh.
    pub(super) step: String,
    /// The candidate host names or addresses of task 0.
    pub(super) hosts: Vec<String>,
    /// The candidate ports of task 0, in the order in which they are tried.
    pub(super) ports: Vec<u16>,
}

/// The default range of rendezvous ports, which is below the ephemeral range.
const DEFAULT_RANGE: PortRange = PortRange {
    low: 20_000,
    high: 29_999,
};

/// The number of ports that task 0 tries, because some may be in use.
const NUM_CANDIDATE_PORTS: usize = 8;

/// Derives the candidate ports from a number that identifies the run.
pub(super) fn ports(seed: u64) -> Vec<u16> {
    // `main` has rejected an invalid range.
    let range = PortRange::from_env().ok().flatten();
    let ports = range.unwrap_or(DEFAULT_RANGE).rotated(seed);
    ports.take(NUM_CANDIDATE_PORTS).collect()
}
