//! The checkpoint description: a small JSON manifest next to the data files. It is written last,
//! when the checkpoint is committed. Descriptions make it possible to find checkpoints that are not
//! in the coordinator's log, for example on a new machine.
//!
//! ```text
//! FOLDER/JOB-<id>/step-00000900-manifest-<hash>.json
//! FOLDER/JOB-<id>/step-00000900-params-<hash>.safetensors
//! ```
//! The description lists the hashes of the data files, and its own hash is part of its name. It
//! contains no folder path, so the folder can be moved.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;

use muster_cluster::Step;
use muster_cluster::ids::{Generation, History, JobId, JobName};
use muster_cluster::job::source::Source;
use muster_cluster::job::table::Entry;
use muster_cluster::job::{Affects, Table};
use muster_cluster::state::{FileRef, Manifest, Provenance};
use muster_storage::{Object, Store};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::CheckpointError;
use super::branch::without_abandoned;
use super::files::{self, named_file_ref, publish_as};

const VERSION: u32 = 2;
const LOGICAL_NAME: &str = "manifest";
pub(super) const SUFFIX: &str = ".json";

/// Larger files are ignored, since a description is only a few kilobytes.
const MAX_BYTES: u64 = 1 << 20;

/// The description of a committed checkpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Description {
    /// The job that wrote the checkpoint.
    pub job: JobName,
    /// The job's settings, as returned by [`Table::settings`], with its source.
    pub settings: Table,
    /// The checkpoint's files and hashes. The manifest's folder is not written to the file.
    pub manifest: Manifest,
    /// The id and the owner of the job, and the time.
    pub provenance: Provenance,
}

/// The on-disk format. Fields are written in this order.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct DescriptionJson {
    version: u32,
    job: String,
    /// This field and the next are missing from the descriptions of earlier builds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    job_id: Option<String>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    owner: String,
    step: u64,
    /// An id that increases at each rollback or resubmission.
    history: u64,
    /// The generation of the process group that wrote the checkpoint.
    generation: u64,
    stamp_ms: u64,
    /// The fingerprint of the settings that affect results. The data files also store it.
    identity: String,
    settings: SettingsJson,
    /// The project and the code of the job. Earlier builds did not record them.
    #[serde(default, skip_serializing_if = "Source::is_empty")]
    source: Source,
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
    pub(super) fn to_json(&self) -> DescriptionJson {
        let manifest = &self.manifest;
        let file = |file: &FileRef| FileJson {
            name: file.name.clone(),
            bytes: file.bytes,
            blake3: file.hash.clone(),
        };
        DescriptionJson {
            version: VERSION,
            job: self.job.to_string(),
            job_id: self.provenance.job_id.map(|id| id.to_string()),
            owner: self.provenance.owner.clone(),
            step: manifest.step.0,
            history: manifest.history.0,
            generation: manifest.generation.0,
            stamp_ms: self.provenance.stamp_ms,
            identity: manifest.identity.clone(),
            settings: SettingsJson::from_table(&self.settings),
            source: self.settings.source(),
            files: manifest.files.iter().map(file).collect(),
            arena_hash: manifest.arena_hash.clone(),
            optimizer_hash: manifest.optimizer_hash.clone(),
            trace: manifest.trace.clone(),
        }
    }

    /// Parses a description stored in `folder`. Returns `None` if it is invalid or has another
    /// version.
    pub(super) fn from_json(parsed: DescriptionJson, folder: &Path) -> Option<Self> {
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
            settings: parsed.settings.into_table().with_source(&parsed.source),
            manifest,
            provenance: Provenance {
                job_id: parsed.job_id.as_deref().and_then(JobId::parse),
                owner: parsed.owner,
                stamp_ms: parsed.stamp_ms,
            },
        })
    }

    /// Whether all files exist and have their recorded size. Hashes are verified later, on read.
    pub(super) fn is_complete(&self, objects: &[Object]) -> bool {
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
    let step = description.manifest.step;
    publish_json(folder, step, LOGICAL_NAME, &description.to_json())
}

/// Durably writes a JSON file whose hash is part of its name.
pub(super) fn publish_json(
    folder: &Path,
    step: Step,
    logical_name: &str,
    value: &impl Serialize,
) -> Result<(), CheckpointError> {
    let mut json =
        serde_json::to_vec_pretty(value).expect("numbers and strings always serialize to JSON");
    json.push(b'\n');
    let file = json[..].into();
    publish_as(
        folder,
        &named_file_ref(step, logical_name, SUFFIX, &file),
        &file,
    )
    .map(drop)
}

/// Parses the step from a description's file name.
pub(super) fn parse_step(name: &str) -> Option<u64> {
    let (step, logical) = files::split_name(name, SUFFIX)?;
    (logical == LOGICAL_NAME).then_some(step)
}

/// Returns the intact descriptions in one job's folder or URL, ordered by history and step. Omits
/// the checkpoints that a rewind has abandoned.
///
/// # Errors
/// Returns an error if the folder cannot be listed, or a description cannot be read.
pub fn descriptions(location: &str) -> Result<Vec<Description>, CheckpointError> {
    let store = muster_storage::open(location)?;
    let objects = without_abandoned(store.children()?.objects);
    let all = read_all(&*store, Path::new(location), &objects)?;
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
    let objects = objects.iter().filter(|it| parse_step(&it.name).is_some());
    read_json(store, folder, objects, |json| {
        Description::from_json(json, folder)
    })
}

/// Reads files of [`publish_json`], and returns the valid ones with their names.
pub(super) fn read_json<'a, Json: DeserializeOwned, T>(
    store: &dyn Store,
    folder: &Path,
    objects: impl Iterator<Item = &'a Object>,
    convert: impl Fn(Json) -> Option<T>,
) -> Result<Vec<(String, T)>, CheckpointError> {
    let mut values = Vec::new();
    for Object { name, bytes, .. } in objects {
        if *bytes > MAX_BYTES {
            continue;
        }
        let json = match store.read(name).map_err(CheckpointError::from) {
            Err(error) if is_absent(folder, &error) => continue,
            json => json?,
        };
        // Ignore truncated or modified files.
        let is_intact = name.contains(files::short_hash(&blake3::hash(&json).to_hex()));
        let parsed = serde_json::from_slice(&json).ok().filter(|_| is_intact);
        values.extend(parsed.and_then(&convert).map(|value| (name.clone(), value)));
    }
    Ok(values)
}

/// Whether an error means that an entry of `folder` was just removed, or that a local one belongs
/// to another user. Any other error may hide a checkpoint.
pub(super) fn is_absent(folder: &Path, error: &CheckpointError) -> bool {
    let CheckpointError::Io { source, .. } = error else {
        return false;
    };
    match source.kind() {
        ErrorKind::NotFound => true,
        ErrorKind::PermissionDenied | ErrorKind::NotADirectory => !files::is_bucket(folder),
        _ => false,
    }
}
