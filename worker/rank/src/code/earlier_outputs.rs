//! Gives a script the files that it wrote on other machines, so that it finds its own checkpoints.
//! The directory changes only once all of them have arrived.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use muster_program::snapshot::{FileKind, Index, hash_file};
use muster_proto::v1;
use muster_storage::{archive, deletion, durable};
use muster_trainer::log_warning;

use super::listing::{Version, Versions, delete_versions, hash_entry, modified_ns};
use super::outputs::{OutputsSummary, STAGING_DIR, directory_id, list_readable};
use super::parts::{Content, KnownContents};
use super::unpack::verify_outputs;
use super::work_folder::WorkFolder;

/// Opens one of the files of an entry.
pub(super) type Fetch<'a> =
    &'a dyn Fn(&v1::StoredOutputs, &v1::FileRef) -> io::Result<Box<dyn Read>>;

/// A folder on this machine's own disk in which a script is about to run.
pub(super) struct Restore<'a> {
    work: &'a WorkFolder,
    root: &'a Path,
    /// The submitted files.
    index: &'a Index,
    /// The identity of the directory, with the last world that it was prepared for.
    own: OutputsSummary,
    /// Whether no script has used it, so that it has only the files of a project.
    is_unused: bool,
    known: KnownContents,
    /// The versions that any rank has deleted or replaced, which the archive of another may still have.
    obsolete: Versions,
    /// The files that an archive with a higher precedence has.
    taken: BTreeSet<PathBuf>,
    /// Whether the directory already has the stored files of this worker's first rank.
    has_own_files: bool,
    /// The last world in which the directory has had that rank.
    rank_generation: u64,
    /// Whether it has had other ranks since.
    is_renumbered: bool,
    /// The versions that belong to that rank.
    own_versions: Versions,
}

/// An archive whose files are not in the directory yet.
struct Source<'a> {
    stored: &'a v1::StoredOutputs,
    summary: OutputsSummary,
    /// Whether it has the files of this worker's first rank.
    is_own: bool,
    /// The folder in which it is unpacked.
    staging: PathBuf,
}

impl<'a> Restore<'a> {
    /// Adds the stored files to `root`, unless it was prepared for its current ranks before. The caller
    /// holds the directory's lock, and then records the new world.
    pub(super) fn run(
        work: &'a WorkFolder,
        root: &'a Path,
        index: &'a Index,
        earlier: &v1::EarlierOutputs,
        fetch: Fetch<'_>,
    ) -> io::Result<()> {
        let last_world = work.last_world()?;
        let generation = last_world.map_or(0, |(_, generation)| generation.0);
        let ranks = work.ranks()?;
        // The directories of earlier releases have no record of their ranks.
        let unrecorded = if ranks.is_empty() { generation } else { 0 };
        let rank_generation = ranks.get(&earlier.first_rank).map_or(unrecorded, |it| *it);
        // A prepared directory only updates its copies of other ranks' files.
        let is_prepared = rank_generation >= earlier.generation;
        if is_prepared && (earlier.archives.is_empty() || !work.shared_versions()?.has_borrowed()) {
            return Ok(());
        }
        for problem in earlier.problems.iter().filter(|_| !is_prepared) {
            log_warning!(
                Unknowable,
                "the script may start over, because it lacks files of its last run: {problem}"
            );
        }
        let restore = Self {
            work,
            root,
            index,
            own: OutputsSummary {
                directory_id: directory_id(work, root)?,
                generation,
                ancestors: work.ancestors()?,
                ..OutputsSummary::default()
            },
            known: work.contents()?,
            obsolete: Versions::new(),
            taken: BTreeSet::new(),
            has_own_files: false,
            rank_generation,
            is_unused: last_world.is_none(),
            is_renumbered: rank_generation < generation,
            own_versions: Versions::new(),
        };
        let staging = root.join(STAGING_DIR);
        deletion::delete_all(&staging)?;
        let restored = restore.restore(earlier, earlier.is_split && !is_prepared, fetch);
        deletion::delete_or_warn(&staging);
        match restored {
            Err(error) if is_prepared => {
                log_warning!(
                    Unknowable,
                    "the script keeps its older copies of other ranks' files: {error}"
                );
                Ok(())
            }
            restored => restored,
        }
    }

