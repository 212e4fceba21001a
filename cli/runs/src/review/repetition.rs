//! Decides what the repeated command of a finished job does. Its program starts only for a reason,
//! because the code after the loop would replace the results with those of a loop that never ran.

use std::path::Path;

use muster_cluster::job::{JobSpec, keys};
use muster_cluster::state::EndCause;
use muster_program::input_record::Rerun;
use muster_program::snapshot::{FileKind, name_some};
use muster_proto::JobState;

use super::Action;
use super::differences::Differences;
use crate::failure::Failure;
use crate::input_record::{Inheritance, InputRecord, StaleOutput};
use crate::job_record::{JobRecord, Place};
use crate::text::escape_control_chars;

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
    /// Returns `None` if the command has a change that may affect training.
    ///
    /// # Errors
    /// Returns an error if an output is gone that only training can write again.
    pub(super) async fn decide(&self) -> Result<Option<Decision>, Failure> {
        let view = &self.job.view;
        let outcome = view.outcome.as_ref();
        let has_failure = outcome.is_some_and(|it| it.program_failure.is_some());
        // A program that has exited without training, as for `--help`, has written no results.
        let has_succeeded = view.state == JobState::Completed
            && view.end_cause() != Some(EndCause::NoTraining)
            && !has_failure;
        let changes = self.last.all();
        let was_accepted = has_succeeded && changes.is_empty();
        if !was_accepted && !self.trained.of_training().is_empty() {
            return Ok(None);
        }
        if self.is_requested {
            return Ok(Some(rerun(Rerun::Requested, "you asked for that")));
        }
        // If another command has ended before its loop, the results are still those of this one.
        let is_unchanged = self.last.record.is_none() && self.trained.all().is_empty();
        let earlier = self
            .trained
            .record
            .as_ref()
            .filter(|it| is_unchanged && it.has_exited());
        let results = if has_succeeded {
            self.last.record.as_ref()
        } else {
            earlier
        };
        let stale = results
            .map(|record| self.stale_outputs(record))
            .transpose()?;
        let stale = stale.unwrap_or_default();
        let after_loop = |reason: &str| rerun(Rerun::AfterLoop, reason);
        let dependency = Box::pin(self.open_dependency()).await;
        Ok(Some(match (results, dependency) {
            (None, _) if !has_succeeded => after_loop("it did not finish last time"),
            _ if has_succeeded && !changes.is_empty() => after_loop(&changes.join(", ")),
            (_, Some(name)) => after_loop(&format!("job {name} may still change its inputs")),
            (Some(record), _) if !stale.is_empty() => {
                write_again(record, &stale, &describe(&stale))
            }
            (Some(record), _) if !has_succeeded => {
                write_again(record, &stale, "another command has used the job since")
            }
            (Some(record), _) => self.skip(record),
            (None, _) => Box::pin(self.without_record()).await,
        }))
    }

    fn stale_outputs(&self, record: &InputRecord) -> Result<Vec<StaleOutput>, Failure> {
        let folder = self
            .spec
            .table()
            .get(keys::program::FOLDER)
            .unwrap_or_default();
        let stale = record.stale_outputs(Path::new(folder));
        let lost = Vec::from_iter(stale.iter().filter(|it| !it.can_be_rewritten).cloned());
        if lost.is_empty() {
            return Ok(stale);
        }
        Err(Failure::bad_input(format!(
            "job {} has finished, but {}, which only its training loop writes; pass --fresh to train \
             again, or --rerun to accept that and run the code after the loop",
            self.job.name,
            escape_control_chars(&describe(&lost))
        )))
    }

    fn skip(&self, record: &InputRecord) -> Decision {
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
        let unrecorded = rerun(Rerun::AfterLoop, "there is no record of what it has read");
        if !record.as_ref().is_some_and(InputRecord::was_out_of_reach) {
            return unrecorded;
        }
        let Ok(Some(mut code)) = Box::pin(job.code(&job.spec, u64::MAX)).await else {
            return unrecorded;
        };
        let folder = self.spec.table().get(keys::program::FOLDER);
        code.snapshot.folder = folder.unwrap_or_default().into();
        let edited = code.snapshot.edited(&[FileKind::Config, FileKind::Other]);
        if !edited.is_empty() {
            return rerun(Rerun::AfterLoop, &format!("{} changed", name_some(&edited)));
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

pub(super) fn rerun(mode: Rerun, reason: &str) -> Decision {
    Decision {
        action: Action::Rerun(mode),
        reason: reason.to_owned(),
        inheritance: Inheritance::default(),
    }
}

fn write_again(record: &InputRecord, stale: &[StaleOutput], reason: &str) -> Decision {
    Decision {
        inheritance: record.results(stale.iter().map(|it| it.name.clone()).collect()),
        ..rerun(Rerun::MissingOutputs, reason)
    }
}

fn describe(stale: &[StaleOutput]) -> String {
    let clause = |is_missing: bool, singular: &str, plural: &str| {
        let outputs = stale.iter().filter(|it| it.is_missing == is_missing);
        let names = Vec::from_iter(outputs.map(|it| &it.name));
        let predicate = if names.len() == 1 { singular } else { plural };
        (!names.is_empty()).then(|| format!("{} {predicate}", name_some(&names)))
    };
    let missing = clause(true, "is missing", "are missing");
    let replaced = clause(false, "has been replaced", "have been replaced");
    Vec::from_iter(missing.into_iter().chain(replaced)).join(", and ")
}
