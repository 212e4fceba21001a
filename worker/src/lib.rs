//! The per-machine daemon: maintains a stream to the coordinator, starts and stops rank processes,
//! and routes messages between the two. Ranks keep running while the daemon is down, and the next
//! daemon adopts them. The agent in `muster-worker-core` makes the decisions. This crate does not
//! depend on any model.
//!
//! 1. [`Options`]: the worker's configuration; [`run()`]: its entry point; `startup`: the
//!    steps before it starts its tasks.
//! 2. Internals: `event_loop` owns the agent and receives events (`task_event`) from the other
//!    tasks; `coordinator_link` connects to the coordinator, with the certificate
//!    from `identity` and the addresses from `members`; `rank_listener` accepts connections
//!    from ranks; `child` supervises a rank's process, `tail` reads its log, `log_forwarder`
//!    sends the lines, `stacks` dumps its stacks, and `leftovers` kills what outlives it.
//! 3. [`devices`]: the machine's GPUs, and which of them the worker offers.
//!    [`HealthCheck`]: the operator's test of the machine.
//! 4. [`memory`]: memory limits; `machine`: resource utilization; both read with `kernel_file`.
//!    `host`: the address at which other machines reach the ranks. `limits`: the control groups that
//!    enforce the requests of jobs.
//! 5. Daemon restarts: `state_folder` is the worker's directory, `registry` keeps one file per
//!    process, `process_handle` checks whether a process is still running, and `takeover` decides
//!    whether to adopt it.
//! 6. Secure clusters: `isolation` chooses a job's Unix `account`; `secrets` reach only its
//!    environment, and `masking` removes them from its output. `shared_work` prepares the folder
//!    for their working directories.
//! 7. `files`: the inputs of jobs, and copies of checkpoints whose folder is not shared.
//!    `exec`: commands in running jobs, and connections to their ports.
//!
//! Guarantees:
//!
//! - CUDA is never called if its library is missing.
//! - No value of a job's secret is written to a file.
//! - Ranks keep running while the coordinator or the daemon is down.
//! - Before registering with a coordinator, a daemon adopts or kills each of its predecessor's
//!   processes. The reason for a kill is logged.
//! - Within one incarnation (numbered run of the worker), a process is never treated as lost
//!   without proof that it exited.
//! - On a graceful shutdown, the ranks leave first and no step is lost. The worker exits after the
//!   coordinator has stored their output.

mod account;
mod child;
mod coordinator_link;
pub mod devices;
mod error;
mod event_loop;
mod exec;
mod files;
mod health_check;
mod host;
mod identity;
mod isolation;
mod kernel_file;
mod leftovers;
mod limits;
mod log_forwarder;
mod log_retention;
mod machine;
mod masking;
mod members;
pub mod memory;
mod options;
mod probe;
mod process_handle;
mod rank_listener;
mod registry;
mod run;
mod secrets;
mod shared_work;
mod shutdown;
mod stacks;
mod startup;
mod state_folder;
mod tail;
mod takeover;
mod task;
mod task_event;
mod write_progress;

pub use error::Error;
pub use files::ONE_MACHINE_ENV_VAR;
pub use health_check::HealthCheck;
pub use identity::unique_name;
pub use masking::mask_output;
pub use options::{Options, RunAs};
pub use probe::share_probe;
pub use run::run;
pub use shutdown::{FIRST_NODE_ENV_VAR, SHUTDOWN_SIGNAL, Shutdown};
pub use state_folder::worker_state_folder;
pub use write_progress::WriteProgress;