    /// With `is_split`, the rank's stored files may as well be those of a rank on another worker.
    fn restore(
        mut self,
        earlier: &v1::EarlierOutputs,
        is_split: bool,
        fetch: Fetch<'_>,
    ) -> io::Result<()> {
        let mut sources = Vec::new();
        for (number, stored) in earlier.archives.iter().rev().enumerate() {
            sources.extend(self.open(stored, number, earlier.has_own && number == 0, fetch)?);
        }
        self.has_own_files = earlier.has_own && !sources.first().is_some_and(|it| it.is_own);
        let mut shared = self.work.shared_versions()?;
        if is_split || self.is_renumbered && !self.has_own_files {
            shared.disown();
            self.work.record_versions(&shared)?;
        }
        if sources.is_empty() {
            return Ok(());
        }
        let entries = list_readable(self.root, &mut Vec::new(), &mut Vec::new())?;
        let deleted_here = shared.missing_from(&entries);
        let has_stayed = !self.is_renumbered && self.own.generation >= earlier.previous_generation;
        let has_own = sources[0].is_own || self.has_own_files || has_stayed;
        if sources[0].is_own && !is_split {
            self.own_versions = sources[0].summary.listing.own_versions();
        } else if has_own && !is_split {
            self.own_versions = shared.own_versions(&entries);
        }
        for source in &sources {
            let is_kept = |it: &Version| {
                has_own && !source.is_own && (it.is_submitted() || self.own_versions.contains(it))
            };
            let obsolete = source.summary.listing.obsolete.iter();
            self.obsolete
                .extend(obsolete.filter(|it| !is_kept(it)).cloned());
        }
        for source in &sources {
            self.stage(source, &deleted_here, fetch)?;
        }
        let read_only = entries
            .iter()
            .filter(|(_, it)| it.is_dir() && it.mode() & 0o200 == 0);
        self.set_folder_modes(read_only.clone(), 0o200);
        delete_versions(self.root, &self.obsolete)?;
        for source in &mut sources {
            self.install(source, is_split)?;
        }
        self.set_folder_modes(read_only, 0);
        for source in sources.iter().rev() {
            let is_restored = |name: &Path| {
                let is_foreign =
                    |it: &Metadata| !self.own_versions.contains(&Version::of(name, it));
                let found = self.root.join(name).symlink_metadata();
                found.is_ok_and(|it| it.is_dir() && (source.is_own || is_foreign(&it)))
            };
            source
                .summary
                .listing
                .finish_folders(self.root, 0, is_restored)?;
        }
        self.work.record_contents(&self.known)?;
        self.work.record_ancestors(&self.own.ancestors)
    }

