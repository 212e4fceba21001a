//! The decisions of `muster autoscale`, without clock, randomness or IO.
//!
//! 1. [`Pool`]: a kind of machine, as the pools file describes it. [`Shape`]: a machine's offer.
//! 2. [`Observation`]: the input of a pass. [`Plan`]: its output.
//! 3. [`Spending`]: a pool's machine-hours, the only state that must outlive the process.
//! 4. `fleet` follows the machines of one pool and releases them, and `growth` finds machines for
//!    jobs. [`Autoscaler`] combines the two.
//!
//! A pool has `max` fixed machine names, and a provider never has two machines with one name.
//! Stale observations, retries and a second autoscaler therefore cannot exceed `max`.

mod autoscaler;
mod backoff;
mod fleet;
mod growth;
mod observation;
mod pauses;
mod plan;
mod pool;
mod shape;
mod spending;
mod supply;

pub use autoscaler::{Autoscaler, PoolStatus};
pub use observation::{Demand, Files, Machine, Observation, Service, Worker};
pub use plan::{Action, Decision, Plan};
pub use pool::Pool;
pub use shape::{Needs, Shape};
pub use spending::Spending;
