//! The coordinator's IO layer: networking, disk and clock around the state machine in
//! `muster-coordinator-core`, which makes all decisions.
//!
//! 1. [`Options`]: the startup options, including the function that parses jobs.
//! 2. [`serve()`]: runs a coordinator from startup to shutdown.
//! 3. [`store`]: the replicated log on disk.
//! 4. [`read_stored_job`]: reads a job from the log of a coordinator that is not running.
//!
//! Internal modules:
//!
//! - `bootstrap` and `identity` determine a coordinator's Raft group and member id.
//! - `driver` owns the state machine. Services call it through `driver_handle`, and background
//!   threads report to it through `background_report`.
//! - `http2_guard` admits connections to the gRPC services: `workers`, `clients` (with its reply
//!   messages in `replies`), `peers` and `operators` (with `backup`).
//! - `access` identifies and authorizes the callers of a secure cluster, and issues certificates.
//! - `event_files` stores job events, `snapshots` stores the state, and `logs` stores rank output.
//! - `retention` removes finished jobs that exceed the limits, and `cleanup` deletes their files.
//!   `removal` commits the removals that also delete checkpoints and outputs.
//!   `release` drains idle workers, and removes offline ones.
//! - `disk` and `disk_monitor` keep the coordinator running when its disk is full.
//! - `machines` samples the workers' resource usage into the metrics store.
//! - `traces` exports job traces to an OpenTelemetry collector, and `hooks` sends notifications.
//!
//! Guarantees:
//!
//! - Acknowledged writes survive a power loss.
//! - Each event appears exactly once.
//! - Corrupt data causes a descriptive error, never a panic.

mod access;
mod background_report;
mod backup;
mod bootstrap;
mod cleanup;
mod clients;
mod curve_builder;
mod disk;
mod disk_monitor;
mod driver;
mod driver_handle;
mod error;
mod event_files;
mod exec;
mod files;
mod hooks;
mod http2_guard;
mod identity;
mod in_use;
mod lazy_metrics_store;
mod leader_change;
mod logs;
mod machines;
mod offline;
mod operators;
mod options;
mod other_members;
mod peers;
mod permissions;
mod release;
mod removal;
mod replies;
mod retention;
mod serve;
mod snapshots;
pub mod store;
mod system;
mod task;
mod traces;
mod workers;

pub use access::{PresharedTokens, Security, admin_marker, last_listen_address, local_address};
pub use backup::{BackupError, Restored, receive as receive_backup, restore};
pub use bootstrap::{BootstrapError, has_data, stored_listen_address};
pub use driver::DriverError;
pub use error::Error;
pub use event_files::EventFilesError;
pub use hooks::{Hook, Trigger};
pub use http2_guard::{AllowedUsers, check_user};
pub use identity::IdentityError;
pub use in_use::bind_when_free;
pub use logs::read_stored_output;
pub use offline::{StoredJob, read_stored_job};
pub use options::{DiskOptions, Group, Options};
pub use permissions::allow_traversal;
pub use serve::{serve, serve_users, serve_with, serve_with_disk};
pub use snapshots::SnapshotError;
