//! Receipts: the lists of checkpoint files that ranks have written without a coordinator (ADR 69).
//!
//! ```text
//! FOLDER/JOB-<id>/step-00000900-receipt-<hash>.json
//! ```
//! Nothing resumes from a receipt. A run's next start verifies the files, and then describes them.

use std::collections::BTreeMap;
use std::path::Path;

use muster_cluster::ids::{Generation, History, JobName, Step};
use muster_cluster::state::{FileRef, Manifest};
use muster_storage::{Object, Store};
use serde::{Deserialize, Serialize};

use super::branch::has_marks;
use super::description::{self, Description, DescriptionJson, SUFFIX};
use super::{CheckpointError, FileKind, files};

const VERSION: u32 = 1;
const LOGICAL_NAME: &str = "receipt";

/// One rank's durable files of an uncommitted checkpoint.
#[derive(Clone, Debug)]
pub struct Receipt {
    /// The checkpoint with only those files. Hashes of the state that the rank lacks are empty.
    pub checkpoint: Description,
    /// The number of files in the whole checkpoint.
    pub num_files: u32,
}

#[derive(Serialize, Deserialize)]
struct ReceiptJson {
    version: u32,
    num_files: u32,
    checkpoint: DescriptionJson,
}

impl Receipt {
    /// Durably writes the receipt next to its files. Idempotent.
    ///
    /// # Errors
    /// Returns an error if the store fails.
    pub fn write(&self, folder: &Path) -> Result<(), CheckpointError> {
        let json = ReceiptJson {
            version: VERSION,
            num_files: self.num_files,
            checkpoint: self.checkpoint.to_json(),
        };
        description::publish_json(folder, self.checkpoint.manifest.step, LOGICAL_NAME, &json)
    }
}

/// The receipts in one job's folder, and the checkpoints that supersede them.
#[derive(Debug)]
pub struct Receipts {
    receipts: Vec<Receipt>,
    described: Vec<Description>,
}

impl Receipts {
    /// Reads one job's folder. A folder that a rewind has marked has no receipts.
    ///
    /// # Errors
    /// Returns an error if the store fails.
    pub fn read(folder: &Path) -> Result<Self, CheckpointError> {
        let store = files::open(folder)?;
        let mut objects = store.children()?.objects;
        if has_marks(&objects) {
            objects.clear();
        }
        let receipts = read_all(&*store, folder, &objects)?;
        let described = description::read_all(&*store, folder, &objects)?;
        Ok(Self {
            receipts: receipts.into_iter().map(|(_, it)| it).collect(),
            described: described.into_iter().map(|(_, it)| it).collect(),
        })
    }

    /// Reads the folders under `root` that have receipts of a job with this name.
    ///
    /// # Errors
    /// Returns an error if a receipt may have been missed because the store failed.
    pub fn find(root: &Path, job: &JobName) -> Result<Vec<Self>, CheckpointError> {
        let mut found = Vec::new();
        for name in super::search::folder_names(root)? {
            if name.rsplit_once('-').map(|(name, _id)| name) != Some(job.as_str()) {
                continue;
            }
            match Self::read(&root.join(name)) {
                Err(error) if description::is_absent(root, &error) => {}
                receipts => found.push(receipts?),
            }
        }
        found.retain(|it| !it.receipts.is_empty());
        Ok(found)
    }

    /// Whether the folder lists all files of this state, or of a newer one.
    #[must_use]
    pub fn has_reached(&self, history: History, step: Step) -> bool {
        let assembled = self.assemble(|_| true, |_, _| true);
        let mut all = self.described.iter().chain(&assembled);
        all.any(|it| (it.manifest.history, it.manifest.step) >= (history, step))
    }

    /// Whether a later generation of this history has committed a checkpoint of a later step.
    #[must_use]
    pub fn is_superseded(&self, history: History, generation: Generation, step: Step) -> bool {
        let mut manifests = self.described.iter().map(|it| &it.manifest);
        manifests.any(|it| it.history == history && it.generation > generation && it.step > step)
    }

