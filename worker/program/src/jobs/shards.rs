//! The number of shards of a program's job, and its default: one for each rank or replica group
//! that the job's first submission asks for. See ADR 77.

use muster_cluster::job::program_settings::DEFAULT_SHARDS;
use muster_cluster::job::{Affects, GroupSpec, JobDraft, JobKind, JobSpec, Table, keys, source};

use super::is_adapted;

/// Gives a job one shard per rank or replica group, unless it is a script or its file has a number.
pub(super) fn resolve(table: &mut Table) {
    let groups = GroupSpec::from_table(table);
    let follows_ranks = is_adapted(table) || groups.is_some();
    let has_shards = follows_ranks || table.is(keys::train::AUTO_SHARDS, true);
    if !has_shards || table.get(keys::train::LOGICAL_SHARDS).is_some() {
        return;
    }
    let min_ranks = table.value(keys::workers::MIN).unwrap_or(1);
    let num_ranks = match table.value(keys::workers::MAX).ok() {
        Some(max_ranks) => max_ranks,
        None if follows_ranks => min_ranks,
        // Only a stored job may leave the maximum open, and it then gets its own number.
        None => DEFAULT_SHARDS.max(min_ranks),
    };
    let group_size = groups.map_or(1, |groups| groups.size);
    table.set(
        keys::train::LOGICAL_SHARDS,
        num_ranks.div_ceil(group_size),
        Affects::State,
    );
    // A later submission with other ranks then keeps this number.
    table.set(keys::train::AUTO_SHARDS, true, Affects::Nothing);
}

/// Whether the program chooses the number of shards. That of an adapted job or of replica groups is
/// needed before their programs start.
pub(crate) fn chooses_shards(spec: &JobSpec) -> bool {
    spec.has_auto_shards() && spec.kind() == JobKind::Run && !is_adapted(spec.table())
}

/// Records the default number of shards: that of the `existing` job, or else one for each rank or
/// replica group. `draft` is the job file of `spec`.
#[must_use]
pub fn with_default_shards(spec: JobSpec, draft: &JobDraft, existing: Option<&JobSpec>) -> JobSpec {
    if !spec.has_auto_shards() && !spec.has_guessed_kind() {
        return spec;
    }
    let has_size = [
        keys::workers::MAX.path(),
        keys::train::LOGICAL_SHARDS.path(),
    ]
    .map(|path| draft.value(path).is_some());
    let num_shards = match existing.filter(|existing| !existing.is_script()) {
        Some(existing) => existing.default_shards(),
        None if chooses_shards(&spec) && has_size == [false; 2] => None,
        None => {
            let group_size = spec.groups().map_or(1, |groups| groups.size);
            Some(spec.workers.max.div_ceil(group_size))
        }
    };
    let text = num_shards.map(|number| number.to_string());
    spec.with_source_value(source::DEFAULT_SHARDS, text.as_deref())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::jobs::{check, schema};

    fn submit(keys: &str, existing: Option<&JobSpec>) -> JobSpec {
        let text = format!("name = 'a'\nprogram.command = ['a']\n{keys}");
        let draft = JobDraft::parse(schema(), &text, "job.toml", "", &[]).unwrap();
        let spec = check(&draft, Path::new("/")).unwrap();
        let spec = with_default_shards(spec, &draft, existing);
        match existing {
            Some(existing) => spec.continuing(existing.table()),
            None => spec,
        }
    }

    #[test]
    fn job_keeps_one_shard_per_replica_of_its_first_submission() {
        for (keys, group_size) in [
            ("train.auto_shards = true", 1),
            ("program.adapt = true", 1),
            ("program.group_size = 2", 2),
            ("program.adapt = true\nprogram.group_size = 2", 2),
        ] {
            let first = submit(&format!("{keys}\nworkers.max = 12"), None);
            assert_eq!(first.num_shards, 12 / group_size);
            assert_eq!(first.default_shards(), Some(first.num_shards));
            for num_ranks in [2, 16] {
                let later = submit(&format!("{keys}\nworkers.max = {num_ranks}"), Some(&first));
                assert_eq!(later.work.identity, first.work.identity);
                assert_eq!(later.default_shards(), first.default_shards());
                assert_eq!(later.workers.max, num_ranks.min(12));
            }
        }
    }

    #[test]
    fn stored_job_keeps_its_eight_shards() {
        for keys in ["train.auto_shards = true", "program.group_size = 2"] {
            let stored = submit(&format!("{keys}\ntrain.logical_shards = 8"), None);
            let stored = stored.with_source_value(source::DEFAULT_SHARDS, None);
            for size in ["", "workers.max = 2"] {
                let later = submit(&format!("{keys}\n{size}"), Some(&stored));
                assert_eq!((later.num_shards, later.default_shards()), (8, None));
                assert_eq!(later.work.identity, stored.work.identity);
            }
        }
    }

    #[test]
    fn program_without_a_maximum_has_no_default() {
        let job = submit("train.auto_shards = true\nworkers.min = 2", None);
        assert_eq!(job.default_shards(), None);
        assert_eq!(
            submit("program.adapt = true", None).default_shards(),
            Some(1)
        );
    }
}
