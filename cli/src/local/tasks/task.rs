//! The identity of one task in a multi-machine run, and the ports on which tasks meet.

use serde::{Deserialize, Serialize};

/// This process among the tasks that were started together.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Task {
    /// Its number, from 0.
    pub(super) number: u32,
    /// How many there are, two at least.
    pub(super) num_tasks: u32,
    /// Its number among those of this machine.
    pub(super) number_here: u32,
    /// The name of the step, which no other meeting has.
    pub(super) step: String,
    /// Where the first task may be: names or addresses.
    pub(super) hosts: Vec<String>,
    /// The ports at which it may be, in the order in which it tries them.
    pub(super) ports: Vec<u16>,
}

/// The ports of meetings lie below those that systems give out by themselves.
const FIRST_PORT: u64 = 20_000;
const NUM_PORTS: u64 = 10_000;

/// How many ports the first task tries: other programs may have some.
const NUM_TRIED: u64 = 8;

/// The ports of a meeting with this number.
pub(super) fn ports(meeting: u64) -> Vec<u16> {
    let ports = (0..NUM_TRIED).map(|tried| FIRST_PORT + (meeting % NUM_PORTS + tried) % NUM_PORTS);
    ports.filter_map(|port| u16::try_from(port).ok()).collect()
}
