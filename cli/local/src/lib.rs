//! Local runs: a cluster whose coordinators and workers are child processes of one command.
//!
//! Guarantees:
//!
//! - Nothing here prints or parses a command line. A run passes its events to a [`Reporter`], and
//!   sends everything else as a [`muster_runs::notice::Notice`].
//! - No child process outlives its command.
//! - A run holds the lock of its directory, and keeps the run that it replaces until it has
//!   completed or has a periodic checkpoint.
//!
//! Read the modules in this order:
//!
//! 1. [`allocation`] and [`gpu_pool`]: the number of ranks, and their devices.
//! 2. [`local_job`]: the setup and teardown of a run. `run` drives the job in between.
//! 3. [`supervisor`], [`coordinator_group`], [`signals`] and [`suspension`]: the child processes.
//! 4. [`output`] and [`rank_log`]: the lines that a program writes.
//! 5. [`tasks`]: the rendezvous of several launchers, under Slurm, over SSH or with `--nnodes`.

#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod access;
pub mod allocation;
mod console;
pub mod coordinator_group;
mod disk_reporter;
mod followed_job;
pub mod gpu_faults;
pub mod gpu_pool;
pub mod identity;
pub mod local_job;
pub mod memory_limit;
pub mod output;
mod previous_run;
mod queue_reporter;
pub mod rank_log;
mod repeated_errors;
mod reporter;
mod requests;
mod rescued_state;
mod restart_backoff;
mod revision;
mod run;
pub mod signals;
pub mod supervisor;
pub mod suspension;
pub mod tasks;
mod unsaved_steps;

pub use reporter::Reporter;
