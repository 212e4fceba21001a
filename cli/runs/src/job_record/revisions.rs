//! Finds the settings and the code with which a job computed each of its steps.

use std::collections::BTreeMap;
use std::path::PathBuf;

use muster_cluster::job::source::{self, CODE};
use muster_cluster::job::{Affects, JobSpec, keys};

use super::{JobRecord, StepRecord};
use crate::sources::{self, Sources};

/// Consecutive steps that were computed with the same settings and code.
#[derive(Clone, Debug)]
pub(crate) struct Span {
    /// The number of steps that were complete before them.
    pub(crate) from_step: u64,
    pub(crate) last_step: u64,
    pub(crate) spec: JobSpec,
    /// A history in which they ran, by which release 0.4.0 named the code of a local run.
    pub(crate) history: u64,
}

impl JobRecord {
    /// Returns the step from which the job would resume.
    #[must_use]
    pub fn checkpoint_step(&self) -> u64 {
        self.ledger.manifests.last().map_or(0, |newest| newest.step)
    }

    /// Returns the job as it computed a step, or as it computed its last one. Its paths are the
    /// latest, because the project may have moved.
    #[must_use]
    pub fn spec_at(&self, step: u64) -> JobSpec {
        let Some(revision) = self.revisions.iter().rfind(|it| it.from_step.0 < step) else {
            return self.spec.clone();
        };
        let mut spec = JobSpec {
            work: revision.spec.work.clone(),
            stop: revision.spec.stop,
            num_shards: revision.spec.num_shards,
            ..self.spec.clone()
        };
        for (key, entry) in self.spec.table().iter() {
            let is_code = key.starts_with(source::PREFIX) || key.starts_with("input.");
            if entry.affects == Affects::Nothing && !is_code {
                spec.work.table.set(key, &entry.text, entry.affects);
            }
        }
        spec
    }

    /// Gives `spec` the steps that the job skips, which it keeps when it resumes.
    pub(crate) fn copy_skips(&self, spec: &mut JobSpec) {
        spec.work.table.remove(keys::train::SKIP_STEPS);
        if let Some((key, entry)) = self
            .spec
            .table()
            .iter()
            .find(|(key, _)| *key == keys::train::SKIP_STEPS.path())
        {
            spec.work.table.set(key, &entry.text, entry.affects);
        }
    }

    /// Divides the steps after `from_step` up to `last_step` wherever the settings or code changed.
    pub(crate) fn spans(
        &self,
        records: &BTreeMap<u64, StepRecord>,
        from_step: u64,
        last_step: u64,
    ) -> Vec<Span> {
        let mut ends: Vec<u64> = self.revisions.iter().map(|it| it.from_step.0).collect();
        let later = records
            .range(from_step + 1..)
            .take_while(|(step, _)| **step <= last_step);
        let pairs = later.clone().zip(later.skip(1));
        for ((step, old), (_, new)) in pairs.filter(|((_, a), (_, b))| a.history != b.history) {
            let spec = self.spec_at(*step);
            if self.archive(&spec, old.history) != self.archive(&spec, new.history) {
                ends.push(*step);
            }
        }
        ends.retain(|end| from_step < *end && *end < last_step);
        ends.push(last_step);
        ends.sort_unstable();
        ends.dedup();
        let starts = std::iter::once(from_step).chain(ends.clone());
        let spans = starts.zip(ends).map(|(from_step, last_step)| Span {
            from_step,
            last_step,
            spec: self.spec_at(last_step),
            history: records.get(&last_step).map_or(u64::MAX, |it| it.history),
        });
        spans.collect()
    }

    /// Returns the number of steps that were complete when the revision of `step` began.
    pub(crate) fn start_of_revision(&self, records: &BTreeMap<u64, StepRecord>, step: u64) -> u64 {
        let last = self.spans(records, 0, step).pop();
        last.map_or(0, |span| span.from_step)
    }

    /// Whether two spans ran the same code.
    pub(crate) fn has_same_code(&self, a: &Span, b: &Span) -> bool {
        a.spec.code_id() == b.spec.code_id()
            && self.archive(&a.spec, a.history) == self.archive(&b.spec, b.history)
    }

    /// Returns the current files that differ from those which `revision` ran in `history`.
    pub(crate) async fn edited_files(
        &self,
        revision: &JobSpec,
        history: u64,
        sources: &Sources,
    ) -> Vec<String> {
        let table = revision.table();
        if sources.are_recorded_in(table) {
            return Vec::new();
        }
        let code = Box::pin(self.code(revision, history)).await.ok().flatten();
        let index = code.as_ref().map(|code| &code.snapshot.index);
        let edited = sources.edited_since(table, index);
        if edited.is_empty() && index.is_none() && table.source_value(CODE).is_some() {
            return vec!["some code or configuration files".to_owned()];
        }
        edited
    }

    /// Returns the file in which a local run has saved the code of a revision.
    pub(super) fn archive(&self, revision: &JobSpec, history: u64) -> Option<PathBuf> {
        let folder = self.folder.as_ref().filter(|_| revision.is_program())?;
        sources::find(folder, revision.table(), history)
    }
}
