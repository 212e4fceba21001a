//! The coordinator's shell: the network, the disk and the clock around the state machine of
//! `muster-coordinator-core`, which decides everything.
//!
//! 1. [`Options`]: what a coordinator is started with; one option is the function that understands jobs.
//! 2. [`serve()`]: the process, from its start to its end.
//! 3. [`store`]: the replicated log on disk.
//!
//! Inside: `founding` and `identity` say which member of which group a coordinator is; `driver` owns
//! the state machine, `driver_handle` is how the services call it, and `background_report` how threads
//! report to it; `http2_guard` admits connections; `workers`, `clients`, `peers` and `operators` are the
//! services, and `backup` belongs to the last; `event_files` has the jobs' events, `snapshots` the state,
//! `logs` the output of ranks; `machines` samples the workers' machines for the history; `traces` tells a
//! collector what becomes of jobs, and `hooks` whoever asked to be told; `replies` has the answers to
//! clients' commands.
//!
//! Promises:
//!
//! - What was acknowledged survives a loss of power.
//! - An event appears once.
//! - Damage is named, never a panic.

mod background_report;
mod backup;
mod clients;
mod driver;
mod driver_handle;
mod event_files;
mod founding;
mod hooks;
mod http2_guard;
mod identity;
mod lazy_history;
mod leader_change;
mod logs;
mod machines;
mod operators;
mod options;
mod peers;
mod replies;
mod serve;
mod snapshots;
pub mod store;
mod system;
mod traces;
mod workers;

pub use backup::{BackupError, receive as receive_backup, restore};
pub use driver::DriverError;
pub use event_files::EventFilesError;
pub use founding::{FoundingError, listens_on};
pub use hooks::{Hook, When};
pub use http2_guard::{Users, admits};
pub use identity::IdentityError;
pub use options::{Group, Options};
pub use serve::{Error, serve, serve_users};
pub use snapshots::SnapshotError;
