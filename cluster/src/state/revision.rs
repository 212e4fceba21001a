//! Revisions: the record of which code, command and settings trained which steps. See ADR 55.

use super::{FoundCheckpoints, Job};
use crate::ids::{History, Step};
use crate::job::spec::StopSpec;
use crate::job::{Affects, JobSpec, Table, inputs, keys, source};

/// The version of a job that trained a range of steps. The range ends where the next one starts.
#[derive(Clone, Debug, PartialEq)]
pub struct Revision {
    /// The job as it was submitted for the last of these steps.
    pub spec: JobSpec,
    /// The number of steps that were complete before them.
    pub from_step: Step,
    /// The latest history in which it trained a step.
    pub history: History,
    /// Whether it is known only from a checkpoint. It trained that checkpoint's step, but other
    /// revisions may have trained earlier ones.
    pub is_imported: bool,
}

impl Job {
    /// Returns the revision that trained a step, counting from 1.
    #[must_use]
    pub fn revision_at(&self, step: Step) -> Option<&Revision> {
        self.revisions.iter().rfind(|it| it.from_step < step)
    }

    /// Iterates over the hashes of the files that were uploaded for the job and its revisions.
    pub fn inputs(&self) -> impl Iterator<Item = &str> {
        let earlier = self.revisions.iter().map(|revision| &revision.spec);
        earlier.chain([&self.spec]).flat_map(JobSpec::inputs)
    }

    /// Whether the current history has trained a step.
    #[must_use]
    pub fn has_trained(&self) -> bool {
        let last = self.revisions.last();
        last.is_some_and(|last| last.history == self.history)
    }

    /// Records that the current submission has trained `step`.
    pub fn record_step(&mut self, step: Step) {
        if self.has_trained() || step == Step(0) {
            return;
        }
        let from_step = self.committed_step().min(Step(step.0 - 1));
        self.revisions.retain(|it| it.from_step < from_step);
        match self.revisions.last_mut() {
            Some(last) if !last.is_imported && is_same(&last.spec, &self.spec) => {
                // The files that were uploaded for the earlier submission may have expired.
                last.spec = self.spec.clone();
                last.history = self.history;
            }
            _ => self.revisions.push(Revision {
                spec: self.spec.clone(),
                from_step,
                history: self.history,
                is_imported: false,
            }),
        }
    }

    /// Returns the settings of the job with the source of the code that trained its newest
    /// checkpoint, as they are stored beside that checkpoint.
    #[must_use]
    pub fn settings_with_source(&self) -> Table {
        let revision = self.revision_at(self.committed_step());
        let trained_by = revision.map_or(&self.spec, |it| &it.spec);
        let settings = self.spec.table().settings();
        settings.with_source(&trained_by.table().source())
    }

    /// Gives a job from an earlier release's snapshot its first revision, before its spec changes.
    pub(crate) fn record_earlier_steps(&mut self) {
        if self.revisions.is_empty() && self.committed_step() > Step(0) {
            self.revisions.push(Revision {
                spec: self.spec.clone(),
                from_step: Step(0),
                history: History(0),
                is_imported: true,
            });
        }
    }

    /// Records the revision of checkpoints that the job is about to import. They continue its own
    /// steps up to `from_step`.
    pub(crate) fn record_imported_steps(&mut self, found: &FoundCheckpoints, from_step: Step) {
        let Some(newest) = found.manifests.iter().max_by_key(|it| it.step) else {
            return;
        };
        let is_known = self.revision_at(newest.step).is_some_and(|it| {
            it.spec.work.identity == newest.identity
                && may_have_same_code(&it.spec, &found.settings)
        });
        if is_known {
            return;
        }
        let spec = reconstruct_spec(&self.spec, &found.settings, &newest.identity);
        self.revisions.retain(|it| it.from_step < from_step);
        self.revisions.push(Revision {
            spec,
            from_step,
            history: History(0),
            is_imported: true,
        });
    }
}

/// Reconstructs the spec that trained a checkpoint, as far as possible.
///
/// The checkpoint stores only its `identity` and its `settings`: the keys that have an effect, and
/// the description of its code. The rest, such as paths and the number of workers, is taken from
/// the `current` submission.
fn reconstruct_spec(current: &JobSpec, settings: &Table, identity: &str) -> JobSpec {
    let has_same_code = may_have_same_code(current, settings);
    let borrowed = current.table().iter().filter(|(key, entry)| {
        let is_stored = entry.affects != Affects::Nothing || key.starts_with(source::PREFIX);
        // The current uploads must not be attributed to a checkpoint that other code trained.
        let is_upload_of_other_code = key.starts_with(inputs::PREFIX) && !has_same_code;
        !is_stored && !is_upload_of_other_code
    });
    let entries = borrowed.chain(settings.iter());
    let mut spec = current.clone();
    spec.work.table = entries
        .map(|(key, entry)| (key.to_owned(), entry.clone()))
        .collect();
    identity.clone_into(&mut spec.work.identity);
    spec.stop = StopSpec::from_table(spec.table()).unwrap_or(spec.stop);
    spec
}

/// Whether `spec` has the code that a checkpoint's `settings` record. If they record none, any code
/// matches.
fn may_have_same_code(spec: &JobSpec, settings: &Table) -> bool {
    let recorded = settings.source_value(source::CODE);
    recorded.is_none_or(|code| spec.table().source_value(source::CODE) == Some(code))
}

/// Whether two submissions have the same settings and code.
fn is_same(a: &JobSpec, b: &JobSpec) -> bool {
    a.table().changed(b.table()).is_empty() && a.code_id() == b.code_id()
}

impl JobSpec {
    /// Returns a digest that identifies the program's code, if one was recorded. The clients of
    /// earlier releases sent only that of the uploaded folder.
    #[must_use]
    pub fn code_id(&self) -> Option<&str> {
        let recorded = self.table().source_value(source::CODE);
        recorded.or_else(|| self.input(keys::program::FOLDER))
    }
}
