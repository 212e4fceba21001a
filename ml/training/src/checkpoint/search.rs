//! Finds checkpoints by their descriptions, without a coordinator's log.

use std::io::ErrorKind;
use std::path::Path;

use muster_cluster::Step;
use muster_cluster::command::FoundCheckpoints;
use muster_cluster::ids::JobName;
use muster_cluster::state::Manifest;

use super::branch::{has_marks, without_abandoned};
use super::description::{Description, is_absent, parse_step, read_all};
use super::{CheckpointError, files};

/// The checkpoints in one job's folder.
struct Contents {
    complete: Vec<Description>,
    /// The checkpoints with a missing or truncated file.
    incomplete: Vec<Description>,
    has_corrupt_description: bool,
}

impl Contents {
    fn read(folder: &Path) -> Result<Self, CheckpointError> {
        let store = files::open(folder)?;
        let objects = without_abandoned(store.children()?.objects);
        let intact = read_all(&*store, folder, &objects)?;
        let steps = objects.iter().filter_map(|object| parse_step(&object.name));
        let has_corrupt_description = steps.count() > intact.len();
        let (complete, incomplete) = intact
            .into_iter()
            .map(|(_, description)| description)
            .partition(|description| description.is_complete(&objects));
        Ok(Self {
            complete,
            incomplete,
            has_corrupt_description,
        })
    }
}

/// Finds the newest complete checkpoint under `folder` that `accept` matches, from any cluster.
/// Also returns the earlier checkpoints of the same run, as fallbacks in case the newest is
/// corrupt. If `job` is given, only that job's folders are searched.
///
/// # Errors
/// Returns an error if a checkpoint may have been missed because the store failed, or if a bucket
/// has only damaged checkpoints of the job.
pub fn newest(
    folder: &Path,
    job: Option<&JobName>,
    accept: impl Fn(&Description) -> bool,
) -> Result<Option<FoundCheckpoints>, CheckpointError> {
    let prefix = job.map(|job| format!("{job}-")).unwrap_or_default();
    let names = folder_names(folder)?;
    let mut candidates = Vec::new();
    let mut damaged = None;
    for name in names.iter().filter(|name| name.starts_with(&prefix)) {
        let contents = match Contents::read(&folder.join(name)) {
            Err(error) if is_absent(folder, &error) => continue,
            contents => contents?,
        };
        // Another job's name may start with this one's. A folder id has no hyphen.
        let is_own = !name[prefix.len()..].contains('-');
        if contents.incomplete.iter().any(&accept) || is_own && contents.has_corrupt_description {
            damaged = Some(folder.join(name));
        }
        candidates.extend(contents.complete.into_iter().filter(&accept));
    }
    // A local folder may lack files because other machines hold them.
    match damaged.filter(|_| candidates.is_empty() && files::is_bucket(folder)) {
        Some(path) => Err(CheckpointError::Io {
            action: "resume from",
            path,
            source: std::io::Error::new(
                ErrorKind::InvalidData,
                "every checkpoint has a missing, truncated or corrupt file",
            ),
        }),
        None => Ok(newest_run(&candidates)),
    }
}

/// Returns the names of the jobs' folders under `folder`.
pub(super) fn folder_names(folder: &Path) -> Result<Vec<String>, CheckpointError> {
    match files::open(folder)?
        .children()
        .map_err(CheckpointError::from)
    {
        // A missing bucket is an error, unlike a missing folder.
        Err(error) if !files::is_bucket(folder) && is_absent(folder, &error) => Ok(Vec::new()),
        children => Ok(children?.folders),
    }
}

/// Returns the complete checkpoints in one job's folder, if the newest is of a later step than
/// `step`. Otherwise this costs only one listing. If a rewind has left the folder, returns the
/// checkpoints that the job has written elsewhere since.
///
/// # Errors
/// Returns an error if the store fails.
pub fn newer_than(folder: &Path, step: Step) -> Result<Option<FoundCheckpoints>, CheckpointError> {
    let objects = files::open(folder)?.children()?.objects;
    if has_marks(&objects)
        && let Some(found) = written_after_rewind(folder)?
    {
        return Ok(Some(found));
    }
    if (objects.iter()).all(|object| parse_step(&object.name) <= Some(step.0)) {
        return Ok(None);
    }
    let mut complete = Contents::read(folder)?.complete;
    // Within one folder, the history orders checkpoints more reliably than any clock.
    complete.sort_by_key(|it| (it.manifest.history, it.manifest.step));
    let newest = complete.last().filter(|it| it.manifest.step > step);
    Ok(newest.map(|newest| with_predecessors(newest, &complete)))
}

