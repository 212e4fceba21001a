//! A client library for Muster's coordinators, used by the CLI, the dashboard and third-party
//! tools. It submits and follows jobs and queries cluster state, and has no terminal or exit code
//! handling.
//!
//! 1. [`Client`]: RPCs, which go to the leader and are retried until a coordinator responds.
//!    [`Events`] and [`Logs`]: streams that resume after a coordinator failure.
//! 2. [`json`]: events and views, as printed by `muster show --json` and similar commands.
//!    [`reasons`]: their explanations, worded for people.
//! 3. [`local_clusters`]: discovery of clusters on this machine. [`user_name`] and
//!    [`state_folder`]: the current user's name and state directory.
//! 4. [`ledger`]: which ranks ran which steps, and which steps were rolled back. [`group`]: the
//!    status of a coordinator group. [`curves`]: job and machine metrics over steps and time.
//!
//! [`v1`] contains the protobuf messages, and [`event`] the typed events. [`JobState`] names the
//! values of their `state` fields.
//!
//! ```no_run
//! # async fn run() -> Result<(), muster_client::Error> {
//! use muster_client::{Client, Options, json};
//!
//! let client = Client::new(vec!["127.0.0.1:4600".to_owned()], Options::default())?;
//! for job in client.jobs_with_details().await? {
//!     println!("{}", json::job(&job));
//! }
//! # Ok(())
//! # }
//! ```
//!
//! `examples/submit_and_follow.rs` submits a job file and prints the job's events until it ends:
//! `cargo run -p muster-client --example submit_and_follow -- examples/digits/job.toml 127.0.0.1:4600`.

mod client;
mod coordinators;
pub mod curves;
mod error;
pub mod group;
pub mod json;
pub mod ledger;
pub mod local_clusters;
pub mod reasons;
mod streams;
mod user;

pub use client::{
    Client, ExecCall, ExecOutputs, JobEnd, JobPages, JobResults, Options, Upload, random_id,
};
pub use error::Error;
pub use muster_proto::{JobState, event, v1};
pub use muster_security::Connector;
pub use streams::{Events, Logs};
pub use tonic::Code;
pub use user::{state_folder, user_name};
