//! Compares a command with the job that it is about to continue. It reports what has changed, and
//! refuses to hand a finished job's weights to code that would have trained others. See ADRs 55 and 74.
//!
//! 1. `differences` compares the command with an earlier submission.
//! 2. `repetition` decides whether the program of a finished job starts at all.
//! 3. `recompute` runs the program of a finished job in a sandbox, to compare its gradients.
//! 4. `finished` combines the last two, and refuses a command that would get another's weights.

pub(crate) mod differences;
mod finished;
mod recompute;
mod repetition;

use muster_client::Client;
use muster_cluster::job::JobSpec;
use muster_cluster::job::keys::program::GROUP_SIZE;
use muster_cluster::job::source::{CODE, EDITED, INPUT_RECORD, LEFT_LOOP, RERUN, Source};
use muster_cluster::job::spec::StopSpec;
use muster_cluster::state::EndCause;
use muster_cluster::text::format_count;
use muster_program::input_record::Rerun;
use muster_program::jobs::ProgramSpec;
use muster_program::snapshot::name_some;
use muster_proto::{JobState, v1};

use crate::failure::Failure;
use crate::input_record::{Inheritance, RecordStore};
use crate::job_record::JobRecord;
use crate::notice::{self, WarningKind};
use crate::sources::Sources;
use crate::text::escape_control_chars;
use differences::{Differences, KnownEdits};
use repetition::{Decision, Repetition};

/// The variable with which a user accepts the weights of another experiment.
const FORCE_VARIABLE: &str = "MUSTER_FORCE_RESUME";

/// The effect of a command on its job.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Action {
    /// The job starts or resumes.
    #[default]
    Train,
    /// The job has finished, and its program runs again for the code after the loop.
    Rerun(Rerun),
    /// The job has finished and nothing has changed, so it is not submitted.
    Skip {
        /// The Unix time from which the job's output is that of the code after its loop.
        loop_end_s: Option<f64>,
    },
}

/// The differences between a command and the revision that trained its job's last step.
#[derive(Debug, Default)]
pub struct Changes {
    /// One phrase for each difference.
    descriptions: Vec<String>,
    /// The values of the new submission's source that identify its code.
    pub code: Source,
    /// The same if no step follows. An edit after the loop then makes no new revision.
    code_of_rerun: Source,
    pub action: Action,
    /// Whether the user has been warned that these changes may train nothing.
    pub has_warned: bool,
    /// Whether the job has finished with `break`, and must not train its remaining steps.
    has_left_loop: bool,
    inheritance: Inheritance,
}

/// Reviews the jobs of one command. They share their code, so it is fetched and run only once.
#[derive(Debug, Default)]
pub struct Reviewer {
    known_edits: KnownEdits,
    has_recomputed: bool,
}

impl Changes {
    /// Returns the changes of a job that starts from step 0, which has none.
    #[must_use]
    pub fn of_new_job(sources: Option<&Sources>) -> Self {
        Self {
            code: sources.map(Sources::to_source).unwrap_or_default(),
            ..Self::default()
        }
    }

    /// Creates the input record of the submission in `store`. Returns the values for its source.
    #[must_use]
    pub fn start_record(&self, store: Option<&RecordStore>, spec: &JobSpec) -> Source {
        let mut source = start_record(store, spec, &self.inheritance);
        if let Action::Rerun(mode) = self.action {
            source.insert(RERUN.to_owned(), mode.as_str().to_owned());
            source.extend(
                self.has_left_loop
                    .then(|| (LEFT_LOOP.to_owned(), "true".to_owned())),
            );
        }
        source
    }

    /// Warns that a built-in model which had already finished has not run with these changes.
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

    /// Names the changes with which a job continues to train.
    fn note_resume(&self, job: &JobRecord) {
        if self.descriptions.is_empty() {
            return;
        }
        let name = &job.name;
        let step = job.checkpoint_step();
        let mut note = format!(
            "job {name} is at step {step}, and since then {}",
            self.text()
        );
        if job.view.state == JobState::Failed && !finished::is_finished(job) {
            note += &format!(
                ". It keeps the weights with which it failed; if those have diverged, start over with \
                 --fresh, or go back with `muster rewind {name} --to STEP`"
            );
        }
        notice::note(&note);
    }

