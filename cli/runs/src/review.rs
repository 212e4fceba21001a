//! Compares a command with the job that it is about to continue. It reports what has changed, and
//! refuses to hand a finished job's weights to code that would have trained others. See ADR 55.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use muster_client::Client;
use muster_cluster::job::JobSpec;
use muster_cluster::job::program_settings::NO_TRAINING_REASON;
use muster_cluster::job::source::{CODE, EDITED, Source};
use muster_cluster::job::spec::{MAX_STEPS, StopSpec};
use muster_program::jobs::ProgramSpec;
use muster_program::snapshot::name_some;
use muster_proto::{JobState, v1};

use crate::failure::Failure;
use crate::job_record::{JobRecord, SKIPS_KEY};
use crate::notice;
use crate::replay::{self, CurrentCode, End, Replayed, Request};
use crate::sources::Sources;
use crate::text::escape_control_chars;

/// The variable with which a user accepts the weights of another experiment.
const FORCE_VARIABLE: &str = "MUSTER_FORCE_RESUME";

/// The number of steps that are recomputed. A changed update shows only in the next gradient, and
/// a warm-up may start with a learning rate of zero.
const NUM_TESTED_STEPS: u64 = 3;

/// The differences between a command and the revision that trained its job's last step.
#[derive(Debug, Default)]
pub struct Changes {
    /// One phrase for each difference.
    descriptions: Vec<String>,
    /// The values of the new submission's source that identify its code.
    pub code: Source,
}

/// The result of recomputing some steps of a finished job with the changed program.
#[derive(Debug)]
enum Finding {
    /// The program has more steps than the job has made.
    HasStepsLeft,
    /// This step has another gradient, so the training has changed.
    Differs(u64),
    /// The steps have their recorded gradients, or could not be compared. Neither proves anything.
    Inconclusive,
}

/// Reviews the jobs of one command. They share their code, so it is fetched and run only once.
#[derive(Debug, Default)]
pub struct Reviewer {
    /// The edited files, by the digest of the code that they were compared with.
    edits: BTreeMap<String, Vec<String>>,
    has_recomputed: bool,
}

impl Changes {
    /// Returns the changes of a job that starts from step 0, which has none.
    #[must_use]
    pub fn of_new_job(sources: Option<&Sources>) -> Self {
        Self {
            descriptions: Vec::new(),
            code: sources.map(Sources::to_source).unwrap_or_default(),
        }
    }

    /// Warns that a job which had already finished has not run with these changes.
    pub fn warn_unused(&self, job: &str) {
        warn_untrained(job, &self.descriptions);
    }

    /// Warns if a built-in model resumes at `step` with no step left for these changes. Only the
    /// ranks know the length of an epoch, so [`warn_if_untrained`] reports such a job once it ends.
    pub fn warn_if_no_step_is_left(&self, job: &str, spec: &JobSpec, step: u64) {
        let is_at_end = matches!(spec.stop, StopSpec::Steps(num_steps) if num_steps <= step);
        if is_at_end && !spec.is_program() {
            self.warn_unused(job);
        }
    }

    fn text(&self) -> String {
        escape_control_chars(&self.descriptions.join(", ")).to_string()
    }
}

