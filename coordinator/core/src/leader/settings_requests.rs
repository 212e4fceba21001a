//! The leader's answer to ranks whose programs do not have the job's settings (ADR 59), or are of
//! another kind than the job (ADR 73).

use muster_cluster::command::{Command, OutcomeKind};
use muster_cluster::job::ProgramSettings;
use muster_cluster::state::{EndCause, Outcome};
use muster_cluster::state::{Job, Phase, World};

use super::pending::{Proposal, ProposalKind};
use crate::job_progress::JobProgress;
use crate::ranks::WorldTracker;

/// The state of a rank whose program has finished its start.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Started {
    /// The program has the job's settings, and can no longer change them.
    Ready,
    Requesting(ProgramSettings),
    ExitedWithoutTraining,
}

/// Returns the proposal that corrects the job's kind. One rank's report is enough, because the others
/// may be waiting for that rank.
pub(crate) fn correct_kind(job: &Job, tracker: &WorldTracker) -> Option<Proposal> {
    let reason = tracker.wrong_kind_reason.clone()?;
    if job.phase != Phase::Running || !job.can_correct_kind() {
        return None;
    }
    let name = job.spec.name.clone();
    let command = Command::CorrectKind {
        job: name.clone(),
        generation: job.generation,
        reason,
    };
    Some((ProposalKind::Plan(name), command))
}

/// Returns the proposal that answers the requests of a world, once all of its programs have started.
pub(crate) fn answer(
    job: &Job,
    tracker: &WorldTracker,
    world: &World,
    progress: Option<&JobProgress>,
) -> Option<Proposal> {
    if tracker.settings_requests.is_empty()
        || tracker.failure_reason.is_some()
        || job.phase != Phase::Running
    {
        return None;
    }
    let ranks = world.ranks.iter().map(|rank| {
        match tracker
            .settings_requests
            .get(&rank.process)
            .map(|it| it.settings)
        {
            Some(Some(settings)) => Some(Started::Requesting(settings.into())),
            Some(None) => Some(Started::ExitedWithoutTraining),
            None => tracker.addresses.get(&rank.process).map(|_| Started::Ready),
        }
    });
    let ranks: Vec<Started> = ranks.collect::<Option<_>>()?;
    let name = job.spec.name.clone();
    let generation = job.generation;
    let first = *ranks.first()?;
    let have_all_exited = ranks.iter().all(|it| *it == Started::ExitedWithoutTraining);
    let has_trained = progress.is_some_and(|it| it.steps_run > 0);
    let outcome = if have_all_exited && has_trained {
        let reason = "the program was restarted after a failure, but then exited without training; \
             it must call run.steps on every start";
        job.failed(reason.to_owned(), None)
    } else if have_all_exited {
        let cause = EndCause::NoTraining;
        Outcome {
            cause: Some(cause),
            ..job.outcome_at_checkpoint(OutcomeKind::Completed, cause.text().to_owned())
        }
    } else if ranks.contains(&Started::ExitedWithoutTraining) {
        let reason = "the program trains on some ranks, but has exited on others; every rank must \
             call run.steps";
        job.failed(reason.to_owned(), None)
    } else if !job.is_configurable() || first != Started::Ready && ranks.contains(&Started::Ready) {
        let reason = "the ranks have different seeds or numbers of shards; pass the same values to \
             muster.Run on every rank";
        job.failed(reason.to_owned(), None)
    } else {
        let settings = match first {
            Started::Requesting(settings) => settings,
            _ => job.spec.program_settings(),
        };
        let command = Command::ConfigureProgram {
            job: name.clone(),
            generation,
            settings,
        };
        return Some((ProposalKind::Plan(name), command));
    };
    let command = Command::Finish {
        job: name.clone(),
        generation,
        outcome,
    };
    Some((ProposalKind::Finish(name), command))
}
