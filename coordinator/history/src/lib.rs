//! The metrics store: time series ("curves") for jobs and machines, kept in sled. Recent data has
//! full resolution and older data is downsampled. This crate uses no network or clock.
//!
//! 1. [`MetricsStore`]: the store. A job's curves are derived from its events, and are rebuilt from
//!    them if they are missing or corrupt.
//! 2. `curve_set`: the curves of one job or worker, which are updated together.
//! 3. `job_events` and `machine_samples`: the values that job events and machine usage samples add
//!    to curves.
//! 4. `curve`: one metric at several resolutions.
//! 5. `chunks`: the units in which curves are stored.
//! 6. [`EventFile`]: a job's events on disk, of which the old ones may be compressed.

mod chunks;
mod curve;
mod curve_set;
mod error;
mod event_file;
mod job_events;
mod machine_samples;
mod store;

pub use error::Error;
pub use event_file::EventFile;
pub use machine_samples::SAMPLE_INTERVAL_S;
pub use store::MetricsStore;
