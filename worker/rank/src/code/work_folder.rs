//! A job's working directory on a machine that lacks the submitter's folder. It holds the submitted
//! files and the job's outputs. Unlike a cache, it is deleted only with its job.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::env;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use muster_cluster::ids::{Generation, History, JobName};
use muster_program::node::Node;
use muster_program::snapshot::{FileKind, Index, hash_file};
use muster_storage::{archive, deletion, durable};
use muster_trainer::log_warning;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::listing::{Listing, SharedVersions};
use super::parts::KnownContents;

/// The file that lists the submitted files which have been copied and synced.
const SUBMITTED_FILE: &str = "submitted.json";

/// The file that is missing if an older release, which did not sync its copies, wrote that list.
const SYNCED_FILE: &str = "synced";

/// The file with the history and the generation of the last world that a rank was started for.
const WORLD_FILE: &str = "world";

/// The file with the path of the machine's copy of the project, if the job runs there. Its
/// modification time is the job's first start.
const PROJECT_COPY_FILE: &str = "project-copy.json";

/// The file with the directory's [`Ancestors`].
const ANCESTORS_FILE: &str = "ancestors.json";

/// The file with the directory's [`SharedVersions`].
const SHARED_FILE: &str = "shared.json";

/// The file with those of its [`Ancestors`] whose files were all restored, without a conflict.
const ABSORBED_FILE: &str = "absorbed.json";

const MAX_ABSORBED: usize = 64;

/// The file with the ranks that have used the directory. Several workers may share it.
const RANKS_FILE: &str = "ranks.json";

/// The file with the directory's [`KnownContents`].
const CONTENTS_FILE: &str = "contents.json";

/// The working directories whose files were copied into another one, directly or through others.
/// Maps the id of each to the last world that had run there.
pub(super) type Ancestors = BTreeMap<u64, u64>;

/// The directory in which Python caches bytecode.
pub(super) const BYTECODE_DIR: &str = "__pycache__";

/// The kind of the cache entries from which working directories are filled.
pub(super) const CACHE_KIND: &str = "code";

/// Returns the key of a snapshot's cache entry.
pub(super) fn cache_key(digest: &str, is_archive: bool) -> String {
    blake3::hash(format!("{digest} {is_archive}").as_bytes()).to_string()
}

/// The directory that contains a working directory and its bookkeeping.
pub(super) struct WorkFolder(pub(super) PathBuf);

impl WorkFolder {
    /// Returns this account's directory for a job, which may not exist yet. `folder_id` ends the
    /// names of the job's folders.
    pub(super) fn locate(job: &str, folder_id: &str) -> io::Result<Self> {
        let folder = Self::unchecked(job, folder_id)?;
        folder.check_owner()?;
        Ok(folder)
    }

    /// Like [`Self::locate`], but leaves [`Self::check_owner`] to the caller.
    pub(super) fn unchecked(job: &str, folder_id: &str) -> io::Result<Self> {
        let job = JobName::new(job).map_err(io::Error::other)?;
        let scope = match Node::from_env().map_err(io::Error::other)? {
            // Each `muster run` may start a new cluster, and must find the files of the last one.
            Some(node) => {
                let folder = node.folder.as_os_str().as_encoded_bytes();
                blake3::hash(folder).to_hex()[..8].to_owned()
            }
            None => folder_id.replace(|c: char| !c.is_ascii_hexdigit(), ""),
        };
        let variable = |name| env::var_os(name).filter(|path| !path.is_empty());
        let variable = |name| variable(name).map(PathBuf::from);
        let parent = variable("MUSTER_WORK")
            .or_else(|| variable("MUSTER_STATE"))
            .or_else(|| Some(variable("XDG_STATE_HOME")?.join("muster")))
            .or_else(|| Some(variable("HOME")?.join(".local/state/muster")))
            .ok_or_else(|| io::Error::other("HOME is not set"))?;
        // Several accounts may have the same `MUSTER_WORK`.
        let uid = rustix::process::geteuid().as_raw();
        let own = std::path::absolute(parent)?.join(format!("work-{uid}"));
        Ok(Self(own.join(format!("{job}-{scope}"))))
    }

    /// Refuses a parent that another user has prepared, since the job runs the code in it.
    pub(super) fn check_owner(&self) -> io::Result<()> {
        let own = self.0.parent().unwrap_or(&self.0);
        let owners = [0, rustix::process::geteuid().as_raw()];
        match own.symlink_metadata() {
            Ok(metadata) if !owners.contains(&metadata.uid()) => Err(io::Error::other(format!(
                "{} belongs to another user",
                own.display()
            ))),
            _ => Ok(()),
        }
    }

    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the program's working directory.
    pub(super) fn files(&self) -> PathBuf {
        self.0.join("files")
    }

