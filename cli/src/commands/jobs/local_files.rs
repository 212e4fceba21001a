//! Measures and deletes the files of local runs, for `muster du` and `muster rm`.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use muster_cluster::retirement::KeepReason;
use muster_cluster::state::{JobFiles, folder_name};
use muster_job::checkpoint;
use muster_proto::v1;
use muster_runs::lock::{is_in_use, lock};
use muster_runs::stored_run::StoredRun;
use muster_storage::deletion;

use crate::failure::Failure;

/// The name of this machine in a list of kept files.
const MACHINE: &str = "this machine";

/// The folders of one local run.
pub(super) struct LocalFiles {
    run: StoredRun,
    record: JobFiles,
    /// The texts of the run's settings, which may name the checkpoints of another.
    settings: Vec<String>,
    pub(super) disk_use: v1::JobDiskUse,
}

impl LocalFiles {
    pub(super) fn measure(run: StoredRun) -> Result<Self, Failure> {
        let job = run.read()?;
        let entry = job.files.ok_or_else(|| {
            Failure::failed(format!(
                "{} has no record of its files",
                run.folder.display()
            ))
        })?;
        // The state directory may have been copied, so a default folder is looked for only in it.
        let mut record = entry.files;
        let default_parent = run.folder.join("checkpoints");
        let suffix = Path::new("train").join(&run.name).join("checkpoints");
        let relocate = |folder: &String| {
            if Path::new(folder)
                .parent()
                .is_some_and(|it| it.ends_with(&suffix))
            {
                default_parent
                    .join(folder_name(folder))
                    .display()
                    .to_string()
            } else {
                folder.clone()
            }
        };
        record.folders = record.folders.iter().map(relocate).collect();

        let inner_bytes = num_bytes(&default_parent);
        let code_bytes = num_bytes(&run.folder.join("code"));
        let disk_use = v1::JobDiskUse {
            job: run.name.clone(),
            owner: job.spec.owner.clone(),
            state: job.view.state,
            key: record.key(),
            submitted_ms: record.submitted_ms,
            checkpoint_bytes: match job.spec.checkpoint.folder {
                Some(_) => inner_bytes + entry.folder_bytes,
                None => inner_bytes,
            },
            input_bytes: code_bytes,
            image_bytes: muster_rank::image_bytes(&record),
            history_bytes: num_bytes(&run.folder).saturating_sub(inner_bytes + code_bytes),
            folders: entry.used_folders.iter().map(relocate).collect(),
            imported_folders: entry.imported_folders.into_iter().collect(),
            ..v1::JobDiskUse::default()
        };
        let settings = job
            .spec
            .table()
            .iter()
            .map(|(_, it)| it.text.clone())
            .collect();
        Ok(Self {
            run,
            record,
            settings,
            disk_use,
        })
    }

    /// Whether this run cannot resume without the checkpoints of `other`.
    pub(super) fn needs(&self, other: &Self) -> bool {
        let has_completed = self.disk_use.state == muster_proto::JobState::Completed;
        let settings = self.settings.iter().filter(|_| !has_completed);
        let mut texts = self.disk_use.imported_folders.iter().chain(settings);
        let names = other.record.folder_names();
        texts.any(|text| names.iter().any(|name| text.contains(name)))
    }

    /// Deletes the run. Returns the folders with files that it did not write, which are kept.
    pub(super) fn delete(mut self, includes_newer: bool) -> io::Result<Vec<v1::Leftover>> {
        if includes_newer {
            self.record.progress = None;
        }
        let mut kept = Vec::new();
        for folder in self.record.folders.iter().map(PathBuf::from) {
            if let Some(reason) = checkpoint::remove_folder(&folder, &self.record)? {
                kept.push((folder, reason));
            }
        }
        // The log stays for as long as it is the only record of kept checkpoints.
        if kept
            .iter()
            .all(|(_, reason)| *reason == KeepReason::NotWritten)
        {
            let known = BTreeSet::from_iter(kept.iter().map(|(folder, _)| folder.clone()));
            let checkpoints = self.run.folder.join("checkpoints");
            let is_kept = |entry: deletion::Entry<'_>| entry.path.parent() == Some(&checkpoints);
            let others = deletion::delete(&self.run.folder, is_kept)?.into_iter();
            kept.extend(
                others
                    .filter(|it| !known.contains(it))
                    .map(|it| (it, KeepReason::NotWritten)),
            );
        }
        muster_rank::release_images(&self.record);
        let leftovers = kept.into_iter().map(|(folder, reason)| v1::Leftover {
            job: self.run.name.clone(),
            key: self.record.key(),
            machine: MACHINE.to_owned(),
            folder: Some(v1::KeptFolder::new(&folder, reason)),
        });
        Ok(leftovers.collect())
    }
}

/// Keeps a run from being resumed while it is deleted.
pub(super) fn lock_for_removal(run: &StoredRun) -> Result<File, Failure> {
    if is_in_use(&run.folder) {
        return Err(Failure::bad_input(format!(
            "job {0} is still running; stop it with Ctrl-C or `muster cancel {0}` first",
            run.name
        )));
    }
    lock(&run.folder, "")
}

/// Returns the size of the files in a folder. Links are not followed.
fn num_bytes(folder: &Path) -> u64 {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => num_bytes(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    });
    sizes.sum()
}