fn written_after_rewind(folder: &Path) -> Result<Option<FoundCheckpoints>, CheckpointError> {
    let store = files::open(folder)?;
    let left = read_all(&*store, folder, &store.children()?.objects)?;
    let last = left.iter().max_by_key(|(_, it)| it.provenance.stamp_ms);
    let Some(((_, last), parent)) = last.zip(folder.parent()) else {
        return Ok(None);
    };
    newest(parent, Some(&last.job), |it| {
        it.provenance.job_id == last.provenance.job_id
            && it.provenance.stamp_ms > last.provenance.stamp_ms
    })
}

fn newest_run(candidates: &[Description]) -> Option<FoundCheckpoints> {
    let newest = candidates
        .iter()
        .max_by_key(|description| (description.provenance.stamp_ms, description.manifest.step))?;
    let same_folder = candidates.iter();
    let same_folder = same_folder.filter(|it| it.manifest.folder == newest.manifest.folder);
    let newest = same_folder.max_by_key(|it| (it.manifest.history, it.manifest.step))?;
    Some(with_predecessors(newest, candidates))
}

/// Returns `newest`, after those of the `candidates` that precede it in its run.
fn with_predecessors(newest: &Description, candidates: &[Description]) -> FoundCheckpoints {
    let is_before = |description: &&Description| {
        let candidate = &description.manifest;
        let last = &newest.manifest;
        candidate.folder == last.folder
            && candidate.history <= last.history
            && candidate.step < last.step
    };
    let mut manifests: Vec<Manifest> = candidates
        .iter()
        .filter(is_before)
        .map(|description| description.manifest.clone())
        .collect();
    manifests.sort_by_key(|manifest| manifest.step);
    manifests.push(newest.manifest.clone());
    FoundCheckpoints {
        settings: newest.settings.clone(),
        manifests,
        provenance: newest.provenance.clone(),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use muster_cluster::ids::{Generation, History, JobId};
    use muster_cluster::job::{Affects, Table};
    use muster_cluster::state::Provenance;

    use super::super::{Commit, FileKind, describe, publish, remove_retired};
    use super::*;

    fn job() -> JobName {
        JobName::new("digits").expect("valid job name")
    }

    /// Writes a checkpoint and its description. `history` is the id that increases at each rollback
    /// or resubmission.
    fn write(folder: &Path, history: u64, step: u64, stamp_ms: u64) -> Description {
        let file = |content| {
            let bytes = format!("{content} of {history} at {step}");
            publish(folder, Step(step), content, &bytes.as_bytes().into()).expect("written")
        };
        let mut settings = Table::default();
        settings.set("train.seed", history, Affects::State);
        settings.set("train.epochs", 3, Affects::StopOrReports);
        let description = Description {
            job: job(),
            settings,
            manifest: Manifest {
                history: History(history),
                generation: Generation(1),
                step: Step(step),
                folder: folder.display().to_string(),
                files: vec![file(FileKind::Optimizer), file(FileKind::Params)],
                arena_hash: "a".to_owned(),
                optimizer_hash: "o".to_owned(),
                trace: "t".to_owned(),
                identity: "i".to_owned(),
            },
            provenance: Provenance {
                job_id: Some(JobId([7; 16])),
                owner: "alice".to_owned(),
                stamp_ms,
            },
        };
        describe(folder, &description).expect("described");
        describe(folder, &description).expect("writing a description is idempotent");
        description
    }

    fn newest(folder: &Path, job: &JobName) -> Option<FoundCheckpoints> {
        super::newest(folder, Some(job), |description| description.job == *job).expect("readable")
    }

    fn read_all(folder: &Path) -> Vec<(String, Description)> {
        let store = files::open(folder).expect("a folder");
        let objects = store.children().expect("listed").objects;
        super::read_all(&*store, folder, &objects).expect("readable")
    }

    fn steps(found: &FoundCheckpoints) -> Vec<u64> {
        found
            .manifests
            .iter()
            .map(|manifest| manifest.step.0)
            .collect()
    }

    #[test]
    fn newest_complete_checkpoint_is_found_after_its_folder_is_moved() {
        let root = tempfile::tempdir().expect("a temporary folder");
        let before = root.path().join("before");
        let old = before.join("digits-01");
        let new = before.join("digits-02");
        write(&old, 1, 900, 1_000);
        let first = write(&new, 1, 25, 2_000);
        let second = write(&new, 1, 50, 2_000);
        let third = write(&new, 1, 75, 2_000);
        write(&before.join("other-02"), 1, 80, 3_000);
        let after = root.path().join("now");
        fs::rename(&before, &after).expect("moved");

        let found = newest(&after, &job()).expect("a checkpoint");
        assert_eq!(
            steps(&found),
            [25, 50, 75],
            "the most recent run wins, not the longest"
        );
        assert_eq!(found.settings, third.settings);
        assert_eq!(found.provenance, third.provenance);
        let folder = after.join("digits-02").display().to_string();
        assert!(
            found
                .manifests
                .iter()
                .all(|manifest| manifest.folder == folder)
        );
        assert_eq!(found.manifests[0].files, first.manifest.files);

        // If a data file or description is corrupt, an earlier checkpoint is used.
        let file = |description: &Description| {
            let name = &description.manifest.files[1].name;
            after.join("digits-02").join(name)
        };
        fs::write(file(&third), "cut").expect("cut");
        assert_eq!(
            steps(&newest(&after, &job()).expect("an earlier checkpoint")),
            [25, 50]
        );
        fs::remove_file(file(&second)).expect("removed");
        assert_eq!(
            steps(&newest(&after, &job()).expect("an earlier checkpoint")),
            [25]
        );
        for (name, _) in read_all(&after.join("digits-02")) {
            fs::write(after.join("digits-02").join(name), "{}").expect("changed");
        }
        assert_eq!(
            steps(&newest(&after, &job()).expect("the older run")),
            [900]
        );
        assert_eq!(newest(&root.path().join("nowhere"), &job()), None);
    }

    #[test]
    fn newer_checkpoints_are_ordered_by_history_despite_a_clock_that_went_back() {
        let root = tempfile::tempdir().expect("a temporary folder");
        let folder = root.path().join("digits-01");
        write(&folder, 1, 25, 9_000);
        write(&folder, 2, 50, 1_000);
        let newer = |step| newer_than(&folder, Step(step)).expect("readable");
        assert_eq!(newer(25).as_ref().map(steps), Some(vec![25, 50]));
        assert_eq!(newer(50), None);
        assert_eq!(newest(root.path(), &job()), newer(0));
    }

    #[test]
    fn described_checkpoint_is_removed_only_if_the_job_has_committed_it() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let folder = folder.path();
        let [retired, lost, kept] = [(1, 25), (1, 50), (2, 75)]
            .map(|(history, step)| write(folder, history, step, 0).manifest);
        let names =
            |manifest: &Manifest| Vec::from_iter(manifest.files.iter().map(|it| it.name.clone()));
        let commits = [&retired, &kept].map(|it| (it.history, it.step, it.hash()));
        let commit = Commit {
            step: kept.step,
            previous_step: retired.step,
            kept: &names(&kept),
            commits: commits.into_iter().collect(),
        };
        assert_eq!(
            remove_retired(folder, &commit).expect("removed"),
            names(&lost)
        );
        let remaining = || Vec::from_iter(read_all(folder).into_iter().map(|(_, it)| it.manifest));
        assert_eq!(remaining(), [lost.clone(), kept]);
        assert_eq!(fs::read_dir(folder).expect("listed").count(), 6);

        super::super::remove_replaced(&lost).expect("removed");
        assert_eq!(remaining().len(), 1);
        assert_eq!(fs::read_dir(folder).expect("listed").count(), 3);
    }
}
