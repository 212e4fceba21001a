//! The lifecycle of a rank whose program shards its model across a replica group (ADR 47).
//!
//! A world runs in *rounds*. In each, the ranks all-gather their `status`, summarize it as a
//! `survey`, `decide` on the same `action`, and `execute` it. Recovery takes the same path as
//! training, because a decision depends only on the statuses. `member` tracks the rank's program,
//! `copies` holds states and gradients in the rank's memory, `shadows` places them, and `transfers`
//! moves them along the links of the `grid`. `order` handles groups whose collectives sum in another
//! order.
//!
//! Guarantees:
//!
//! - A rank never blocks on its program, so it can always close a world and enter the next.
//! - If one member of a group runs the user's code for a command, all do, or the group is killed.
//! - With shadow copies, a lone group begins an update only when two ranks have each of its inputs.

mod action;
mod copies;
mod decide;
mod execute;
mod grid;
mod member;
mod order;
mod pacing;
mod rank;
mod records;
mod rescue;
mod rounds;
mod shadows;
mod status;
mod survey;
mod transfers;

use muster_cluster::job::JobSpec;
use muster_proto::v1;
use muster_trainer::group::{GroupProgram, ProgramStatus};
use v1::rank_report::Report;

use crate::control::IdleAction;
use crate::error::RankError;
use crate::process::{LifecyclePoint, Process, wait_for};
use rank::GroupRank;

/// Describes the checkpoint of one group, given its members' answers to the `Hash` command.
#[must_use]
pub fn checkpoint_part(programs: &[ProgramStatus], folder: String) -> v1::CheckpointPart {
    let terms = programs.iter().filter_map(|program| program.hashes);
    let summary = status::Summary {
        step: programs[0].step.unwrap_or_default(),
        trace: programs[0].trace.clone(),
        hashes: terms.reduce(|sums, terms| [0, 1].map(|it| sums[it].wrapping_add(terms[it]))),
        end: None,
    };
    summary.checkpoint_part(folder, programs.len() as u32)
}

/// Runs a rank from its first assignment until the coordinator orders it to exit. `ready` holds the
/// address that other ranks need.
///
/// # Errors
/// Returns an error if the rank fails before it is ordered to exit.
pub async fn run_lifecycle<P: Process>(
    process: P,
    spec: JobSpec,
    program: Box<dyn GroupProgram>,
    assignment: &v1::Assignment,
    ready: v1::Ready,
) -> Result<(), RankError> {
    process.reach(LifecyclePoint::Restore).await;
    let mut rank = GroupRank::new(process.clone(), &spec, program, assignment)?;
    process.reach(LifecyclePoint::Ready).await;
    process.update(|control| control.report(Report::Ready(ready)));
    loop {
        let action = wait_for(&process, |control| control.next_idle_action(false).map(Ok));
        let assignment = match action.await? {
            IdleAction::Enter(assignment) => assignment,
            IdleAction::ExitOrdered => return Ok(()),
            IdleAction::Save => unreachable!("a member cannot save a whole checkpoint"),
            IdleAction::Rescue => {
                crate::rescue::start_write(&process, Ok(rank.contents_to_rescue().await?));
                continue;
            }
        };
        match rank.run_world(&assignment).await {
            Ok(()) => {}
            Err(RankError::Closed) => process.reach(LifecyclePoint::Closed).await,
            Err(error) => return Err(error),
        }
    }
}