    /// Returns the files that came from the last snapshot.
    pub(super) fn submitted(&self) -> io::Result<Index> {
        self.read(SUBMITTED_FILE)
    }

    pub(super) fn ancestors(&self) -> io::Result<Ancestors> {
        self.read(ANCESTORS_FILE)
    }

    pub(super) fn record_ancestors(&self, ancestors: &Ancestors) -> io::Result<()> {
        self.write(ANCESTORS_FILE, ancestors)
    }

    pub(super) fn absorbed(&self) -> io::Result<Ancestors> {
        self.read(ABSORBED_FILE)
    }

    /// Adds directories to the absorbed ones, of which only the newest are kept.
    pub(super) fn record_absorbed(&self, new: impl Iterator<Item = (u64, u64)>) -> io::Result<()> {
        let mut absorbed = Vec::from_iter(self.absorbed()?.into_iter().chain(new));
        absorbed.sort_by_key(|(_, generation)| *generation);
        let excess = absorbed.len().saturating_sub(MAX_ABSORBED);
        self.write(
            ABSORBED_FILE,
            &Ancestors::from_iter(absorbed.split_off(excess)),
        )
    }

    /// Returns the last world for which the directory was prepared, by rank number.
    pub(super) fn ranks(&self) -> io::Result<BTreeMap<u32, u64>> {
        self.read(RANKS_FILE)
    }

    pub(super) fn record_ranks(&self, numbers: [u32; 2], generation: u64) -> io::Result<()> {
        let mut ranks = self.ranks()?;
        ranks.extend(numbers.map(|it| (it, generation)));
        self.write(RANKS_FILE, &ranks)
    }

    pub(super) fn contents(&self) -> io::Result<KnownContents> {
        self.read(CONTENTS_FILE)
    }

    pub(super) fn record_contents(&self, contents: &KnownContents) -> io::Result<()> {
        self.write(CONTENTS_FILE, contents)
    }

    pub(super) fn shared_versions(&self) -> io::Result<SharedVersions> {
        self.read(SHARED_FILE)
    }

    /// Records the versions in an archive of this directory, or in one that has been restored here.
    /// The caller holds the lock.
    pub(super) fn record_shared(&self, listing: &Listing) -> io::Result<()> {
        let mut versions = self.shared_versions()?;
        versions.add(listing);
        self.record_versions(&versions)
    }

    pub(super) fn record_versions(&self, versions: &SharedVersions) -> io::Result<()> {
        self.write(SHARED_FILE, versions)
    }

    /// Records that the job runs in the machine's own copy of a project, unless it has done so before.
    pub(super) fn use_project_copy(&self, folder: &Path) -> io::Result<()> {
        let _lock = self.create_and_lock()?;
        if self
            .project_copy()?
            .is_some_and(|(known, _)| known == folder)
        {
            return Ok(());
        }
        self.write(PROJECT_COPY_FILE, &folder)
    }

    /// Returns that copy, and the time of the job's first start there in seconds and nanoseconds.
    pub(super) fn project_copy(&self) -> io::Result<Option<(PathBuf, (i64, i64))>> {
        let Some(folder) = self.read::<Option<PathBuf>>(PROJECT_COPY_FILE)? else {
            return Ok(None);
        };
        let record = self.0.join(PROJECT_COPY_FILE).metadata()?;
        Ok(Some((folder, (record.mtime(), record.mtime_nsec()))))
    }

