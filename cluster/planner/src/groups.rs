//! The planning rules for jobs with replica groups (ADR 47).
//!
//! The planner only orders the ranks, which makes them members of groups. The ranks themselves
//! start the programs, transfer the state and assign the shards.
//!
//! - `capacity` and `packing`: how many devices a job holds, and which ones share a group.
//! - `resize`: when a healthy world changes.
//! - `holdings`: whether the state has survived a closed world.
//! - `roster`: the order of the next world's ranks, which `next_world::groups` chooses.

pub(super) mod capacity;
pub(super) mod holdings;
pub(super) mod packing;
pub(super) mod resize;
pub(super) mod roster;
