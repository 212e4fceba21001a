//! Finds checkpoints by scanning a job's checkpoint directory, without using the coordinator's log.
//! This lets a job resume on a new machine, or after its state directory is lost.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use muster_cluster::ids::JobName;
use muster_cluster::job::JobSpec;
use muster_proto::v1;
use muster_trainer::checkpoint::{self, CheckpointError, Description};
use muster_trainer::keys;

/// Returns the newest complete checkpoint of a job in `folder`, together with its predecessors.
/// Those of `owner` come first, and another user's are returned only if there are none.
/// Checkpoints with the same job name but incompatible settings are skipped, because runs with
/// several seeds may share one directory.
///
/// `project` is the job file's directory. A job named after that directory changes its name when
/// the directory is renamed. For such a job, checkpoints inside the project are accepted under any
/// name if the identity (the fingerprint of the settings that affect results) matches.
/// `accepts` has the last word on each compatible checkpoint of the job's name.
pub(crate) fn resumable_checkpoints(
    spec: &JobSpec,
    folder: &Path,
    project: &Path,
    owner: &str,
    accepts: &dyn Fn(&Description) -> bool,
) -> Result<Option<v1::Found>, CheckpointError> {
    let can_resume = |description: &Description| {
        let spec = spec.clone().continuing(&description.settings);
        description
            .settings
            .can_resume_with(&spec.table().settings())
    };
    let is_compatible = |description: &Description| {
        description.job == spec.name && can_resume(description) && accepts(description)
    };
    let mut found = checkpoint::newest(folder, Some(&spec.name), is_compatible)?;
    if (found.as_ref()).is_some_and(|found| found.provenance.is_foreign_to(owner)) {
        let is_own = |it: &Description| is_compatible(it) && !it.provenance.is_foreign_to(owner);
        found = checkpoint::newest(folder, Some(&spec.name), is_own)?.or(found);
    }
    // The job was stored as `NAME@USER` if another user had its name.
    if let Some(name) = spec.name.with_user(owner) {
        let qualified = checkpoint::newest(folder, Some(&name), |it| {
            it.job == name && can_resume(it) && accepts(it)
        })?;
        let candidates = found.into_iter().chain(qualified);
        found = candidates
            .max_by_key(|it| (!it.provenance.is_foreign_to(owner), it.provenance.stamp_ms));
    }
    if found.is_none() && may_be_renamed(spec, folder, project) {
        found = checkpoint::newest(folder, None, |description| {
            let spec = spec.clone().continuing(&description.settings);
            description.manifest.identity == spec.work.identity
                && description.job.user().is_none_or(|user| user == owner)
        })?;
    }
    Ok(found.map(|mut found| {
        found.settings.restore_secrets(spec.table());
        (&found).into()
    }))
}

/// Returns the `data.reading` of each checkpoint in `folder` that [`resumable_checkpoints`] would
/// consider, whatever its other settings are.
pub(crate) fn stored_readings(
    spec: &JobSpec,
    folder: &Path,
    project: &Path,
    owner: &str,
) -> Result<BTreeSet<String>, CheckpointError> {
    let readings = RefCell::new(BTreeSet::new());
    // Accepting a damaged checkpoint of another job would be an error.
    let notice = |description: &Description| {
        let reading = description
            .settings
            .get(keys::data::READING)
            .unwrap_or_default();
        readings.borrow_mut().insert(reading.to_owned());
        false
    };
    if may_be_renamed(spec, folder, project) {
        checkpoint::newest(folder, None, notice)?;
    } else {
        for name in std::iter::once(spec.name.clone()).chain(spec.name.with_user(owner)) {
            checkpoint::newest(folder, Some(&name), notice)?;
        }
    }
    Ok(readings.into_inner())
}

/// Whether a job is named after its project, and has its checkpoints there.
fn may_be_renamed(spec: &JobSpec, folder: &Path, project: &Path) -> bool {
    let project_name = project.file_name().and_then(|name| name.to_str());
    project_name == Some(spec.name.as_str()) && folder.starts_with(project)
}

/// Returns a job's settings by key, from its newest checkpoint in `folder`. The map is empty if
/// no checkpoint can be read. Secrets are masked.
#[must_use]
pub fn checkpoint_settings(folder: &Path, job: &JobName) -> BTreeMap<String, String> {
    let newest = checkpoint::newest(folder, Some(job), |description| description.job == *job);
    let settings = newest
        .unwrap_or_default()
        .map(|description| description.settings.settings().with_masked_secrets())
        .unwrap_or_default();
    let entries = settings.iter();
    entries
        .map(|(key, entry)| (key.to_owned(), entry.text.clone()))
        .collect()
}