    /// Adopts and reports the decision about a repeated command.
    fn follow(&mut self, job: &str, decision: Decision) {
        self.action = decision.action;
        self.code = std::mem::take(&mut self.code_of_rerun);
        self.inheritance.extend(decision.inheritance);
        let reason = escape_control_chars(&decision.reason).to_string();
        if let Action::Rerun(_) = self.action {
            notice::status(&format!(
                "job {job} has finished training; running the code after its loop again, because {reason}"
            ));
        } else if !reason.is_empty() {
            note_limits(job, &[reason]);
        }
        // The user has accepted these, now or with an earlier command.
        if !self.descriptions.is_empty() {
            let text = self.text();
            notice::note(&format!(
                "the weights of job {job} were trained before {text}"
            ));
        }
        self.has_warned = true;
    }
}

/// Says so if a job continues with fewer ranks than were `requested`.
fn warn_about_idle_ranks(requested: &JobSpec, continued: &JobSpec) {
    let num_requested = requested.workers.max;
    let num_used = continued.workers.max;
    if num_used < num_requested {
        let shards = format_count(continued.num_shards.into(), "shard");
        let remedy = if continued.table().get(GROUP_SIZE).is_some() {
            "raise --group-size, or start over with --fresh"
        } else {
            "start over with --fresh"
        };
        notice::warn(
            WarningKind::Speed,
            &format!(
                "using only {num_used} of the {num_requested} ranks, because the job keeps the \
                 {shards} of its first launch; to use them all, {remedy}"
            ),
        );
    }
}

impl Reviewer {
    /// Reports how `spec` differs from the job that it continues, and decides what it does.
    ///
    /// # Errors
    /// Returns an error if the job has finished, and a changed command adds no step to it.
    pub async fn review(
        &mut self,
        job: &JobRecord,
        spec: &JobSpec,
        sources: Option<&Sources>,
        is_rerun_requested: bool,
    ) -> Result<Changes, Failure> {
        let requested = spec;
        let spec = &Box::new(spec.clone().continuing(job.spec.table()));
        let step = job.checkpoint_step();
        if step > 0 {
            warn_about_idle_ranks(requested, spec);
        }
        let (mut changes, trained) = Box::pin(self.compare(job, spec, sources)).await;
        // A script resumes by itself, and the coordinator refuses the changes that cannot resume.
        if step == 0 || !job.spec.table().can_resume_with(spec.table()) {
            return Ok(changes);
        }
        let is_finished = finished::is_finished(job);
        if !spec.is_program() {
            // The events of a built-in model that trains on report its changes.
            if is_finished {
                finished::check_built_in(job, spec, &changes, is_rerun_requested)?;
            }
            return Ok(changes);
        }
        if !is_finished {
            note_limits(&job.name, &trained.inputs.limits);
            changes.note_resume(job);
            return Ok(changes);
        }
        let latest = (&job.spec, u64::MAX);
        let last = Differences::find(job, latest, spec, sources, &mut self.known_edits);
        let mut last = Box::pin(last).await;
        last.locate_edits(spec);
        let repetition = Repetition {
            job,
            spec,
            trained: &trained,
            last: &last,
            is_requested: is_rerun_requested || is_forced(spec),
        };
        Box::pin(finished::review(
            &repetition,
            &mut changes,
            &mut self.has_recomputed,
        ))
        .await?;
        Ok(changes)
    }

    /// Examines a command whose job has not ended, and has another snapshot of the program's folder.
    ///
    /// # Errors
    /// Returns an error if code or configuration differs, because the job keeps its own.
    pub async fn review_running(
        &mut self,
        job: &JobRecord,
        sources: Option<&Sources>,
    ) -> Result<(), Failure> {
        let latest = (&job.spec, u64::MAX);
        let differences = Differences::find(job, latest, &job.spec, sources, &mut self.known_edits);
        let edited = Box::pin(differences)
            .await
            .inputs
            .names(|change| change.is_source);
        if edited.is_empty() {
            return Ok(());
        }
        let name = &job.name;
        Err(Failure::bad_input(format!(
            "{} changed, but job {name} has not ended, and keeps the code that it was submitted with; \
             to switch, run `muster cancel {name}` and submit it again",
            escape_control_chars(&name_some(&edited))
        )))
    }

