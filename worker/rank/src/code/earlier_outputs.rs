//! Gives a script the files that it wrote on other machines, so that it finds its own checkpoints.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::Path;

use muster_cluster::copies;
use muster_program::snapshot::{FileKind, Index};
use muster_proto::v1;
use muster_storage::{archive, deletion, durable};
use muster_trainer::log_warning;

use super::listing::{Versions, delete_versions, hash_entry};
use super::outputs::{OutputsSummary, directory_id};
use super::stored_outputs::verify_outputs;
use super::work_folder::WorkFolder;
use crate::shared::Shared;

/// A folder in which a script is about to run.
pub(super) struct Destination<'a> {
    pub(super) work: &'a WorkFolder,
    pub(super) root: &'a Path,
    /// The submitted files.
    pub(super) index: &'a Index,
}

impl Destination<'_> {
    /// Adds the stored files, unless the script has run here since they were written. The caller
    /// holds the directory's lock, and then records the new world.
    pub(super) fn restore(&self, shared: &Shared, earlier: &v1::EarlierOutputs) -> io::Result<()> {
        let generation = self
            .work
            .last_world()?
            .map_or(0, |(_, generation)| generation.0);
        if generation >= earlier.previous_generation {
            return Ok(());
        }
        for problem in &earlier.problems {
            log_warning!(
                Unknowable,
                "the script may start over, because it lacks files of its last run: {problem}"
            );
        }
        if generation >= earlier.generation {
            return Ok(());
        }
        let mut obsolete = Versions::new();
        for stored in &earlier.archives {
            let worker = &stored.worker;
            let Some(file) = stored
                .file
                .as_ref()
                .filter(|it| !copies::is_lost(&it.holders))
            else {
                log_warning!(
                    Unknowable,
                    "the script may start over, because the files that it wrote on {worker} are lost"
                );
                continue;
            };
            let mut archive = tempfile::tempfile_in(self.work.path())?;
            if file.holders.is_empty() {
                muster_storage::open(&stored.folder)?.get(&file.name, &mut archive)?;
            } else {
                shared.files.fetch_input(&file.name, &mut archive)?;
            }
            verify_outputs(&archive, file)?;
            self.install(archive, generation, &mut obsolete)?;
            tracing::info!("restored the files that the script wrote on {worker}");
        }
        Ok(())
    }

    /// Moves the files of an archive into place. `generation` is the last world that has run here.
    /// `obsolete` collects the versions that any rank has deleted or replaced, which the archive of
    /// another rank may still have.
    fn install(&self, mut file: File, generation: u64, obsolete: &mut Versions) -> io::Result<()> {
        let summary = OutputsSummary::split_from(&mut file)?;
        // A rename needs both paths on one file system.
        let staging = self.root.join(".muster-restore");
        deletion::delete_all(&staging)?;
        archive::unpack(BufReader::new(file), &staging)?;
        summary.listing.apply(&staging)?;
        durable::sync_tree(&staging)?;
        obsolete.extend(summary.listing.obsolete.iter().cloned());
        delete_versions(&staging, obsolete)?;
        delete_versions(self.root, obsolete)?;
        let own = OutputsSummary {
            directory_id: directory_id(self.work, self.root)?,
            generation,
            ..OutputsSummary::default()
        };
        // The script has started over elsewhere if it never got this directory's files.
        let keeps_own_files = generation > 0 && !summary.continues(&own);
        let mut names = Vec::new();
        let mut folders = BTreeSet::new();
        for (name, metadata) in archive::list(&staging, |_| false)? {
            let text = name.to_string_lossy();
            if summary.unread.contains_key(&*text) {
                continue;
            }
            if metadata.is_dir() {
                archive::create_dirs(self.root, &name)?;
                folders.insert(name);
                continue;
            }
            let staged = staging.join(&name);
            let path = self.root.join(&name);
            if self.is_replaced_by_submission(&text, &summary) {
                keep_copy(&staged, &path, &text)?;
                continue;
            }
            let is_own_file =
                keeps_own_files && path.symlink_metadata().is_ok_and(|it| it.is_file());
            if is_own_file && hash_entry(&path)? != hash_entry(&staged)? {
                keep_copy(&path, &path, &text)?;
            }
            fs::rename(&staged, &path)?;
            names.push(name);
        }
        deletion::delete_all(&staging)?;
        let is_restored = |name: &Path| folders.contains(name);
        summary.listing.finish_folders(self.root, is_restored)?;
        durable::sync_names(self.root, &names)?;
        self.work.record_shared(&summary.listing)?;
        let mut ancestors = self.work.ancestors()?;
        let source = (summary.directory_id, summary.generation);
        for (id, generation) in summary.ancestors.into_iter().chain([source]) {
            let known = ancestors.entry(id).or_default();
            *known = generation.max(*known);
        }
        self.work.record_ancestors(&ancestors)
    }

    /// Whether the submitted version of a file takes precedence: it is code, or the user has changed it.
    fn is_replaced_by_submission(&self, name: &str, summary: &OutputsSummary) -> bool {
        let submitted = self.index.files.get(name);
        submitted.is_some_and(|hash| {
            FileKind::of(name).is_code() || summary.originals.get(name) != Some(hash)
        })
    }
}

/// Moves the version of `path` that is at `source` to a name beside `path`.
fn keep_copy(source: &Path, path: &Path, name: &str) -> io::Result<()> {
    let suffix = format!(".replaced-{}", &hash_entry(source)?[..8]);
    let mut backup = path.as_os_str().to_owned();
    backup.push(&suffix);
    fs::rename(source, backup)?;
    log_warning!(
        Unknowable,
        "{name} has two versions; the one that the script does not get is kept as {name}{suffix}"
    );
    Ok(())
}
