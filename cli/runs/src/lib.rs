//! Jobs over time: their projects, their revisions, and the replays and branches of their steps.
//!
//! Guarantees:
//!
//! - Nothing here prints or parses a command line. A function returns its result, and sends a
//!   [`notice::Notice`] for anything that the user should see meanwhile.
//! - Reading a job never changes it. A local run is read from a copy of its log.
//! - A replayed program runs in a sandbox, so the user's files stay as they are.
//! - A rewind or a fork takes effect with one submission.
//!
//! Read the modules in this order:
//!
//! 1. [`failure`] and [`notice`]: the ways in which results reach the user.
//! 2. [`state`], [`lock`], [`stored_run`] and [`past_runs`]: the directories of local runs.
//! 3. [`project`], [`sources`] and [`input_record`]: the folder that a job belongs to, its code,
//!    and what its program has read.
//! 4. [`job_record`]: the stored facts about one job, wherever it ran.
//! 5. [`sandbox`], [`replay`] and [`review`]: recomputing steps, and judging changes by them.
//!    [`changes`] puts changed settings into words.
//! 6. [`branch`]: rewinds and forks.
//! 7. [`request`] and [`outputs`]: sending a job's files, and fetching those that it has written.

#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod branch;
pub mod changes;
pub mod failure;
pub mod input_record;
pub mod job_record;
pub mod last_command;
pub mod lock;
pub mod name_use;
pub mod notice;
pub mod outputs;
pub mod past_runs;
pub mod process;
pub mod project;
pub mod replay;
pub mod request;
pub mod review;
pub mod sandbox;
pub mod settings;
pub mod sources;
pub mod state;
pub mod stored_run;
pub mod text;
