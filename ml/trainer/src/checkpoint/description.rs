//! The checkpoint description: a small JSON manifest next to the data files. It is written last,
//! when the checkpoint is committed. Descriptions make it possible to find checkpoints that are not
//! in the coordinator's log, for example on a new machine.
//!
//! ```text
//! FOLDER/JOB-<cluster>/step-00000900-manifest-<hash>.json
//! FOLDER/JOB-<cluster>/step-00000900-params-<hash>.safetensors
//! ```
//! The description lists the hashes of the data files, and its own hash is part of its name. It
//! contains no folder path, so the folder can be moved.
//!
//! The generation is a number that increases whenever a job's set of ranks changes.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use muster_cluster::Step;
use muster_cluster::command::FoundCheckpoints;
use muster_cluster::ids::{Generation, History, JobName};
use muster_cluster::job::table::Entry;
use muster_cluster::job::{Affects, Table};
use muster_cluster::state::{FileRef, Manifest};
use muster_storage::{Object, Store};
use serde::{Deserialize, Serialize};

use super::CheckpointError;
use super::files::{self, named_file_ref, publish_as};

const VERSION: u32 = 2;
const LOGICAL_NAME: &str = "manifest";
const SUFFIX: &str = ".json";

/// Larger files are ignored, since a description is only a few kilobytes.
const MAX_BYTES: u64 = 1 << 20;

/// The description of a committed checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The job that wrote the checkpoint.
    pub job: JobName,
    /// The job's settings, as returned by [`Table::settings`].
    pub settings: Table,
    /// The checkpoint's files and hashes. The manifest's folder is not written to the file.
    pub manifest: Manifest,
    /// The start time of the process group that wrote the checkpoint, in milliseconds since the
    /// Unix epoch.
    pub stamp_ms: u64,
}

/// The on-disk format. Fields are written in this order.
#[derive(Debug, Serialize, Deserialize)]
struct DescriptionJson {
    version: u32,
    job: String,
    step: u64,
    /// An id that increases at each rollback or resubmission.
    history: u64,
    /// The generation of the process group that wrote the checkpoint.
    generation: u64,
    stamp_ms: u64,
    /// The fingerprint of the settings that affect results. The data files also store it.
    identity: String,
    settings: SettingsJson,
    files: Vec<FileJson>,
    /// The hash of all parameters.
    arena_hash: String,
    optimizer_hash: String,
    /// The running hash of the samples read.
    trace: String,
}

#[derive(Debug, Serialize, Deserialize)]
struct FileJson {
    name: String,
    bytes: u64,
    blake3: String,
}

/// The job's settings, grouped by what they affect ([`Affects`]).
#[derive(Debug, Default, Serialize, Deserialize)]
struct SettingsJson {
    state: BTreeMap<String, String>,
    steps: BTreeMap<String, String>,
    #[serde(rename = "course")]
    stop_or_reports: BTreeMap<String, String>,
}

impl SettingsJson {
    fn from_table(settings: &Table) -> Self {
        let group = |affects: Affects| {
            let entries = settings
                .iter()
                .filter(|(_, entry)| entry.affects == affects);
            entries
                .map(|(key, entry)| (key.to_owned(), entry.text.clone()))
                .collect()
        };
        Self {
            state: group(Affects::State),
            steps: group(Affects::Steps),
            stop_or_reports: group(Affects::StopOrReports),
        }
    }

    fn into_table(self) -> Table {
        let group = |affects, texts: BTreeMap<String, String>| {
            let entries = texts.into_iter();
            entries.map(move |(key, text)| (key, Entry { text, affects }))
        };
        group(Affects::State, self.state)
            .chain(group(Affects::Steps, self.steps))
            .chain(group(Affects::StopOrReports, self.stop_or_reports))
            .collect()
    }
}

impl Description {
    fn to_json(&self) -> Vec<u8> {
        let manifest = &self.manifest;
        let file = |file: &FileRef| FileJson {
            name: file.name.clone(),
            bytes: file.bytes,
            blake3: file.hash.clone(),
        };
        let record = DescriptionJson {
            version: VERSION,
            job: self.job.to_string(),
            step: manifest.step.0,
            history: manifest.history.0,
            generation: manifest.generation.0,
            stamp_ms: self.stamp_ms,
            identity: manifest.identity.clone(),
            settings: SettingsJson::from_table(&self.settings),
            files: manifest.files.iter().map(file).collect(),
            arena_hash: manifest.arena_hash.clone(),
            optimizer_hash: manifest.optimizer_hash.clone(),
            trace: manifest.trace.clone(),
        };
        let mut json = serde_json::to_vec_pretty(&record)
            .expect("numbers and strings always serialize to JSON");
        json.push(b'\n');
        json
    }

    /// Parses a description stored in `folder`. Returns `None` if `json` is invalid or has another
    /// version.
    fn from_json(json: &[u8], folder: &Path) -> Option<Self> {
        let parsed: DescriptionJson = serde_json::from_slice(json).ok()?;
        let file = |file: FileJson| FileRef {
            name: file.name,
            bytes: file.bytes,
            hash: file.blake3,
            holders: Vec::new(),
        };
        let manifest = Manifest {
            history: History(parsed.history),
            generation: Generation(parsed.generation),
            step: Step(parsed.step),
            folder: folder.display().to_string(),
            files: parsed.files.into_iter().map(file).collect(),
            arena_hash: parsed.arena_hash,
            optimizer_hash: parsed.optimizer_hash,
            trace: parsed.trace,
            identity: parsed.identity,
        };
        (parsed.version == VERSION).then_some(Self {
            job: JobName::new(&parsed.job).ok()?,
            settings: parsed.settings.into_table(),
            manifest,
            stamp_ms: parsed.stamp_ms,
        })
    }

