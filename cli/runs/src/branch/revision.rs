//! Chooses the revision with which a rewound or forked job continues. The steps that it keeps must
//! not be computed with that revision unless it has trained them.

use std::collections::BTreeMap;

use muster_cluster::job::source::{INPUT_RECORD, LEFT_LOOP, RERUN, Source};
use muster_cluster::job::{JobSpec, keys};
use muster_program::jobs::{ProgramSpec, parse_range};
use muster_program::snapshot::name_some;

use crate::failure::Failure;
use crate::input_record::Inheritance;
use crate::job_record::{JobRecord, Span, StepRecord};
use crate::notice::{self, WarningKind};
use crate::project::claim::Claim;
use crate::project::{ALIAS, Project};
use crate::review::code_after;
use crate::review::differences::{Differences, KnownEdits};
use crate::sources::Sources;
use crate::text::escape_control_chars;

/// The settings and the code of the steps after the kept ones.
#[derive(Debug)]
pub(super) struct Continuation {
    /// The revision that continues, with the steps that the job skips.
    pub(super) spec: JobSpec,
    /// That revision as it trained the job's steps.
    trained: Span,
    /// The files in the program's folder that differ from it.
    edited: Vec<String>,
    /// The project and the code to record.
    pub(super) source: Source,
    /// The entries with which its input record starts.
    pub(super) inheritance: Inheritance,
}

impl Continuation {
    /// Chooses the job's last revision. If that has other code than the step after `step`, it is
    /// chosen only with `allows_changes`.
    ///
    /// # Errors
    /// Returns an error if the program's folder has been edited, unless that is allowed.
    pub(super) async fn choose(
        job: &JobRecord,
        records: &BTreeMap<u64, StepRecord>,
        step: u64,
        allows_changes: bool,
    ) -> Result<Self, Failure> {
        let last_step = records.keys().next_back().copied().unwrap_or_default();
        let span_of = |step: u64| Span {
            from_step: step.saturating_sub(1),
            last_step: step,
            spec: job.spec_at(step),
            history: records.get(&step).map_or(u64::MAX, |it| it.history),
        };
        let mut trained = span_of(last_step.max(job.checkpoint_step()));
        let next = span_of(trained.last_step.min(step.saturating_add(1)));
        let is_imported = job.revisions.last().is_some_and(|last| last.is_imported);
        let latest_branch = job.ledger.branches.last().and_then(|it| it.branch.as_ref());
        if is_imported && latest_branch.is_some_and(|it| it.step == job.checkpoint_step()) {
            // A fork that has not trained yet keeps its own settings.
            trained.spec = job.spec.clone();
        } else if !allows_changes && !job.has_same_code(&trained, &next) {
            trained = next;
        }
        let mut spec = trained.spec.clone();
        job.copy_skips(&mut spec);

        let mut source = spec.table().source();
        // The project may have moved since that revision.
        let latest = job.spec.table().source();
        source.extend(
            Project::from_source(&latest)
                .iter()
                .flat_map(Project::to_source),
        );
        for key in [ALIAS, INPUT_RECORD, LEFT_LOOP, RERUN] {
            source.remove(key);
        }
        let sources = read_sources(job, &spec);
        let mut known_edits = KnownEdits::new();
        let earlier = (&spec, trained.history);
        let differences =
            Differences::find(job, earlier, &spec, sources.as_ref(), &mut known_edits);
        let mut inputs = Box::pin(differences).await.inputs;
        // Without the program's folder, every file would seem to be deleted.
        inputs
            .changes
            .retain(|change| change.affects_training && sources.is_some());
        let edited = inputs.names(|change| change.is_source);
        if let Some(sources) = &sources {
            source.extend(code_after(&spec, sources, &inputs.names(|_| true)));
        }
        if !edited.is_empty() && !allows_changes {
            return Err(Failure::bad_input(format!(
                "{} in {} changed after job {} ran step {}; undo the change, or pass \
                 --allow-changes to continue with the current code after step {step}",
                name_some(&edited),
                spec.table().get(keys::program::FOLDER).unwrap_or_default(),
                job.name,
                trained.last_step
            )));
        }
        let others = inputs.names(|change| !change.is_source);
        if !others.is_empty() {
            notice::warn(
                WarningKind::Unknowable,
                &format!(
                    "{} changed after job {} ran step {}; the new steps use the change",
                    escape_control_chars(&name_some(&others)),
                    job.name,
                    trained.last_step
                ),
            );
        }
        Ok(Self {
            inheritance: inputs.inheritance,
            spec,
            trained,
            edited,
            source,
        })
    }

    /// Whether the job continues with files that it has not run before.
    pub(super) fn has_edits(&self) -> bool {
        !self.edited.is_empty()
    }

    /// Whether ranks that run `new` would compute a kept span with the code and settings that
    /// trained it.
    pub(super) fn repeats(&self, job: &JobRecord, span: &Span, new: &JobSpec) -> bool {
        let has_same_skips = |a, b| skips_within(a, span) == skips_within(b, span);
        let differs_only_in_skips = |a: &JobSpec, b: &JobSpec| {
            let [a, b] = [a, b].map(|it| it.table().clone().with_digested_secrets());
            a.changed(&b)
                .iter()
                .all(|change| change.key == keys::train::SKIP_STEPS.path())
        };
        let has_same_results = span.spec.work.identity == self.trained.spec.work.identity
            || differs_only_in_skips(&span.spec, &self.spec);
        !self.has_edits()
            && job.has_same_code(span, &self.trained)
            && has_same_results
            && differs_only_in_skips(&self.spec, new)
            && has_same_skips(&span.spec, new)
    }
}

/// Reads the program's files, if its folder is on this machine.
fn read_sources(job: &JobRecord, spec: &JobSpec) -> Option<Sources> {
    let program = ProgramSpec::from_table(spec.table()).ok()??;
    // An edit to the job file has no effect, because the job's settings are stored.
    let claim = job.folder.as_deref().and_then(Claim::read);
    let mut excluded = Vec::from_iter(claim.map(|(claim, _)| claim.path()));
    excluded.extend(
        job.folder
            .iter()
            .flat_map(|it| it.ancestors().nth(2))
            .map(Into::into),
    );
    let sources = || Sources::read(&program.folder, &program.command, excluded);
    program.folder.is_dir().then(sources)
}

/// Returns the ranges of a span's steps that a job skips.
fn skips_within(spec: &JobSpec, span: &Span) -> Vec<(u64, u64)> {
    let texts = spec
        .table()
        .strings(keys::train::SKIP_STEPS)
        .unwrap_or_default();
    let ranges = texts.iter().filter_map(|text| parse_range(text).ok());
    let clipped = ranges.map(|it| {
        (
            (span.from_step + 1).max(*it.start()),
            span.last_step.min(*it.end()),
        )
    });
    clipped.filter(|(first, last)| first <= last).collect()
}
