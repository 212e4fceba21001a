//! The hang watchdog for torchrun scripts, whose steps Muster cannot see.
//!
//! 1. `watchdog.py` in `python/boot` samples the collectives and the stack inside the script.
//! 2. The rank's [`Observer`] turns the samples into a [`RankStatus`].
//! 3. [`diagnose`] finds a hang in the statuses of all ranks.
//! 4. An [`Alarm`] decides when to warn and when to restart.

mod alarm;
mod diagnosis;
mod observer;
mod stack;
mod status;

pub use alarm::{Alarm, HangPolicy, Response};
pub use diagnosis::{Hang, diagnose, name_ranks};
pub use observer::Observer;
pub use status::RankStatus;