    /// Whether all files exist and have their recorded size. Hashes are verified later, on read.
    fn is_complete(&self, objects: &[Object]) -> bool {
        let mut files = self.manifest.files.iter();
        !self.manifest.files.is_empty()
            && files.all(|file| {
                let is_file =
                    |object: &Object| object.name == file.name && object.bytes == file.bytes;
                super::FileKind::from_file_name(&file.name).is_some() && objects.iter().any(is_file)
            })
    }
}

/// Durably writes a checkpoint's description next to its files. Idempotent.
///
/// # Errors
/// Returns an error if the store fails.
pub fn describe(folder: &Path, description: &Description) -> Result<(), CheckpointError> {
    let (step, json) = (description.manifest.step, description.to_json());
    let file = json[..].into();
    publish_as(
        folder,
        &named_file_ref(step, LOGICAL_NAME, SUFFIX, &file),
        &file,
    )
    .map(drop)
}

/// Parses the step from a description's file name.
pub(super) fn parse_step(name: &str) -> Option<u64> {
    let (step, logical) = files::split_name(name, SUFFIX)?;
    (logical == LOGICAL_NAME).then_some(step)
}

/// Returns the intact descriptions in one job's folder or URL, ordered by history and step.
///
/// # Errors
/// Returns an error if the folder cannot be listed, or a description cannot be read.
pub fn descriptions(location: &str) -> Result<Vec<Description>, CheckpointError> {
    let store = muster_storage::open(location)?;
    let all = read_all(&*store, Path::new(location), &store.children()?.objects)?;
    let mut all: Vec<Description> = all
        .into_iter()
        .map(|(_, description)| description)
        .collect();
    all.sort_by_key(|description| (description.manifest.history, description.manifest.step));
    Ok(all)
}

/// Returns the intact descriptions among the `objects` of `folder`, each with its file name.
pub(super) fn read_all(
    store: &dyn Store,
    folder: &Path,
    objects: &[Object],
) -> Result<Vec<(String, Description)>, CheckpointError> {
    let mut descriptions = Vec::new();
    for Object { name, bytes, .. } in objects {
        if parse_step(name).is_none() || *bytes > MAX_BYTES {
            continue;
        }
        let json = match store.read(name).map_err(CheckpointError::from) {
            Err(error) if is_absent(folder, &error) => continue,
            json => json?,
        };
        // Ignore truncated or modified descriptions.
        let is_intact = name.contains(files::short_hash(&blake3::hash(&json).to_hex()));
        let description = Description::from_json(&json, folder).filter(|_| is_intact);
        descriptions.extend(description.map(|description| (name.clone(), description)));
    }
    Ok(descriptions)
}

/// Whether an error means that an entry of `folder` was just removed, or that a local one belongs
/// to another user. Any other error may hide a checkpoint.
fn is_absent(folder: &Path, error: &CheckpointError) -> bool {
    let CheckpointError::Io { source, .. } = error else {
        return false;
    };
    match source.kind() {
        ErrorKind::NotFound => true,
        ErrorKind::PermissionDenied | ErrorKind::NotADirectory => !files::is_bucket(folder),
        _ => false,
    }
}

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
        let objects = store.children()?.objects;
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
    let names = match files::open(folder)?
        .children()
        .map_err(CheckpointError::from)
    {
        // A missing bucket is an error, unlike a missing folder.
        Err(error) if !files::is_bucket(folder) && is_absent(folder, &error) => return Ok(None),
        children => children?.folders,
    };
    let (mut candidates, mut damaged) = (Vec::new(), None);
    for name in names.iter().filter(|name| name.starts_with(&prefix)) {
        let contents = match Contents::read(&folder.join(name)) {
            Err(error) if is_absent(folder, &error) => continue,
            contents => contents?,
        };
        // Another job's name may start with this one's. A cluster id has no hyphen.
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

fn newest_run(candidates: &[Description]) -> Option<FoundCheckpoints> {
    let newest = candidates
        .iter()
        .max_by_key(|description| (description.stamp_ms, description.manifest.step))?;
    let is_before = |description: &&Description| {
        let (candidate, last) = (&description.manifest, &newest.manifest);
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
    Some(FoundCheckpoints {
        settings: newest.settings.clone(),
        manifests,
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::{FileKind, publish, remove_retired};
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
            stamp_ms,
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
        let (old, new) = (before.join("digits-01"), before.join("digits-02"));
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
    fn files_of_a_superseded_history_are_removed_with_their_description() {
        let folder = tempfile::tempdir().expect("a temporary folder");
        let folder = folder.path();
        let replaced = write(folder, 1, 900, 1_000);
        let current = write(folder, 2, 25, 2_000);
        let names = |description: &Description| {
            let files = description.manifest.files.iter();
            files.map(|file| file.name.clone()).collect::<Vec<_>>()
        };
        let removed = remove_retired(folder, &names(&current)).expect("removed");
        assert_eq!(removed.len(), 3, "{removed:?}");
        assert!(names(&replaced).iter().all(|name| removed.contains(name)));
        let remaining = read_all(folder).into_iter();
        let remaining = remaining.map(|(_, description)| description.manifest.step);
        assert_eq!(remaining.collect::<Vec<_>>(), [Step(25)]);
    }
}