impl Reviewer {
    /// Reports how `spec` differs from the job that it continues.
    ///
    /// # Errors
    /// Returns an error if the job has finished, and the changed program computes other gradients.
    pub async fn review(
        &mut self,
        job: &JobRecord,
        spec: &JobSpec,
        sources: Option<&Sources>,
    ) -> Result<Changes, Failure> {
        let spec = &Box::new(spec.clone().continuing(job.spec.table()));
        let changes = Box::pin(self.compare(job, spec, sources)).await;
        let step = job.checkpoint_step();
        // The events of a built-in model report its changes, and a script resumes by itself.
        if changes.descriptions.is_empty() || !spec.is_program() || step == 0 {
            return Ok(changes);
        }
        // The coordinator refuses these changes.
        if !job.spec.table().can_resume_with(spec.table()) {
            return Ok(changes);
        }
        let name = &job.name;
        let is_at_end = known_length(job.view.total_steps).is_some_and(|length| step >= length);
        let has_completed =
            job.view.state == JobState::Completed && job.view.reason != NO_TRAINING_REASON;
        let is_finished = has_completed || is_at_end;
        let finding = if !is_finished {
            Finding::HasStepsLeft
        } else if is_forced(spec) || self.has_recomputed {
            Finding::Inconclusive
        } else {
            self.has_recomputed = true;
            Box::pin(recompute(job, spec, &changes)).await?
        };
        let text = changes.text();
        match finding {
            Finding::HasStepsLeft => notice::note(&format!(
                "job {name} is at step {step}, and since then {text}"
            )),
            Finding::Inconclusive => notice::warn(&format!(
                "job {name} was trained to step {step}, and since then {text}; if no step \
                 is left, the code after the loop gets the old weights. To train again, pass \
                 --fresh or choose another name"
            )),
            Finding::Differs(differing_step) => {
                return Err(Failure::bad_input(format!(
                    "job {name} has already finished at step {step}, and since then {text}. Step \
                     {differing_step} now has another gradient, so the job's weights belong to \
                     another experiment; pass --fresh to replace them, or choose another name. To \
                     use them as they are, set {FORCE_VARIABLE}=1"
                )));
            }
        }
        Ok(changes)
    }

    /// Reports the changes of a job that has been submitted, and has found checkpoints that its
    /// cluster did not know. No step has a recorded digest, so nothing can be recomputed.
    pub async fn review_imported(&mut self, job: &JobRecord, sources: Option<&Sources>) {
        if job.revisions.is_empty() {
            return;
        }
        let changes = Box::pin(self.compare(job, &job.spec, sources)).await;
        changes.warn_if_no_step_is_left(&job.name, &job.spec, job.checkpoint_step());
        if job.spec.is_program() && !changes.descriptions.is_empty() {
            notice::warn(&format!(
                "job {} resumes from a checkpoint of step {}, and since then {}; if no step \
                 is left, the code after the loop gets the old weights",
                job.name,
                job.checkpoint_step(),
                changes.text()
            ));
        }
    }

    async fn compare(
        &mut self,
        job: &JobRecord,
        spec: &JobSpec,
        sources: Option<&Sources>,
    ) -> Changes {
        let revision = job.spec_at(job.checkpoint_step());
        let mut changes = Changes::of_new_job(sources);
        if let Some(sources) = sources {
            let known = revision.code_id().and_then(|id| self.edits.get(id));
            let edited = match known {
                Some(edited) => edited.clone(),
                None => Box::pin(job.edited_files(&revision, u64::MAX, sources)).await,
            };
            changes.code = code_after(&revision, sources, &edited);
            if !edited.is_empty() {
                changes
                    .descriptions
                    .push(format!("{} changed", name_some(&edited)));
            }
            self.edits
                .extend(revision.code_id().map(|id| (id.to_owned(), edited)));
        }
        let old = revision.table().clone().with_digested_variables();
        let new = spec.table().clone().with_digested_variables();
        let mut settings = old.changed(&new);
        // A resumed job keeps the steps that it skips.
        settings.retain(|change| change.key != SKIPS_KEY || change.new.is_some());
        changes
            .descriptions
            .extend(settings.iter().map(ToString::to_string));
        changes
    }
}

/// Returns the values of a source for the files that follow `revision`, of which `edited` differ.
pub(crate) fn code_after(revision: &JobSpec, sources: &Sources, edited: &[String]) -> Source {
    let mut code = sources.to_source();
    if !edited.is_empty() {
        code.insert(EDITED.to_owned(), name_some(edited));
    } else {
        // New files, such as the job's outputs, do not make a new revision.
        let mut recorded = revision.table().source();
        code.extend(recorded.remove_entry(CODE));
        code.extend(recorded.remove_entry(EDITED));
    }
    code
}

/// Warns if a job has completed without a step, although its program or settings had changed.
pub fn warn_if_untrained(view: &v1::JobView) {
    if view.reason != NO_TRAINING_REASON {
        warn_untrained(&view.job, &view.untrained_changes);
    }
}

/// Like [`warn_if_untrained`], for a job on a cluster.
pub async fn warn_if_untrained_on(client: &Client, job: &str) {
    if let Ok(view) = Box::pin(client.job(job)).await {
        warn_if_untrained(&view);
    }
}