    /// Gives folders their listed modes, with the permissions `extra_mode`.
    fn set_folder_modes<'e>(
        &self,
        folders: impl Iterator<Item = &'e (PathBuf, Metadata)>,
        extra_mode: u32,
    ) {
        for (name, metadata) in folders {
            let path = self.root.join(name);
            if path.symlink_metadata().is_ok_and(|it| it.is_dir()) {
                // A copy of the project may have folders of another account.
                let _ =
                    fs::set_permissions(path, Permissions::from_mode(metadata.mode() | extra_mode));
            }
        }
    }

    /// Fetches an archive without its parts, unless the directory has had its files.
    fn open<'s>(
        &self,
        stored: &'s v1::StoredOutputs,
        number: usize,
        is_own: bool,
        fetch: Fetch<'_>,
    ) -> io::Result<Option<Source<'s>>> {
        let has_had = |directory_id, generation| {
            let received = if is_own {
                Some(self.rank_generation).filter(|it| *it > 0)
            } else {
                self.own.ancestors.get(&directory_id).copied()
            };
            // Another rank may have changed the files that this one has left here.
            let is_unchanged = generation == self.own.generation
                || generation < self.own.generation && !(is_own && self.is_renumbered);
            directory_id == self.own.directory_id && is_unchanged || received >= Some(generation)
        };
        let is_known = (stored.last_world).is_some_and(|it| has_had(stored.directory_id, it));
        let Some(head) = stored.file.as_ref().filter(|_| !is_known) else {
            return Ok(None);
        };
        let mut file: File = tempfile::tempfile_in(self.work.path())?;
        io::copy(&mut fetch(stored, head)?, &mut file)?;
        verify_outputs(&file, head)?;
        let summary = OutputsSummary::split_from(&mut file)?;
        if has_had(summary.directory_id, summary.generation) {
            return Ok(None);
        }
        let staging = self.root.join(STAGING_DIR).join(number.to_string());
        archive::unpack(BufReader::new(file), &staging)?;
        Ok(Some(Source {
            stored,
            summary,
            is_own,
            staging,
        }))
    }

    /// Completes an unpacked archive with the files that the directory needs from its parts.
    fn stage(
        &mut self,
        source: &Source<'_>,
        deleted_here: &Versions,
        fetch: Fetch<'_>,
    ) -> io::Result<()> {
        let listing = &source.summary.listing;
        // If such files are missing here, someone has freed up space, or another rank has deleted them.
        let is_later =
            source.summary.generation > self.own.generation || source.is_own && self.is_renumbered;
        let is_obsolete =
            |it: &Version| self.obsolete.contains(it) || !is_later && deleted_here.contains(it);
        let mut present = Vec::new();
        let is_wanted = |name: &Path, version: &Version, content: &Content| {
            let path = self.root.join(name);
            let found = path.symlink_metadata().ok();
            let found = found.filter(|it| Version::of(name, it) == *version);
            let found = found.filter(|it| {
                (self.known.find(&path, it)).is_some_and(|known| known.hash == content.hash)
            });
            let is_missing = found.is_none();
            present.extend(found.map(|it| (it, content.clone())));
            is_missing && !is_obsolete(version) && !self.taken.contains(name)
        };
        for part in listing.parts_with(&source.stored.parts, is_wanted)? {
            part.unpack(fetch(source.stored, part.file)?, &source.staging)?;
        }
        listing.apply(&source.staging)?;
        listing.add_outward_links(&source.staging)?;
        delete_versions(&source.staging, &self.obsolete)?;
        if !is_later {
            delete_versions(&source.staging, deleted_here)?;
        }
        let mut names = Vec::from_iter(listing.names(&self.obsolete).map(Path::to_owned));
        for (name, metadata) in archive::list(&source.staging, |_| false)? {
            if metadata.is_dir() {
                continue;
            }
            if self.taken.contains(&name) {
                fs::remove_file(source.staging.join(name))?;
            } else {
                names.push(name);
            }
        }
        self.taken.extend(names);
        for (metadata, content) in present {
            self.known.insert(&metadata, content);
        }
        durable::sync_tree(&source.staging)
    }

    /// Moves the staged files into place, and records that the directory has them.
    fn install(&mut self, source: &mut Source<'_>, is_split: bool) -> io::Result<()> {
        let mut names = BTreeSet::new();
        for (name, staged) in archive::list(&source.staging, |_| false)? {
            if self.make_way(source, &name, &staged)? {
                if staged.is_dir() {
                    archive::create_dirs(self.root, &name)?;
                } else {
                    fs::rename(source.staging.join(&name), self.root.join(&name))?;
                    names.insert(name);
                }
            }
        }
        let summary = &mut source.summary;
        for (name, _, content) in summary.listing.contents().filter(|it| names.contains(it.0)) {
            self.known
                .insert(&self.root.join(name).symlink_metadata()?, content.clone());
        }
        durable::sync_names(self.root, &Vec::from_iter(names))?;
        if summary.listing.retain_present(self.root, &self.obsolete) && summary.listing_bytes > 0 {
            let own = (summary.directory_id, summary.generation);
            let absorbed = std::mem::take(&mut summary.absorbed).into_iter();
            self.work.record_absorbed(absorbed.chain([own]))?;
        }
        if source.is_own {
            summary.listing.set_modes(self.root)?;
            self.finish_own(summary)?;
        }
        if !source.is_own || is_split {
            let listing = &mut summary.listing;
            listing.borrowed = &(&listing.borrowed | &listing.own_versions()) - &self.own_versions;
            listing.obsolete.retain(|it| self.obsolete.contains(it));
        }
        self.work.record_shared(&summary.listing)?;
        let ancestors = std::mem::take(&mut summary.ancestors).into_iter();
        for (id, generation) in ancestors.chain([(summary.directory_id, summary.generation)]) {
            let known = self.own.ancestors.entry(id).or_default();
            *known = generation.max(*known);
        }
        tracing::info!(
            "restored the files that the script wrote on {}",
            source.stored.worker
        );
        Ok(())
    }

    /// Restores the executable bits of submitted files, and names the folders that the rank does not get.
    fn finish_own(&self, summary: &OutputsSummary) -> io::Result<()> {
        let executables = summary.executables.iter();
        for name in executables.filter(|it| self.index.files.contains_key(*it)) {
            let path = self.root.join(name);
            let file = path.symlink_metadata().ok().filter(Metadata::is_file);
            if let Some(file) = file.filter(|it| it.mode() & 0o100 == 0) {
                fs::set_permissions(path, Permissions::from_mode(file.mode() | 0o111))?;
            }
        }
        if let Some(names) = &summary.generated {
            log_warning!(
                Unknowable,
                "environments and caches do not move with the script: {names}"
            );
        }
        Ok(())
    }

    /// Decides between a staged entry and the one at its path, and returns whether the staged one wins.
    /// A different local one is then moved aside.
    fn make_way(&self, source: &Source<'_>, name: &Path, staged: &Metadata) -> io::Result<bool> {
        let summary = &source.summary;
        let text = name.to_string_lossy();
        let path = self.root.join(name);
        let is_folder = |it: &Path| {
            self.root
                .join(it)
                .symlink_metadata()
                .is_ok_and(|it| it.is_dir())
        };
        if !name.ancestors().skip(1).all(is_folder) || summary.unread.contains_key(&*text) {
            return Ok(false);
        }
        let submitted = self.index.files.get(&*text).filter(|_| !staged.is_dir());
        // The submitted version takes precedence if it is code, or if the user has changed it.
        if submitted.is_some_and(|hash| {
            FileKind::of(&text).is_code() || summary.originals.get(&*text) != Some(hash)
        }) {
            keep_copy(&source.staging.join(name), &path, &text)?;
            return Ok(false);
        }
        let Ok(local) = path.symlink_metadata() else {
            return Ok(true);
        };
        if local.is_dir() && staged.is_dir()
            || submitted.is_some_and(|hash| hash_file(&path).is_ok_and(|it| it == *hash))
        {
            return Ok(true);
        }
        // The archive has an absolute link in its relative form.
        if local.is_symlink() && staged.is_symlink() && modified_ns(&local) == modified_ns(staged) {
            return Ok(false);
        }
        let is_newer = modified_ns(staged) >= modified_ns(&local);
        let is_later = summary.generation > self.own.generation && !self.has_own_files;
        let is_preferred =
            source.is_own && self.is_renumbered || is_newer && (source.is_own || is_later);
        let is_borrowed = (summary.listing.borrowed).contains(&Version::of(name, staged));
        // Earlier releases recorded the world 0 for a rank that began as a standby, however long it ran.
        let wins = self.is_unused || is_preferred && !is_borrowed && self.own.generation > 0;
        // Their archives name no obsolete versions.
        let is_outdated =
            self.is_unused || summary.listing_bytes == 0 && summary.continues(&self.own);
        let is_kept = || -> io::Result<bool> {
            Ok(!is_outdated && hash_entry(&path)? != hash_entry(&source.staging.join(name))?)
        };
        if wins && (local.is_dir() || staged.is_dir() || is_kept()?) {
            keep_copy(&path, &path, &text)?;
        }
        Ok(wins)
    }
}

/// Moves the version of `path` that is at `source` to a name beside `path`.
fn keep_copy(source: &Path, path: &Path, name: &str) -> io::Result<()> {
    let metadata = source.symlink_metadata()?;
    let hash = if metadata.is_dir() {
        blake3::hash(&modified_ns(&metadata).to_le_bytes()).to_string()
    } else {
        hash_entry(source)?
    };
    let suffix = format!(".replaced-{}", &hash[..8]);
    let mut backup = path.as_os_str().to_owned();
    backup.push(&suffix);
    fs::rename(source, backup)?;
    log_warning!(
        Unknowable,
        "{name} has two versions; the one that the script does not get is kept as {name}{suffix}"
    );
    Ok(())
}

#[cfg(test)]
mod tests;
