//! Compares a command with one earlier submission of its job, and describes the differences.

use std::collections::BTreeMap;
use std::path::Path;

use muster_cluster::job::table::Change;
use muster_cluster::job::{JobSpec, keys};
use muster_program::jobs::ProgramSpec;
use muster_program::snapshot::name_some;

use crate::input_record::{Comparison, InputChange, InputRecord};
use crate::job_record::JobRecord;
use crate::sources::Sources;

/// The differences between a command and an earlier submission.
#[derive(Debug, Default)]
pub(crate) struct Differences {
    /// The record of that submission, if its program has filled one.
    pub(crate) record: Option<InputRecord>,
    /// The inputs that have changed. Without a record, they are guessed from the program's folder.
    pub(crate) inputs: Comparison,
    /// One phrase for each setting that has changed.
    settings: Vec<String>,
}

/// The guessed edits by the digest of the code that they were compared with. The jobs of one
/// command share their code, so it is fetched only once.
pub(crate) type KnownEdits = BTreeMap<String, Vec<String>>;

impl Differences {
    /// Compares `spec` and its files with the `earlier` submission, which ran in `history`.
    pub(crate) async fn find(
        job: &JobRecord,
        (earlier, history): (&JobSpec, u64),
        spec: &JobSpec,
        sources: Option<&Sources>,
        known_edits: &mut KnownEdits,
    ) -> Self {
        let record = job.input_record(earlier).filter(InputRecord::is_filled);
        let program = ProgramSpec::from_table(spec.table()).ok().flatten();
        let inputs = match (record.as_ref().zip(program.as_ref()), sources) {
            (Some((record, program)), _) => record.compare(program),
            (None, Some(sources)) => {
                Box::pin(guess(job, (earlier, history), sources, known_edits)).await
            }
            (None, None) => Comparison::default(),
        };
        Self {
            record,
            inputs,
            settings: describe_settings(earlier, spec),
        }
    }

    /// For a finished job, disregards edited comments, and tells the code after the loop from the rest.
    pub(super) fn locate_edits(&mut self, spec: &JobSpec) {
        if let Some((record, folder)) = self
            .record
            .as_ref()
            .zip(spec.table().get(keys::program::FOLDER))
        {
            record.locate_edits(Path::new(folder), &mut self.inputs);
        }
    }

    /// Returns one phrase for each difference that may affect training.
    pub(crate) fn of_training(&self) -> Vec<String> {
        self.describe(|change| change.affects_training)
    }

    /// Returns one phrase for each difference, including those in the code after the loop.
    pub(crate) fn all(&self) -> Vec<String> {
        self.describe(|_| true)
    }

    fn describe(&self, is_selected: impl Fn(&InputChange) -> bool) -> Vec<String> {
        let names = self.inputs.names(is_selected);
        let inputs = (!names.is_empty()).then(|| format!("{} changed", name_some(&names)));
        inputs.into_iter().chain(self.settings.clone()).collect()
    }
}

async fn guess(
    job: &JobRecord,
    (earlier, history): (&JobSpec, u64),
    sources: &Sources,
    known_edits: &mut KnownEdits,
) -> Comparison {
    let edited = match earlier.code_id().and_then(|id| known_edits.get(id)) {
        Some(edited) => edited.clone(),
        None => Box::pin(job.edited_files(earlier, history, sources)).await,
    };
    known_edits.extend(earlier.code_id().map(|id| (id.to_owned(), edited.clone())));
    let to_change = |name| InputChange {
        name,
        affects_training: true,
        is_source: true,
    };
    let limit = "code in the deeper parts of its large folder".to_owned();
    Comparison {
        changes: edited.into_iter().map(to_change).collect(),
        limits: Vec::from_iter(sources.is_partial.then_some(limit)),
        ..Comparison::default()
    }
}

fn describe_settings(earlier: &JobSpec, spec: &JobSpec) -> Vec<String> {
    let old = earlier.table().clone().with_digested_secrets();
    let new = spec.table().clone().with_digested_secrets();
    let mut changes = old.changed(&new);
    // A resumed job keeps the steps that it skips.
    changes.retain(|change| change.key != keys::train::SKIP_STEPS.path() || change.new.is_some());
    let describe = |change: &Change| crate::changes::describe(&change.to_string());
    changes.iter().map(describe).collect()
}