    fn read<T: DeserializeOwned + Default>(&self, name: &str) -> io::Result<T> {
        match fs::read(self.0.join(name)) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes)?),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(T::default()),
            Err(error) => Err(error),
        }
    }

    fn write(&self, name: &str, value: &impl Serialize) -> io::Result<()> {
        durable::write(&self.0.join(name), &serde_json::to_vec(value)?)
    }

    /// Records the world for which the directory is used. A log that has lost this world then
    /// cannot have the directory deleted.
    pub(super) fn record_world(&self, history: History, generation: Generation) -> io::Result<()> {
        if self.last_world()? == Some((history, generation)) {
            return Ok(());
        }
        let text = format!("{} {}\n", history.0, generation.0);
        durable::write(&self.0.join(WORLD_FILE), text.as_bytes())
    }

    /// Returns the recorded world. The directories of earlier releases have none.
    pub(super) fn last_world(&self) -> io::Result<Option<(History, Generation)>> {
        let bytes = match fs::read(self.0.join(WORLD_FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let text = String::from_utf8_lossy(&bytes);
        let mut numbers = text.split_whitespace().map_while(|word| word.parse().ok());
        let history = numbers.next().map(History);
        Ok(history.zip(numbers.next().map(Generation)))
    }

    /// Installs the snapshot that is unpacked in `source`. Code always gets its submitted version.
    /// Another file is replaced only if it differs from the last snapshot's, since the job may have
    /// updated it. If both have changed, the job's version is kept under another name.
    ///
    /// `fresh_id` identifies a run of `muster run --fresh`, whose directory has no new folder id and
    /// is therefore moved aside.
    pub(super) fn fill(
        &self,
        source: &Path,
        index: &Index,
        fresh_id: Option<&str>,
    ) -> io::Result<()> {
        let fill = || {
            let _lock = self.create_and_lock()?;
            fresh_id.map_or(Ok(()), |id| self.set_aside(id))?;
            self.install(source, index)
        };
        fill().map_err(|error| with_path(&self.0, &error))
    }

    pub(super) fn create_and_lock(&self) -> io::Result<File> {
        let own = self.0.parent().unwrap_or(&self.0);
        durable::create_folder(own.parent().unwrap_or(own), 0o777)?;
        durable::create_folder(own, 0o700)?;
        self.check_owner()?;
        durable::create_folder(&self.0, 0o777)?;
        let lock = File::create(self.0.join("lock"))?;
        lock.lock()?;
        Ok(lock)
    }

    /// Moves the working directory away, once for each id. The new name is also the record that
    /// keeps another rank or a restart from doing so again.
    fn set_aside(&self, fresh_id: &str) -> io::Result<()> {
        let id = blake3::hash(fresh_id.as_bytes()).to_hex();
        let files = self.files();
        let earlier = self.0.join(format!("earlier-{}", &id[..12]));
        if earlier.try_exists()? {
            return Ok(());
        }
        if !files.try_exists()? {
            return durable::create_folder(&earlier, 0o777);
        }
        durable::rename(&files, &earlier)?;
        log_warning!(
            Accepted,
            "starting over in a new working directory; the earlier files are kept in {}",
            earlier.display()
        );
        Ok(())
    }

    fn install(&self, source: &Path, index: &Index) -> io::Result<()> {
        let files = self.files();
        if !files.try_exists()? {
            self.record(&Index::default())?;
            // The job has not deleted the files that were here, and needs them again.
            for name in [
                SHARED_FILE,
                WORLD_FILE,
                RANKS_FILE,
                ANCESTORS_FILE,
                ABSORBED_FILE,
                CONTENTS_FILE,
            ] {
                deletion::delete_all(&self.0.join(name))?;
            }
            durable::create_folder(&files, 0o777)?;
        }
        let previous = self.submitted()?;
        let is_synced = self.0.join(SYNCED_FILE).exists();
        let is_intact =
            |name: &str, hash: &str| hash_file(&files.join(name)).is_ok_and(|found| found == hash);
        let mut kept = previous.clone();
        if !is_synced {
            kept.files
                .retain(|name, _| !is_torn_copy(&files.join(name), &source.join(name)));
        }
        let is_new = kept != *index;
        if is_new {
            let dropped = previous
                .files
                .iter()
                .filter(|(name, hash)| !index.files.contains_key(*name) && is_intact(name, hash));
            remove_with_empty_parents(&files, dropped.map(|(name, _)| Path::new(name)))?;
            kept.files.retain(|name, hash| {
                index.files.get(name) == Some(hash) && files.join(name).exists()
            });
            // After a crash, any file that is not listed is copied again.
            self.record(&kept)?;
            for (name, metadata) in archive::list(source, |_| false)? {
                if metadata.is_dir() {
                    let created = fs::create_dir_all(files.join(&name));
                    created.map_err(|error| with_path(&name, &error))?;
                }
            }
        }
        let outdated = index.files.iter().filter(|(name, hash)| {
            !kept.files.contains_key(*name)
                || FileKind::of(name).is_code() && !is_intact(name, hash)
        });
        let outdated: Vec<&String> = outdated.map(|(name, _)| name).collect();
        for name in outdated.iter().filter(|name| !FileKind::of(name).is_code()) {
            let known = [index, &previous].map(|index| index.files.get(*name));
            keep_if_written(&files, name, &known)?;
        }
        self.copy(source, &outdated)?;
        if is_new || !is_synced {
            durable::sync_tree(&files)?;
            self.record(index)?;
            durable::write(&self.0.join(SYNCED_FILE), b"")?;
        }
        Ok(())
    }

    /// Copies files into the working directory. Each is synced before it gets its name, because a
    /// partial copy could not be told from a file that the job has written.
    fn copy(&self, source: &Path, names: &[&String]) -> io::Result<()> {
        if names.is_empty() {
            return Ok(());
        }
        let staging = self.0.join("staging");
        fs::create_dir_all(&staging)?;
        let staged = |number: usize| staging.join(number.to_string());
        for (number, name) in names.iter().enumerate() {
            let copied = fs::copy(source.join(name), staged(number));
            copied.map_err(|error| with_path(name.as_ref(), &error))?;
        }
        durable::sync_tree(&staging)?;
        for (number, name) in names.iter().enumerate() {
            let path = self.files().join(name);
            let parent = path.parent().unwrap_or(&path);
            // Python would take the old bytecode for a file of the same size and second.
            deletion::delete_or_warn(&parent.join(BYTECODE_DIR));
            let moved = fs::create_dir_all(parent).and_then(|()| fs::rename(staged(number), &path));
            moved.map_err(|error| with_path(name.as_ref(), &error))?;
        }
        deletion::delete_all(&staging)
    }

    fn record(&self, index: &Index) -> io::Result<()> {
        self.write(SUBMITTED_FILE, index)
    }
}

/// Renames a file that is about to be replaced, unless it is empty or has one of the `known` hashes.
fn keep_if_written(files: &Path, name: &str, known: &[Option<&String>]) -> io::Result<()> {
    let path = files.join(name);
    let has_contents = path.metadata().is_ok_and(|metadata| metadata.len() > 0);
    let found = hash_file(&path).ok();
    let Some(found) = found.filter(|found| has_contents && !known.contains(&Some(found))) else {
        return Ok(());
    };
    let backup = format!("{name}.replaced-{}", &found[..8]);
    fs::rename(&path, files.join(&backup)).map_err(|error| with_path(name.as_ref(), &error))?;
    log_warning!(
        Unknowable,
        "the new snapshot replaces {name}, which the job has written; the job's version is kept \
         as {backup}"
    );
    Ok(())
}

/// Whether `copy` is what a power loss can leave of an unsynced copy of `original`: nothing, a
/// prefix, or the same bytes with holes.
fn is_torn_copy(copy: &Path, original: &Path) -> bool {
    let Ok(original) = fs::read(original) else {
        return false;
    };
    match copy.symlink_metadata() {
        Ok(metadata) if metadata.is_file() && metadata.len() <= original.len() as u64 => {
            fs::read(copy).is_ok_and(|copy| {
                let mut pairs = copy.iter().zip(&original);
                copy != original && pairs.all(|(found, byte)| found == byte || *found == 0)
            })
        }
        Ok(_) => false,
        Err(error) => error.kind() == ErrorKind::NotFound,
    }
}

/// Deletes files, and the directories that have nothing else but bytecode. A file that the job has
/// mounted or linked in the place of one of them is not the submitted copy, and stays.
fn remove_with_empty_parents<'a>(
    root: &Path,
    names: impl Iterator<Item = &'a Path>,
) -> io::Result<()> {
    let files = BTreeSet::from_iter(names.map(|name| root.join(name)));
    let parents = files.iter().flat_map(|file| file.ancestors().skip(1));
    let parents = BTreeSet::from_iter(parents.filter(|it| it.starts_with(root) && *it != root));
    let is_bytecode = |path: &Path| {
        let mut caches = path.ancestors().filter(|it| it.ends_with(BYTECODE_DIR));
        caches.any(|cache| cache.parent().is_some_and(|it| parents.contains(it)))
    };
    let is_kept = |entry: deletion::Entry<'_>| {
        let is_parent = entry.is_folder && parents.contains(entry.path);
        !is_parent && !files.contains(entry.path) && !is_bytecode(entry.path)
    };
    let all = files
        .iter()
        .map(PathBuf::as_path)
        .chain(parents.iter().copied());
    for top in all.filter(|it| it.parent() == Some(root)) {
        match deletion::delete(top, is_kept) {
            Err(error) if error.kind() == ErrorKind::ResourceBusy => {
                log_warning!(Service, "{error}");
            }
            deleted => drop(deleted?),
        }
    }
    Ok(())
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}
