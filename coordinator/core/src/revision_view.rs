//! User-facing views of a job's revisions.

use muster_cluster::ids::Step;
use muster_cluster::job::arguments::with_digests;
use muster_cluster::job::keys;
use muster_cluster::job::{JobSpec, source};
use muster_cluster::state::{Job, Revision};
use muster_proto::v1;

/// The form in which a ledger has the arguments that look like secrets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arguments {
    /// Their digests.
    Masked,
    /// Their values, which a replay or a fork needs.
    Revealed,
}

/// Returns a spec with digests in place of its secrets.
pub(crate) fn masked_spec(spec: &JobSpec, arguments: Arguments) -> JobSpec {
    let mut masked = spec.clone();
    masked.work.table = masked.work.table.with_masked_secrets();
    if arguments == Arguments::Revealed {
        masked.work.table.restore_arguments(spec.table());
    }
    masked
}

/// Returns the revisions with digests in place of their secrets.
pub(crate) fn masked(job: &Job, arguments: Arguments) -> Vec<v1::Revision> {
    let mask = |revision: &Revision| {
        let mut revision = revision.clone();
        revision.spec = masked_spec(&revision.spec, arguments);
        v1::Revision::from(&revision)
    };
    job.revisions.iter().map(mask).collect()
}

/// Returns the source of a job. If its client recorded none, the program's folder is its project.
pub(crate) fn source(job: &Job) -> source::Source {
    let mut values = job.spec.table().source();
    if let Some(folder) = job.spec.table().get(keys::program::FOLDER) {
        let key = source::FOLDER.to_owned();
        values.entry(key).or_insert_with(|| folder.to_owned());
    }
    values
}

/// Describes the revisions that trained a job's first `num_steps` steps.
pub(crate) fn views(job: &Job, num_steps: u64) -> Vec<v1::RevisionView> {
    let mut views: Vec<v1::RevisionView> = Vec::new();
    let mut previous: Option<&JobSpec> = None;
    for revision in job.revisions.iter().filter(|it| it.from_step.0 < num_steps) {
        if let Some(view) = views.last_mut() {
            view.last_step = revision.from_step.0;
        }
        let spec = &revision.spec;
        views.push(v1::RevisionView {
            first_step: revision.from_step.0 + 1,
            last_step: num_steps,
            command: with_digests(
                &spec
                    .table()
                    .strings(keys::program::COMMAND)
                    .unwrap_or_default(),
            ),
            code: spec.code_id().unwrap_or_default().to_owned(),
            changes: previous.map(|it| changes(it, spec)).unwrap_or_default(),
            is_imported: revision.is_imported,
        });
        previous = Some(spec);
    }
    views
}

/// Describes how the last submission of a completed job differs from what trained its last step.
pub(crate) fn untrained_changes(job: &Job, num_steps: u64) -> Vec<String> {
    let revision = job.revision_at(Step(num_steps));
    match revision.filter(|_| job.has_completed()) {
        Some(revision) => changes(&revision.spec, &job.spec),
        None => Vec::new(),
    }
}

fn changes(old: &JobSpec, new: &JobSpec) -> Vec<String> {
    let mut changes = Vec::new();
    if old.code_id() != new.code_id() {
        let edited = new.table().source_value(source::EDITED);
        // Without both digests, the ids are those of whole folders, which also have outputs.
        let has_digest = |spec: &JobSpec| spec.table().source_value(source::CODE).is_some();
        let unnamed = (has_digest(old) && has_digest(new)).then_some("the code");
        changes.extend(edited.or(unnamed).map(|files| format!("{files} changed")));
    }
    let settings = old.table().changed(new.table());
    changes.extend(settings.iter().map(ToString::to_string));
    changes
}