#[cfg(test)]
mod tests {
    use muster_cluster::Step;
    use muster_cluster::ids::{Generation, History};
    use muster_cluster::job::{JobDraft, Override};
    use muster_cluster::state::{Manifest, Provenance};
    use muster_trainer::checkpoint::FileKind;

    use super::*;

    const JOB: &str = include_str!("../../../examples/digits/job.toml");

    fn spec(folder: &Path, setting: &str) -> JobSpec {
        let folder = format!("checkpoint.folder={}", folder.display());
        let setting = [folder.as_str(), setting].map(|text| Override::parse(text).unwrap());
        let draft = JobDraft::parse(muster_models::schema(), JOB, "job.toml", "digits", &setting);
        muster_models::check(&draft.unwrap(), Path::new("/"), "d1be57").unwrap()
    }

    /// Writes a checkpoint of a job, as if the job ran on `cluster`.
    fn write(spec: &JobSpec, cluster: &str, step: u64, stamp_ms: u64) {
        let folder = spec.checkpoint.folder.as_ref().unwrap();
        let folder = folder.join(format!("{}-{cluster}", spec.name));
        let file = checkpoint::publish(
            &folder,
            Step(step),
            FileKind::Params,
            &b"parameters"[..].into(),
        );
        let description = Description {
            job: spec.name.clone(),
            settings: spec.table().settings(),
            manifest: Manifest {
                history: History(1),
                generation: Generation(1),
                step: Step(step),
                folder: folder.display().to_string(),
                files: vec![file.unwrap()],
                arena_hash: String::new(),
                optimizer_hash: String::new(),
                trace: String::new(),
                identity: spec.work.identity.clone(),
            },
            provenance: Provenance {
                job_id: None,
                owner: spec.owner.clone(),
                stamp_ms,
            },
        };
        checkpoint::describe(&folder, &description).unwrap();
    }

    #[test]
    fn job_resumes_from_its_own_checkpoint_despite_newer_ones_of_another_seed() {
        let folder = tempfile::tempdir().unwrap();
        let spec_with = |setting: &str| spec(folder.path(), setting);
        write(&spec_with("train.seed=1"), "0a", 300, 1_000);
        write(&spec_with("train.seed=9"), "0b", 500, 2_000);
        let step = |setting: &str| {
            let found = resumable_checkpoints(
                &spec_with(setting),
                folder.path(),
                Path::new("/project"),
                "",
                &|_| true,
            )
            .unwrap()?;
            found.manifests.last().map(|newest| newest.step)
        };
        assert_eq!(step("train.seed=1"), Some(300));
        assert_eq!(step("train.seed=9"), Some(500));
        assert_eq!(step("train.seed=2"), None);
        // A different learning rate does not prevent resuming.
        write(&spec_with("optimizer.learning_rate=0.1"), "0c", 700, 3_000);
        assert_eq!(step("optimizer.learning_rate=0.2"), Some(700));
    }

    #[test]
    fn only_its_user_finds_a_checkpoint_under_a_qualified_name() {
        let folder = tempfile::tempdir().unwrap();
        let submitted = spec(folder.path(), "train.seed=1");
        let stored = |name: &str, owner: &str| JobSpec {
            name: JobName::new(name).unwrap(),
            owner: owner.to_owned(),
            ..submitted.clone()
        };
        let step = |owner: &str| {
            let found =
                resumable_checkpoints(&submitted, folder.path(), Path::new("/"), owner, &|_| true);
            found.unwrap()?.manifests.last().map(|newest| newest.step)
        };
        write(&stored("digits@bob", "bob"), "0a", 300, 1_000);
        assert_eq!(["alice", "bob"].map(step), [None, Some(300)]);
        write(&stored("digits", "alice"), "0b", 500, 2_000);
        assert_eq!(["alice", "bob"].map(step), [Some(500), Some(300)]);
        write(&stored("digits", "bob"), "0c", 700, 3_000);
        assert_eq!(["alice", "bob"].map(step), [Some(500), Some(700)]);
    }

    #[test]
    fn checkpoints_of_the_owner_come_before_newer_ones_of_another_user() {
        let folder = tempfile::tempdir().unwrap();
        let of = |owner: &str| JobSpec {
            owner: owner.to_owned(),
            ..spec(folder.path(), "train.seed=1")
        };
        write(&of("alice"), "0a", 300, 1_000);
        write(&of("bob"), "0b", 500, 2_000);
        let owner_of_found = |owner: &str| {
            let found =
                resumable_checkpoints(&of(owner), folder.path(), Path::new("/"), owner, &|_| true);
            found.unwrap().unwrap().owner
        };
        assert_eq!(
            ["alice", "bob", "carol"].map(owner_of_found),
            ["alice", "bob", "bob"]
        );
    }
}
