//! The coordinator's logic, without IO: Raft consensus, the cluster state and the leader's
//! decisions.
//!
//! 1. [`coordinator`]: the state machine, which routes the inputs of `io` and returns its outputs.
//! 2. [`Replicated`]: the state that is derived from the log, and the queries that need only that.
//! 3. `leader`: the state that is lost in a failover, and the commands that follow from it.
//! 4. `reports`: the handling of workers' messages; `messages` and `tokens`: what they are sent.
//!    [`links`]: worker streams and the directives sent on each.
//! 5. [`ranks`]: the leader's observations of each world (a job's process group). They determine
//!    when a world can start and when it has finished.
//! 6. `timings`: rank speeds and straggler detection; `stall`: explanations for stalled jobs.
//! 7. `job_progress`: job progress derived from events; `goodput`: the breakdown of rank time;
//!    `checkpoint_health`: failing checkpoints; `gpu_use`: GPU utilization and idle time.
//! 8. [`view`]: user-facing views of jobs and workers; `job_changes`: the recently changed jobs.
//! 9. [`members`]: Raft group membership; `archive`: ended jobs; [`snapshot`]: the serialized
//!    replicated state.
//! 10. [`retention`]: the choice of finished jobs to remove; `job_key`: the names of jobs' files.
//!     [`catalog`]: the files of each job, and the plan for deleting them.
//! 11. `steady_clock`: the log's timestamps; `stranded`: workers that cannot reach the leader.
//!
//! This crate uses no clocks, sockets, disks or threads. The IO layer (`muster-coordinator`) owns
//! them. The crate also has no knowledge of models: the caller supplies the function that parses
//! and validates submitted jobs.
//!
//! Guarantees:
//!
//! - Every replica publishes the same events at the same positions. All replicas use the job
//!   settings that were validated at submission.
//! - Reads are linearizable: the leader serves one only after a majority has confirmed its
//!   leadership since the request arrived.
//! - A report from an earlier world is counted as stale and ignored. The exceptions are step
//!   records, checkpoint files, listen addresses and fatal errors, which stay valid until the next
//!   rollback.
//! - Every directive is safe to resend.
//! - Missed heartbeats alone are never treated as proof of failure.
//! - A job restarts from scratch only on explicit request.

mod archive;
pub mod catalog;
mod checkpoint_health;
pub mod coordinator;
mod goodput;
mod gpu_use;
mod group_view;
mod io;
mod job_changes;
mod job_key;
mod job_progress;
mod leader;
pub mod links;
pub mod members;
mod messages;
mod name_conflict;
pub mod ranks;
mod removed_failures;
mod replicated;
mod reports;
pub mod retention;
mod revision_view;
mod slow_links;
pub mod snapshot;
mod spikes;
mod stall;
mod steady_clock;
mod stranded;
mod timings;
mod tokens;
pub mod view;

pub use coordinator::Coordinator;
pub use io::{Input, Now, Output, Reply, ReplyTo};
pub use job_key::{JobKey, RemovedJobs};
pub use links::Session;
pub use members::{Member, Members};
pub use muster_consensus as consensus;
pub use name_conflict::NameConflict;
pub use replicated::{JobQuery, JobSelection, Replicated};
pub use revision_view::Arguments;
pub use snapshot::{Snapshot, SnapshotWithMeta};
pub use view::{DueOutputs, ExecTarget, Reach, View};
