//! Asks the coordinator to give a job the settings that its program has chosen. See ADR 59.

use muster_cluster::job::JobSpec;
use muster_program::attached::StartedProgram;
use muster_proto::{RankStart, v1};
use muster_rank_engine::RankError;
use muster_trainer::log_warning;
use v1::rank_report::Report;

use crate::shared::Shared;

/// Returns the assignment with the job's new settings, or `None` if `assignment` stays valid.
/// `started` is `None` if the program has exited without training.
pub(crate) fn negotiate(
    shared: &Shared,
    assignment: &v1::Assignment,
    spec: &JobSpec,
    started: Option<&StartedProgram>,
) -> Result<Option<v1::Assignment>, RankError> {
    let is_first_world = assignment.start() == RankStart::FirstWorld;
    match started {
        None if spec.has_auto_shards() && is_first_world => {
            if assignment.rank == 0 && assignment.num_ranks() > 1 {
                log_warning!(
                    Unknowable,
                    "the program did not train with muster.Run, and each rank ran it without RANK \
                     and WORLD_SIZE; if it needs them, pass --torchrun"
                );
            }
            request(shared, None);
        }
        Some(started) if assignment.is_configurable => match started.settings(spec) {
            Some(settings) if settings == spec.program_settings() => return Ok(None),
            Some(settings) => request(shared, Some(settings.into())),
            None => {
                let message = "the program has reported no number of shards; install the version \
                               of the Python package that the muster command has";
                return Err(RankError::Failed(message.to_owned()));
            }
        },
        _ => return Ok(None),
    }
    // If the job ends or restarts instead, the worker kills this process.
    let next = shared.wait(|control| control.assignment_after(assignment.generation).cloned());
    if next.recovery.is_some() {
        return Err(RankError::Fault(
            "the job continued before its program's settings were recorded".to_owned(),
        ));
    }
    Ok(Some(next))
}

fn request(shared: &Shared, settings: Option<v1::ProgramSettings>) {
    let report = Report::SettingsRequest(v1::SettingsRequest { settings });
    shared.update(|control| control.report(report));
}
