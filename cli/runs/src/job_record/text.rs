//! Rebuilds a job file from a job's spec, because coordinators do not store the submitted text.

use muster_cluster::command::Submission;
use muster_cluster::job::key::Default as KeyDefault;
use muster_cluster::job::spec::{CheckpointInterval, Partition};
use muster_cluster::job::{Affects, JobKind, JobSpec, Key, Kind};
use muster_cluster::quantity::format_cpus;
use muster_job::keys;
use muster_models::families::gpt;
use muster_program::jobs::{self, quoted};

/// Returns a job file that resolves to the settings of `spec`. Dependencies, holds and arrays are
/// omitted, because they apply to one submission.
pub(super) fn rebuild(spec: &JobSpec) -> Result<String, String> {
    let schema = if spec.is_program() {
        jobs::schema()
    } else {
        muster_models::schema()
    };
    let table = spec.table();
    let stored = table.iter().map(|(path, entry)| (path, entry.text.clone()));
    let mut draft = String::new();
    for (path, text) in stored.chain(control_keys(spec)) {
        // A language model derives the shape from its context.
        let is_derived = path == keys::data::SHAPE.path() && table.get(gpt::CONTEXT).is_some();
        let value = (schema.find(path).into_iter()).find_map(|key| to_toml(path, key, &text));
        if let Some(value) = value.filter(|_| !is_derived) {
            draft.push_str(&format!("{path} = {value}\n"));
        }
    }
    let submission = Submission {
        draft,
        base_dir: "/".into(),
        data_digest: table
            .get(keys::built_in::DATA_DIGEST)
            .unwrap_or_default()
            .to_owned(),
        ..Submission::default()
    };
    let rebuilt = muster_job::resolver()(&submission, None).map_err(|error| error.to_string())?;
    match table.changed(rebuilt.table()).first() {
        Some(change) => Err(change.to_string()),
        None => Ok(submission.draft),
    }
}

/// Returns the keys that a spec stores outside of its table.
fn control_keys<'a>(spec: &JobSpec) -> impl Iterator<Item = (&'a str, String)> {
    let workers = &spec.workers;
    let checkpoint = &spec.checkpoint;
    let queue = &spec.queue;
    let stages = match workers.partition {
        Partition::Stages(stages) => stages,
        _ => None,
    };
    let every = checkpoint.every.map(|every| match every {
        CheckpointInterval::Steps(steps) => steps.to_string(),
        CheckpointInterval::Milliseconds(ms) => format!("{ms}ms"),
    });
    let folder = checkpoint.folder.as_ref();
    let labels = (queue.labels.iter()).map(|(key, value)| format!("{key}={value}"));
    let labels: Vec<String> = labels.collect();
    let resources = spec.resources();
    let exclude: Vec<String> = resources.exclude.iter().map(ToString::to_string).collect();
    let priority = Some(queue.priority).filter(|priority| *priority != 0);
    // Without this, the state of a program on several GPUs would move to the device.
    let is_on_host = spec.kind() == JobKind::Run && !spec.has_resident_state();
    let keys = [
        ("name", Some(spec.name.base().to_string())),
        (
            keys::program::STATE_LOCATION.path(),
            is_on_host.then(|| "host".into()),
        ),
        (keys::workers::MIN.path(), Some(workers.min.to_string())),
        (keys::workers::MAX.path(), Some(workers.max.to_string())),
        (
            keys::workers::SPARES.path(),
            Some(workers.spares.to_string()),
        ),
        (
            keys::workers::REDUNDANCY.path(),
            Some(workers.redundancy.name().into()),
        ),
        (
            keys::workers::PARTITION.path(),
            Some(workers.partition.name().into()),
        ),
        (
            keys::workers::STAGES.path(),
            stages.map(|stages| stages.to_string()),
        ),
        (
            keys::workers::DEVICE.path(),
            Some(workers.device.to_string()),
        ),
        (
            keys::workers::CPUS.path(),
            resources.millicpus.map(format_cpus),
        ),
        (
            keys::workers::MEMORY.path(),
            resources.memory_bytes.map(|bytes| format!("{bytes}B")),
        ),
        (
            keys::workers::GPUS.path(),
            resources.gpus.map(|gpus| gpus.to_string()),
        ),
        (
            keys::workers::SINGLE_MACHINE.path(),
            resources.single_machine.then(|| "true".into()),
        ),
        (
            keys::workers::PER_NODE.path(),
            resources.per_node.then(|| "true".into()),
        ),
        (
            keys::workers::EXCLUDE.path(),
            exclude.first().map(|_| format!("{exclude:?}")),
        ),
        (
            keys::checkpoint::FOLDER.path(),
            folder.map(|it| it.display().to_string()),
        ),
        (keys::checkpoint::EVERY.path(), every),
        (
            keys::checkpoint::KEEP.path(),
            Some(checkpoint.keep.to_string()),
        ),
        (
            keys::checkpoint::KEEP_EVERY.path(),
            checkpoint.keep_every.map(|it| it.to_string()),
        ),
        (
            keys::queue::PRIORITY.path(),
            priority.map(|it| it.to_string()),
        ),
        (keys::queue::TEAM.path(), queue.team.clone()),
        (
            keys::queue::TIME_LIMIT.path(),
            queue.time_limit_ms.map(|ms| format!("{ms}ms")),
        ),
        (
            keys::queue::LABELS.path(),
            labels.first().map(|_| format!("{labels:?}")),
        ),
        (keys::queue::GPU_MODEL.path(), queue.gpu_model.clone()),
    ];
    (keys.into_iter()).filter_map(|(path, text)| Some((path, text?)))
}

/// Returns a stored value in TOML syntax, or `None` if a job file leaves it implied.
fn to_toml(path: &str, key: &Key, text: &str) -> Option<String> {
    let is_number = |text: &str| text.parse().is_ok_and(f64::is_finite);
    let is_default =
        matches!(key.default, KeyDefault::Value(value) if value.trim_matches('"') == text);
    let is_hint = key.affects == Affects::Nothing || key.is_added_later;
    match key.kind {
        _ if path.starts_with("data.") && is_hint && is_default => None,
        Kind::Integer { .. } if !is_number(text) => None,
        // A column whose name is a number is stored with quotes.
        Kind::Text if text.starts_with('"') && is_number(text.trim_matches('"')) => {
            Some(text.to_owned())
        }
        Kind::TextOrNumber if !is_number(text.trim_matches('"')) => Some(quoted(text)),
        Kind::Text | Kind::Path | Kind::Choice { .. } | Kind::Device => Some(quoted(text)),
        _ => Some(text.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rebuilt_text_resolves_to_the_same_spec() {
        let program = "program.command = ['python', 'a \"b\".py']\ntrain.logical_shards = 4\n\
                       name = 'p'\ncheckpoint.every = '90s'\nqueue.labels = ['zone=east']";
        let resolve = |draft: &str| {
            let submission = Submission {
                draft: draft.to_owned(),
                base_dir: "/project".into(),
                ..Submission::default()
            };
            muster_job::resolver()(&submission, None).unwrap()
        };
        for text in [
            include_str!("../../../../examples/digits/job.toml"),
            include_str!("../../../../examples/gpt2/job.toml"),
            program,
        ] {
            let spec = resolve(text);
            assert_eq!(resolve(&rebuild(&spec).unwrap()), spec);
        }
    }
}