    /// Reports the changes of a job that has been submitted, and has found checkpoints that its
    /// cluster did not know. No step has a recorded digest, so nothing can be recomputed.
    pub async fn review_imported(&mut self, job: &JobRecord, sources: Option<&Sources>) {
        if job.revisions.is_empty() {
            return;
        }
        let (changes, _) = Box::pin(self.compare(job, &job.spec, sources)).await;
        changes.warn_if_no_step_is_left(&job.name, &job.spec, job.checkpoint_step());
        if job.spec.is_program() && !changes.descriptions.is_empty() {
            notice::warn(
                WarningKind::Unknowable,
                &format!(
                    "job {} resumes from a checkpoint of step {}, and since then {}; if no step \
                 is left, the code after the loop gets the old weights",
                    job.name,
                    job.checkpoint_step(),
                    changes.text()
                ),
            );
        }
    }

    async fn compare(
        &mut self,
        job: &JobRecord,
        spec: &JobSpec,
        sources: Option<&Sources>,
    ) -> (Changes, Differences) {
        let revision = job.spec_at(job.checkpoint_step());
        let earlier = (&revision, u64::MAX);
        let differences = Differences::find(job, earlier, spec, sources, &mut self.known_edits);
        let mut differences = Box::pin(differences).await;
        let code_of = |differences: &Differences| {
            let edited = differences.inputs.names(|change| change.affects_training);
            let code = sources.map(|sources| code_after(&revision, sources, &edited));
            code.unwrap_or_default()
        };
        let code = code_of(&differences);
        if finished::is_finished(job) {
            differences.locate_edits(spec);
        }
        let changes = Changes {
            descriptions: differences.of_training(),
            code,
            code_of_rerun: code_of(&differences),
            inheritance: differences.inputs.inheritance.clone(),
            ..Changes::default()
        };
        (changes, differences)
    }
}

fn note_limits(job: &str, limits: &[String]) {
    if !limits.is_empty() {
        let limits = escape_control_chars(&limits.join(", ")).to_string();
        notice::note(&format!(
            "some inputs of job {job} were not checked for changes: {limits}"
        ));
    }
}

/// Creates the input record of a submission, and returns the value for its source.
pub(crate) fn start_record(
    store: Option<&RecordStore>,
    spec: &JobSpec,
    inheritance: &Inheritance,
) -> Source {
    match store.map(|store| store.create(spec, inheritance)) {
        Some(Ok(folder)) => return Source::from([(INPUT_RECORD.to_owned(), folder)]),
        Some(Err(error)) => notice::warn(
            WarningKind::Unknowable,
            &format!(
                "cannot record what the program reads, so a later change may go unnoticed: {error}"
            ),
        ),
        None => {}
    }
    Source::new()
}

/// Returns the values of a source for the files that follow `revision`, of which `edited` differ.
pub(crate) fn code_after(revision: &JobSpec, sources: &Sources, edited: &[String]) -> Source {
    let mut code = sources.to_source();
    if edited.is_empty() {
        // New files, such as the job's outputs, do not make a new revision.
        let mut recorded = revision.table().source();
        code.extend(recorded.remove_entry(CODE));
        code.extend(recorded.remove_entry(EDITED));
        return code;
    }
    code.insert(EDITED.to_owned(), name_some(edited));
    if let Some(digest) = code.get_mut(CODE)
        && revision.code_id() == Some(digest.as_str())
    {
        // Another variable or data set makes a new revision of the same code.
        *digest = blake3::hash(digest.as_bytes()).to_hex().to_string();
    }
    code
}

/// Warns if a job has completed without a step, although its program or settings had changed.
pub fn warn_if_untrained(view: &v1::JobView) {
    if view.end_cause() != Some(EndCause::NoTraining) {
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
        notice::warn(
            WarningKind::Unknowable,
            &format!(
                "nothing was trained, because job {job} had already finished before {}; to \
             train again, pass --fresh or choose another name",
                escape_control_chars(&crate::changes::describe_all(changes))
            ),
        );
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