fn warn_untrained(job: &str, changes: &[String]) {
    if !changes.is_empty() {
        notice::warn(&format!(
            "nothing was trained, because job {job} had already finished before {}; to \
             train again, pass --fresh or choose another name",
            escape_control_chars(&changes.join(", "))
        ));
    }
}

fn is_forced(spec: &JobSpec) -> bool {
    let program = ProgramSpec::from_table(spec.table()).ok().flatten();
    let mut variables = program.into_iter().flat_map(|program| program.variables);
    let own = variables.rfind(|(name, _)| name == FORCE_VARIABLE);
    let value = own.map(|(_, value)| value);
    value
        .or_else(|| std::env::var(FORCE_VARIABLE).ok())
        .as_deref()
        == Some("1")
}

/// Runs the changed program on steps that the job's last revision has trained.
async fn recompute(job: &JobRecord, spec: &JobSpec, changes: &Changes) -> Result<Finding, Failure> {
    let last_step = job.checkpoint_step();
    let records = Box::pin(job.steps()).await?;
    let from_step = job.start_of_revision(&records, last_step);
    let saved = job.ledger.manifests.iter().map(|manifest| manifest.step);
    let starts = saved
        .chain([0])
        .filter(|step| (from_step..last_step).contains(step));
    // An earlier start is better than one that leaves too few steps.
    let Some(start) = starts.max_by_key(|step| ((last_step - step).min(NUM_TESTED_STEPS), *step))
    else {
        return Ok(Finding::Inconclusive);
    };
    let has_digest = records
        .get(&(start + 1))
        .is_some_and(|it| it.gradient.is_some());
    if !has_digest || !replay::is_exact(job, start + 1) {
        return Ok(Finding::Inconclusive);
    }
    // A script that decides its own length may be extended unnoticed, which changes its schedule.
    let length = known_length(job.view.total_steps);
    let num_steps = if length == Some(last_step) {
        NUM_TESTED_STEPS
    } else {
        1
    };
    notice::status(&format!(
        "job {} has finished, and {}; recomputing step {} to see whether that affects training",
        job.name,
        changes.text(),
        start + 1
    ));
    let steps = start + 1..=last_step.min(start + num_steps);
    let (replayed, failure) = Box::pin(try_steps(job, spec, steps)).await?;
    let new_length = replayed.last.and_then(|it| known_length(it.total_steps));
    let is_extended = match length.zip(new_length) {
        Some((length, new_length)) => new_length > length,
        None if replayed.differing_step.is_some() => {
            let next_step = last_step + 1;
            let (next, _) = Box::pin(try_steps(job, spec, next_step..=next_step)).await?;
            next.last.is_some()
        }
        None => false,
    };
    if is_extended {
        return Ok(Finding::HasStepsLeft);
    }
    if let Some(step) = replayed.differing_step {
        return Ok(Finding::Differs(step));
    }
    if let Some(failure) = failure {
        notice::note(&format!("nothing was compared: {}", failure.text));
    }
    Ok(Finding::Inconclusive)
}

/// Computes steps with the changed program until one differs. Also returns the failure that has
/// ended the program early, if any.
async fn try_steps(
    job: &JobRecord,
    spec: &JobSpec,
    steps: RangeInclusive<u64>,
) -> Result<(Replayed, Option<Failure>), Failure> {
    let mut spec = spec.clone();
    job.copy_skips(&mut spec);
    let request = Request {
        step: *steps.end(),
        latest_start: Some(steps.start() - 1),
        current_code: Some(CurrentCode {
            first_step: *steps.start(),
            spec: Some(Box::new(spec)),
        }),
        stops_at_difference: true,
        is_quiet: true,
        ..Request::default()
    };
    match Box::pin(replay::attempt(job, &request)).await {
        Ok((replayed, End::Done)) => Ok((replayed, None)),
        Ok((replayed, End::Failed(failure))) => Ok((replayed, Some(failure))),
        Ok((_, End::Interrupted | End::Quit)) => Err(Failure::interrupted(
            "stopped before the job started; nothing was changed",
        )),
        Err(failure) => Ok((Replayed::default(), Some(failure))),
    }
}

/// Returns a reported number of steps, unless it means that the script decides when to stop.
fn known_length(total_steps: u64) -> Option<u64> {
    (1..MAX_STEPS).contains(&total_steps).then_some(total_steps)
}
