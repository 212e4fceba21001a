//! Decides what the repeated command of a finished job does. Its program starts only for a reason,
//! because the code after the loop would replace the results with those of a loop that never ran.

use muster_cluster::job::JobSpec;
use muster_cluster::job::program_settings::NO_TRAINING_REASON;
use muster_program::input_record::Rerun;
use muster_program::jobs::ProgramSpec;
use muster_program::snapshot::{FileKind, name_some};
use muster_proto::JobState;

use super::Action;
use super::differences::Differences;
use crate::input_record::{Inheritance, InputRecord};
use crate::job_record::{JobRecord, Place};

/// A finished job, and its differences from the command that repeats it.
pub(super) struct Repetition<'a> {
    pub(super) job: &'a JobRecord,
    pub(super) spec: &'a JobSpec,
    /// The differences from the submission that has trained the last step.
    pub(super) trained: &'a Differences,
    /// The differences from the last submission, which has written the results.
    pub(super) last: &'a Differences,
    /// Whether the user has asked for the code after the loop.
    pub(super) is_requested: bool,
}

/// The outcome of a repetition that cannot affect training.
pub(super) struct Decision {
    pub(super) action: Action,
    /// The reason for starting the program, or the inputs that were not compared if it is not started.
    pub(super) reason: String,
    /// Further entries for the record of the program.
    pub(super) inheritance: Inheritance,
}

impl Repetition<'_> {
    /// Returns `None` if the command has a change whose effect on training has not been examined.
    pub(super) async fn decide(&self) -> Option<Decision> {
        let view = &self.job.view;
        let has_failure = view
            .outcome
            .as_ref()
            .is_some_and(|it| it.program_failure.is_some());
        // A program that has exited without training, as for `--help`, has written no results.
        let has_succeeded =
            view.state == JobState::Completed && view.reason != NO_TRAINING_REASON && !has_failure;
        let changes = self.last.all();
        let was_accepted = has_succeeded && changes.is_empty();
        if !was_accepted && !self.trained.of_training().is_empty() {
            return None;
        }
        if self.is_requested {
            return Some(after_loop("you asked for that"));
        }
        if !has_succeeded {
            return Some(self.after_failure());
        }
        if !changes.is_empty() {
            return Some(after_loop(&changes.join(", ")));
        }
        if let Some(dependency) = Box::pin(self.open_dependency()).await {
            return Some(after_loop(&format!(
                "job {dependency} may still change its inputs"
            )));
        }
        Some(match &self.last.record {
            Some(record) => self.with_record(record),
            None => Box::pin(self.without_record()).await,
        })
    }

    fn after_failure(&self) -> Decision {
        let is_unchanged = self.last.record.is_none() && self.trained.all().is_empty();
        match &self.trained.record {
            // Another command has ended before its loop, so the results are still those of this one.
            Some(record) if is_unchanged && record.has_exited() => {
                missing_outputs(record, "another command has used the job since")
            }
            _ => after_loop("it did not finish last time"),
        }
    }

    fn with_record(&self, record: &InputRecord) -> Decision {
        let program = ProgramSpec::from_table(self.spec.table()).ok().flatten();
        let missing = program.map(|it| record.missing_outputs(&it.folder));
        let missing = missing.unwrap_or_default();
        if !missing.is_empty() {
            let verb = if missing.len() == 1 { "is" } else { "are" };
            return missing_outputs(record, &format!("{} {verb} missing", name_some(&missing)));
        }
        let inputs = &self.last.inputs;
        let mut unknown = inputs.limits.clone();
        if inputs.has_unreachable_files {
            unknown.push("files that this machine does not have".to_owned());
        }
        Decision {
            action: Action::Skip {
                loop_end_s: record.loop_end_s(),
            },
            reason: unknown.join(", "),
            inheritance: Inheritance::default(),
        }
    }

    /// A submitted job whose workers cannot reach its record is compared by its whole snapshot.
    async fn without_record(&self) -> Decision {
        let job = self.job;
        let record = job.input_record(&job.spec).filter(|_| job.folder.is_none());
        let unrecorded = after_loop("there is no record of what it has read");
        if !record.as_ref().is_some_and(InputRecord::was_out_of_reach) {
            return unrecorded;
        }
        let Ok(Some(mut code)) = Box::pin(job.code(&job.spec, u64::MAX)).await else {
            return unrecorded;
        };
        let folder = self.spec.table().get("program.folder");
        code.snapshot.folder = folder.unwrap_or_default().into();
        let edited = code.snapshot.edited(&[FileKind::Config, FileKind::Other]);
        if !edited.is_empty() {
            return after_loop(&format!("{} changed", name_some(&edited)));
        }
        Decision {
            action: Action::Skip { loop_end_s: None },
            reason: "files that only the workers have".to_owned(),
            inheritance: Inheritance::default(),
        }
    }

    /// Returns a job that this one waits for, and that has not ended.
    async fn open_dependency(&self) -> Option<String> {
        let Place::Cluster(client) = &self.job.place else {
            return None;
        };
        for name in self.spec.queue.after.keys() {
            let view = Box::pin(client.job(name.as_str())).await;
            if view.is_ok_and(|view| !JobState::parse(&view.state).is_some_and(JobState::has_ended))
            {
                return Some(name.to_string());
            }
        }
        None
    }
}

fn after_loop(reason: &str) -> Decision {
    Decision {
        action: Action::Rerun(Rerun::AfterLoop),
        reason: reason.to_owned(),
        inheritance: Inheritance::default(),
    }
}

fn missing_outputs(record: &InputRecord, reason: &str) -> Decision {
    Decision {
        action: Action::Rerun(Rerun::MissingOutputs),
        reason: reason.to_owned(),
        inheritance: record.results(),
    }
}
