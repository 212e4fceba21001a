//! The leader's planner: decides which world each job gets, and why a job waits. It is a pure
//! function of the replicated state, the leader's observations and the time.
//!
//! [`queue`] decides which jobs get devices, and how many. The other modules choose the devices and
//! recover from failures.
//!
//! To replace a world, the leader first closes it: its ranks stop training and report their state.
//! The next world gets the next generation number.
//!
//! Start reading at [`plan()`]. This crate has no clock, randomness or IO (enforced by clippy).

mod alignment;
mod balance;
mod candidates;
mod connectivity;
mod deadline;
mod devices;
mod exclusion;
mod footprint;
mod full_disks;
mod groups;
mod interrupted_step;
mod isolation;
mod locality;
mod next_world;
mod observed;
mod observed_world;
mod pass;
mod placement;
pub mod queue;
mod rank_order;
mod rank_status;
mod recovery;
mod relocation;
mod requirements;
mod reservations;
mod script_files;
mod standby;
mod start_failures;
mod straggler;
mod suspect_shards;
mod verdict;
mod workers;
mod world_reason;

pub use balance::initial_shard_counts;
pub use deadline::Deadline;
pub use full_disks::FullDisks;
pub use observed::Observed;
pub use observed_world::{
    CloseReport, ClosingNotice, Failures, ObservedWorld, Standby, SuspectSamples,
};
pub use pass::{MAX_WORLDS_WITHOUT_PROGRESS, Plan, plan};
pub use queue::QueueStatus;
pub use start_failures::{StartFailures, Suspects};
pub use straggler::{Activity, ProcessTimings, Straggler, WorldTimings, find_stragglers};
pub use suspect_shards::MAX_SUSPECT_WORLDS;
pub use verdict::{CloseDirective, Wait};

#[cfg(test)]
#[path = "../../src/testing.rs"]
mod testing;
#[cfg(test)]
mod tests;
