//! Decides about a command that continues a finished job. A changed command extends the job or is
//! refused, and an unchanged one is checked, because the record can only name changes.

use muster_cluster::job::JobSpec;
use muster_cluster::job::source::LEFT_LOOP;
use muster_cluster::job::spec::StopSpec;
use muster_cluster::state::EndCause;
use muster_program::input_record::Rerun;
use muster_proto::JobState;

use super::recompute::{Finding, known_length, recompute, verify};
use super::repetition::{Decision, Repetition, rerun};
use super::{Action, Changes, FORCE_VARIABLE, is_forced, note_limits};
use crate::failure::Failure;
use crate::job_record::JobRecord;
use crate::notice;

const NEW_JOB_ADVICE: &str = "pass --fresh to train again, or choose another name";

/// Whether a job has completed, or has failed after its last step.
pub(super) fn is_finished(job: &JobRecord) -> bool {
    let has_completed =
        job.view.state == JobState::Completed && job.view.end_cause() != Some(EndCause::NoTraining);
    has_completed || is_at_end(job)
}

fn is_at_end(job: &JobRecord) -> bool {
    known_length(job.view.total_steps).is_some_and(|length| job.checkpoint_step() >= length)
}

/// Refuses changed settings that leave a built-in model no step. One that has stopped early may
/// have some left.
pub(super) fn check_built_in(
    job: &JobRecord,
    spec: &JobSpec,
    changes: &Changes,
    is_accepted: bool,
) -> Result<(), Failure> {
    let may_be_extended = match (job.spec_at(job.checkpoint_step()).stop, spec.stop) {
        (_, StopSpec::Steps(num_steps)) => num_steps > job.checkpoint_step(),
        (StopSpec::Epochs(old), StopSpec::Epochs(new)) => new > old || !is_at_end(job),
        (StopSpec::Steps(_), StopSpec::Epochs(_)) => true,
    };
    let was_accepted = job.spec.table().changed(spec.table()).is_empty();
    if changes.descriptions.is_empty() || may_be_extended || is_accepted || was_accepted {
        return Ok(());
    }
    Err(refusal(job, changes, "accept them as they are"))
}

/// Sets the action of a finished program. Only the first changed job of a command is recomputed.
pub(super) async fn review(
    repetition: &Repetition<'_>,
    changes: &mut Changes,
    has_recomputed: &mut bool,
) -> Result<(), Failure> {
    let Repetition { job, spec, .. } = *repetition;
    let name = &job.name;
    let was_marked = job.spec.table().source_value(LEFT_LOOP).is_some();
    changes.has_left_loop = was_marked || job.view.end_cause() == Some(EndCause::LeftLoop);
    let decision = Box::pin(repetition.decide()).await?;
    let trains_on = is_forced(spec) || decision.is_none() && !repetition.is_requested;
    if changes.has_left_loop && trains_on {
        changes.note_resume(job);
        notice::note(&format!(
            "job {name} continues past the `break` with which it ended; any file that it replaces is \
             kept in muster-replaced"
        ));
        changes.inheritance.mark_as_foreign();
        return Ok(());
    }
    if let Some(decision) = decision {
        return Box::pin(follow_unchanged(repetition, changes, decision)).await;
    }
    note_limits(name, &repetition.trained.inputs.limits);
    let finding = if is_forced(spec) || std::mem::replace(has_recomputed, true) {
        Finding::NotComparable("")
    } else {
        notice::status(&format!(
            "job {name} has finished; checking whether this command extends it"
        ));
        Box::pin(recompute(job, spec)).await?
    };
    match finding {
        Finding::HasStepsLeft if !changes.has_left_loop => changes.note_resume(job),
        Finding::Differs(step) => return Err(other_experiment(job, &changes.text(), step)),
        _ if repetition.is_requested => {
            changes.follow(name, rerun(Rerun::Requested, "you asked for that"));
        }
        Finding::Same { .. } if is_at_end(job) => {
            return Err(refusal(
                job,
                changes,
                "run only the code after the loop with them",
            ));
        }
        // Only the program itself can tell whether it has more steps.
        _ => {
            changes.note_resume(job);
            changes.action = Action::Rerun(Rerun::Extension);
            changes.has_warned = true;
        }
    }
    Ok(())
}

/// Carries out a decision for a command in which no change of the training is known. A local run
/// first looks for a change that the record has missed.
async fn follow_unchanged(
    repetition: &Repetition<'_>,
    changes: &mut Changes,
    decision: Decision,
) -> Result<(), Failure> {
    let Repetition { job, spec, .. } = *repetition;
    let name = &job.name;
    let is_skipped = matches!(decision.action, Action::Skip { .. });
    if job.folder.is_some() && !repetition.is_requested {
        notice::status(&format!(
            "job {name} has finished; checking that its program still trains the same"
        ));
        // A program that starts compares its samples itself.
        let finding = if is_skipped {
            Box::pin(verify(job, spec)).await?
        } else {
            Box::pin(recompute(job, spec)).await?
        };
        match finding {
            Finding::HasStepsLeft if !changes.has_left_loop => return Ok(()),
            Finding::Differs(step)
                if is_skipped
                    || matches!(Box::pin(verify(job, spec)).await?, Finding::Differs(_)) =>
            {
                let subject = "something changed that is not recorded, such as data in a cache or a library's code";
                return Err(other_experiment(job, subject, step));
            }
            Finding::Failed(reason) if is_skipped => {
                return Err(Failure::bad_input(format!(
                    "job {name} has finished, but its results may be out of date ({reason}); \
                     {NEW_JOB_ADVICE}. To run only the code after the loop, pass --rerun"
                )));
            }
            Finding::NotComparable(reason) if is_skipped => notice::note(&format!(
                "the samples of job {name} are unchanged, but its gradients were not compared: {reason}"
            )),
            _ => {}
        }
    }
    changes.follow(name, decision);
    Ok(())
}

fn refusal(job: &JobRecord, changes: &Changes, effect_of_rerun: &str) -> Failure {
    Failure::bad_input(format!(
        "job {} has already finished at step {}, and since then {}. Its weights were trained before \
         that; {NEW_JOB_ADVICE}. To {effect_of_rerun}, pass --rerun",
        job.name,
        job.checkpoint_step(),
        changes.text()
    ))
}

fn other_experiment(job: &JobRecord, changes: &str, differing_step: u64) -> Failure {
    Failure::bad_input(format!(
        "job {} has already finished at step {}, and since then {changes}. Step {differing_step} now \
         has another gradient, so the job's weights belong to another experiment; pass --fresh to \
         replace them, or choose another name. To use them as they are, set {FORCE_VARIABLE}=1",
        job.name,
        job.checkpoint_step()
    ))
}
