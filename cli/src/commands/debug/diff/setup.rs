//! Compares the settings, the code and the numerics classes of two runs.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::job::Affects;
use muster_job::keys;
use muster_program::snapshot::FileKind;
use muster_runs::job_record::JobRecord;

use super::divergence::Change;
use super::records::Records;
use super::report::Report;

type Named = BTreeMap<String, String>;

/// Adds the differences to the report. The settings, code and classes are those that computed `step`.
pub(super) async fn compare(
    jobs: [&JobRecord; 2],
    records: &[Records; 2],
    step: u64,
    report: &mut Report,
) {
    report.settings = changes(&jobs.map(|job| settings(job, step)));
    report
        .settings
        .retain(|change| jobs.iter().any(|job| is_relevant(job, &change.name)));
    report.numerics = changes(&jobs.map(|job| numerics(job, step)));
    let mut files = Vec::new();
    for (job, records) in jobs.into_iter().zip(records) {
        let name = &job.name;
        let Some((_, record)) = records.steps.range(step..).next() else {
            continue;
        };
        match job.code(&job.spec_at(step), record.history).await {
            Ok(Some(code)) => files.push(code.snapshot.index.files.clone()),
            Ok(None) if !job.spec.is_program() => {}
            Ok(None) => report
                .notes
                .push(format!("the code of {name} was not saved")),
            Err(failure) => report.notes.push(failure.text),
        }
        if record.is_skipped {
            report
                .notes
                .push(format!("{name} skipped the update of step {step}"));
        } else if record.gradient.is_none() {
            report.notes.push(format!(
                "an earlier release ran {name} and recorded no digests, so losses and gradient \
                 norms were compared"
            ));
        }
        let branches = job
            .ledger
            .branches
            .iter()
            .filter_map(|it| it.branch.as_ref());
        report
            .notes
            .extend(branches.map(|branch| match branch.parent.as_str() {
                "" => format!("{name} was rewound to step {}", branch.step),
                parent => format!("{name} is a fork of {parent} after step {}", branch.step),
            }));
    }
    if let Ok(files) = <[Named; 2]>::try_from(files) {
        report.code = changes(&files);
        // Other files that only one snapshot has are usually the outputs of the earlier run.
        report
            .code
            .retain(|it| FileKind::of(&it.name).is_code() || it.a.is_some() == it.b.is_some());
    }
    let [a, b] = jobs;
    if a.spec.num_shards != b.spec.num_shards {
        let note = "the numbers of shards differ, so each batch is split and summed differently";
        report.notes.push(note.to_owned());
    }
}

fn settings(job: &JobRecord, step: u64) -> Named {
    let table = job.spec_at(step).work.table.with_masked_secrets();
    (table
        .iter()
        .map(|(key, entry)| (key.to_owned(), entry.text.clone())))
    .collect()
}

/// Whether a key of this job can affect its results. A folder can, through the files in it.
fn is_relevant(job: &JobRecord, name: &str) -> bool {
    let mut entries = job.spec.table().iter();
    [
        keys::program::FOLDER.path(),
        keys::program::GROUP_SIZE.path(),
        keys::data::SOURCE.path(),
    ]
    .contains(&name)
        || entries.any(|(key, entry)| key == name && entry.affects != Affects::Nothing)
}

fn numerics(job: &JobRecord, step: u64) -> Named {
    let class = job.class_at(step).cloned().unwrap_or_default();
    let parts = [
        ("build", class.build),
        ("canary", class.canary),
        ("cpu", class.cpu),
        ("gpu", class.gpu),
        ("libc", class.libc),
    ];
    let known = parts.into_iter().filter(|(_, text)| !text.is_empty());
    known.map(|(name, text)| (name.to_owned(), text)).collect()
}

fn changes([a, b]: &[Named; 2]) -> Vec<Change> {
    let names: BTreeSet<&String> = a.keys().chain(b.keys()).collect();
    let all = names.into_iter().map(|name| Change {
        name: name.clone(),
        a: a.get(name).cloned(),
        b: b.get(name).cloned(),
    });
    all.filter(|change| change.a != change.b).collect()
}