    /// Returns the newest checkpoint that the accepted receipts make up from intact files, if it is
    /// newer than the described ones.
    pub fn assemble(
        &self,
        accepts: impl Fn(&Description) -> bool,
        is_intact: impl Fn(&Path, &FileRef) -> bool,
    ) -> Option<Description> {
        let described = self.described.iter();
        let latest = described.max_by_key(|it| (it.manifest.history, it.manifest.step));
        let mut by_state = BTreeMap::<_, Vec<&Description>>::new();
        for receipt in &self.receipts {
            let Manifest { history, step, .. } = receipt.checkpoint.manifest;
            let is_newer =
                latest.is_none_or(|it| history >= it.manifest.history && step > it.manifest.step);
            if is_newer && accepts(&receipt.checkpoint) {
                let parts = by_state.entry((history, step, receipt.num_files));
                parts.or_default().push(&receipt.checkpoint);
            }
        }
        let mut states = by_state.iter().rev();
        let mut newest =
            states.find_map(|((.., num_files), parts)| combine(parts, *num_files, &is_intact))?;
        if let Some(latest) = latest {
            // A rank does not know its job's id, and may have started before that checkpoint's world.
            let provenance = &mut newest.provenance;
            provenance.job_id = latest.provenance.job_id;
            provenance.stamp_ms = provenance.stamp_ms.max(latest.provenance.stamp_ms);
        }
        Some(newest)
    }
}

/// Combines the parts of one step. Returns `None` if a file is missing, or if the ranks disagree.
fn combine(
    parts: &[&Description],
    num_files: u32,
    is_intact: &dyn Fn(&Path, &FileRef) -> bool,
) -> Option<Description> {
    let agreed = |hash: fn(&Manifest) -> &String| {
        let hashes = parts.iter().map(|part| hash(&part.manifest));
        let mut hashes = hashes.filter(|hash| !hash.is_empty());
        let first = hashes.next().cloned().unwrap_or_default();
        hashes.all(|hash| *hash == first).then_some(first)
    };
    let mut whole = Description::clone(parts.first()?);
    let manifest = &mut whole.manifest;
    manifest.arena_hash = agreed(|it| &it.arena_hash)?;
    manifest.optimizer_hash = agreed(|it| &it.optimizer_hash)?;
    manifest.trace = agreed(|it| &it.trace)?;

    let listed = || parts.iter().flat_map(|part| &part.manifest.files);
    let of_kind = |kind: FileKind| {
        listed().filter(move |it| FileKind::from_file_name(&it.name) == Some(kind))
    };
    let positions = (0..num_files).take(listed().count());
    let layouts = [
        FileKind::all(false),
        FileKind::all(true),
        FileKind::all_partitioned(),
        positions.map(FileKind::Position).collect(),
    ];
    let kinds = layouts.into_iter().find(|kinds| {
        kinds.len() == num_files.max(1) as usize
            && kinds.iter().all(|kind| of_kind(*kind).next().is_some())
    })?;
    let folder = Path::new(&manifest.folder);
    let intact = |kind| of_kind(kind).find(|it| is_intact(folder, it)).cloned();
    manifest.files = kinds.into_iter().map(intact).collect::<Option<_>>()?;
    manifest.files.sort_by(|a, b| a.name.cmp(&b.name));
    Some(whole)
}

/// Parses the step from a receipt's file name.
pub(super) fn parse_step(name: &str) -> Option<u64> {
    let (step, logical) = files::split_name(name, SUFFIX)?;
    (logical == LOGICAL_NAME).then_some(step)
}

/// Returns the intact receipts among the `objects` of `folder`, each with its file name.
pub(super) fn read_all(
    store: &dyn Store,
    folder: &Path,
    objects: &[Object],
) -> Result<Vec<(String, Receipt)>, CheckpointError> {
    let objects = objects.iter().filter(|it| parse_step(&it.name).is_some());
    description::read_json(store, folder, objects, |json: ReceiptJson| {
        (json.version == VERSION).then_some(Receipt {
            checkpoint: Description::from_json(json.checkpoint, folder)?,
            num_files: json.num_files,
        })
    })
}

#[cfg(test)]
mod tests;
