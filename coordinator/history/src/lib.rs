//! What jobs and machines did over time, as curves: at full detail for recent time, thinned with age, in sled. It knows
//! nothing of networks and clocks.
//!
//! 1. [`History`]: the store. What it has of a job follows from the job's events, and is made again from them where it
//!    is missing or damaged.
//! 2. `owner`: a job or a worker, whose curves are changed together; `of_job`: what an event adds to the curves of its job.
//! 3. `of_machine`: what a worker says of its machine.
//! 4. `curve`: one number at several levels of detail.
//! 5. `chunks`: the pieces of curves, as the store has them.

mod chunks;
mod curve;
mod error;
mod of_job;
mod of_machine;
mod owner;
mod store;

pub use error::Error;
pub use of_machine::SECONDS_A_SAMPLE;
pub use store::History;
