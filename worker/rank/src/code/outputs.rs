//! Packs the files that a job has created or changed in its working directory. This runs under the
//! job's account, because root must not open a path that a user chooses.
//!
//! The result is an archive, its [`Listing`] as JSON, a line break, and an [`OutputsSummary`] as JSON.
//! The summary comes last so that it can report an error in the middle of the archive. If files are in
//! [parts](super::parts), a marker precedes the archive, at which earlier releases fail.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, ErrorKind, Read as _, Seek as _, SeekFrom, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use muster_program::snapshot::{FileKind, Origin, hash_file, name_some};
use muster_storage::archive;
use serde::{Deserialize, Serialize};

use super::listing::{Listing, SharedVersions, Version, Versions};
use super::parts::Content;
use super::work_folder::{BYTECODE_DIR, WorkFolder};

/// The maximum size of a summary, which names only a few paths.
const MAX_SUMMARY_BYTES: u64 = 256 << 10;

/// The number of unreadable files above which the whole download fails, so that the summary fits.
const MAX_UNREAD_FILES: usize = 50;

/// The number of changed submitted files that a summary lists.
const MAX_ORIGINALS: usize = 200;

/// The number of entries of the submitter's folder that are read to identify it.
const MAX_ENTRIES: usize = 1000;

/// An allowance for the headers and padding of one file in an archive.
const ENTRY_BYTES: u64 = 1024;

/// The start of outputs that have parts.
const PARTS_MARKER: &[u8] = b"muster outputs 2\n";

/// The folder in which a restore unpacks its files. A rename needs both paths on one file system.
pub(super) const STAGING_DIR: &str = ".muster-restore";

/// The variable in which the worker passes the path of the submitter's folder.
const FOLDER_ENV_VAR: &str = "MUSTER_OUTPUTS_PROGRAM_FOLDER";

/// The result of packing a job's outputs on one machine.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct OutputsSummary {
    /// The job's working directory, or `None` if this machine has none.
    pub folder: Option<String>,
    /// Distinguishes that directory from earlier ones at its path. Older releases send none.
    #[serde(default)]
    pub directory_id: u64,
    /// The last world that has run there; 0 from older releases.
    #[serde(default)]
    pub generation: u64,
    /// The directories that this one continues: the id of each, with its last world.
    #[serde(default)]
    pub ancestors: BTreeMap<u64, u64>,
    /// The newest of those whose files were all restored here, without a conflict.
    #[serde(default)]
    pub absorbed: BTreeMap<u64, u64>,
    /// The submitted files that the job has changed, each with its submitted hash.
    #[serde(default)]
    pub originals: BTreeMap<String, String>,
    /// The path at which a working directory was looked for in vain.
    pub missing_folder: Option<String>,
    /// The submitter's folder on a machine without a working directory.
    #[serde(default)]
    pub program_folder: ProgramFolder,
    /// The [`archive::digest`] of the files that were read. Older releases send none.
    pub digest: Option<String>,
    /// The outward links and special files that were left out, if any.
    pub skipped: Option<String>,
    /// The environments and caches that were left out, if any.
    #[serde(default)]
    pub generated: Option<String>,
    /// The unchanged submitted files that are executable.
    #[serde(default)]
    pub executables: Vec<String>,
    /// The files and directories that could not be read, with the reasons. The archive may have a
    /// damaged entry for such a file.
    #[serde(default)]
    pub unread: BTreeMap<String, String>,
    /// The reason why the archive is incomplete, if it is.
    pub error: Option<String>,
    /// The length of the listing, which precedes the summary.
    #[serde(default)]
    pub listing_bytes: u64,
    #[serde(skip)]
    pub listing: Listing,
    /// The files that exceeded the size limit. Known only to the process that packed them.
    #[serde(skip)]
    pub over_limit: Vec<String>,
}

/// The finding at the path of the submitter's folder.
#[derive(Debug, Default, Serialize, Deserialize)]
pub enum ProgramFolder {
    /// The path was not examined.
    #[default]
    Unknown,
    /// The job's account cannot read a folder there.
    Missing,
    /// The folder has this identity.
    Found(Origin),
}

impl ProgramFolder {
    pub(super) fn examine() -> Self {
        let Some(folder) = std::env::var_os(FOLDER_ENV_VAR).filter(|path| !path.is_empty()) else {
            return Self::Unknown;
        };
        let origin = fs::read_dir(&folder).and_then(|entries| {
            let names = entries
                .flatten()
                .map(|entry| entry.file_name().into_string());
            let names: Vec<PathBuf> = names.flatten().take(MAX_ENTRIES).map(Into::into).collect();
            Origin::of(folder.as_ref(), names.iter().map(PathBuf::as_path))
        });
        origin.map_or(Self::Missing, Self::Found)
    }
}

/// The folder in which a job has written its outputs on this machine.
pub(super) struct OutputsFolder {
    pub(super) work: WorkFolder,
    pub(super) root: PathBuf,
    /// The time of the job's first start, if `root` is the machine's own copy of the project. The
    /// files that have changed since then count as outputs.
    changed_since: Option<(i64, i64)>,
}

impl OutputsFolder {
    pub(super) fn locate(
        job: &str,
        folder_id: &str,
        includes_project_copy: bool,
    ) -> io::Result<Self> {
        let work = WorkFolder::locate(job, folder_id)?;
        let files = work.files();
        let copy = work.project_copy()?;
        let (root, changed_since) = match copy.filter(|_| includes_project_copy && !files.exists())
        {
            Some((folder, since)) => (folder, Some(since)),
            None => (files, None),
        };
        Ok(Self {
            work,
            root,
            changed_since,
        })
    }
}

impl OutputsSummary {
    /// Whether a script has continued with the files of `other` in this directory.
    #[must_use]
    pub fn continues(&self, other: &Self) -> bool {
        // Workers may share a working directory, for example in a home on a network file system.
        if self.directory_id == other.directory_id {
            return self.generation > other.generation;
        }
        let generation = self.ancestors.get(&other.directory_id);
        generation.is_some_and(|generation| *generation >= other.generation)
    }

    /// Writes the listing and the summary, which follow the archive.
    pub(super) fn write(&mut self, mut out: impl Write) -> io::Result<()> {
        let listing = serde_json::to_vec(&self.listing)?;
        self.listing_bytes = listing.len() as u64;
        out.write_all(&listing)?;
        write!(out, "\n{}", serde_json::to_string(self)?)
    }

    /// Removes the summary and the listing from the result of [`write_outputs`], and seeks to the archive.
    ///
    /// # Errors
    /// Returns an error if the file does not end with a summary.
    pub fn split_from(file: &mut File) -> io::Result<Self> {
        let start = file.metadata()?.len().saturating_sub(MAX_SUMMARY_BYTES);
        file.seek(SeekFrom::Start(start))?;
        let mut end = Vec::new();
        file.read_to_end(&mut end)?;
        let split = end.iter().rposition(|byte| *byte == b'\n').and_then(|at| {
            let summary: Self = serde_json::from_slice(&end[at..]).ok()?;
            Some((at as u64, summary))
        });
        let incomplete = || io::Error::other("the reply is incomplete");
        let (at, mut summary) = split.ok_or_else(incomplete)?;
        let archive_bytes = (start + at).checked_sub(summary.listing_bytes);
        let archive_bytes = archive_bytes.ok_or_else(incomplete)?;
        if summary.listing_bytes > 0 {
            file.seek(SeekFrom::Start(archive_bytes))?;
            let listing = BufReader::new(&*file).take(summary.listing_bytes);
            summary.listing = serde_json::from_reader(listing)?;
        }
        file.set_len(archive_bytes)?;
        let has_parts = summary.listing.contents().next().is_some();
        let marker_bytes = if has_parts { PARTS_MARKER.len() } else { 0 };
        file.seek(SeekFrom::Start(marker_bytes as u64))?;
        Ok(summary)
    }
}

/// Writes the outputs of a job on this machine. `cluster` is the first four bytes of the cluster's
/// id, in hex.
///
/// # Errors
/// Returns an error if `out` fails. Any other error is part of the summary.
pub fn write_outputs(job: &str, cluster: &str, out: impl Write) -> io::Result<()> {
    let mut out = BufWriter::with_capacity(1 << 18, out);
    let packed = OutputsFolder::locate(job, cluster, false).and_then(|folder| {
        let mut outputs = Outputs::find(&folder, u64::MAX)?;
        if outputs.summary.folder.is_none() {
            return Ok(outputs.summary);
        }
        let names = Vec::from_iter(outputs.files.iter().map(|(name, _)| name.clone()));
        outputs.finish(&names, &mut out)
    });
    let mut summary = packed.unwrap_or_else(|error| OutputsSummary {
        error: Some(error.to_string()),
        ..OutputsSummary::default()
    });
    summary.write(&mut out)?;
    out.flush()
}

/// Combines a directory's inode number, which may be reused, with its creation time, which some file
/// systems lack.
pub(super) fn directory_id(work: &WorkFolder, root: &Path) -> io::Result<u64> {
    // The machines of one image have equal copies of a project, with equal inode numbers.
    let folder = if root.starts_with(work.path()) {
        root
    } else {
        work.path()
    };
    let metadata = folder.metadata()?;
    let created = metadata.created().unwrap_or(UNIX_EPOCH);
    let created = created.duration_since(UNIX_EPOCH).unwrap_or_default();
    Ok(metadata.ino() ^ u64::try_from(created.as_nanos()).unwrap_or_default())
}

/// The outputs in a working directory, while they are being packed.
pub(super) struct Outputs {
    root: PathBuf,
    pub(super) summary: OutputsSummary,
    /// The files that fit, sorted by name.
    pub(super) files: Vec<(PathBuf, fs::Metadata)>,
    pub(super) unread: Vec<(PathBuf, io::Error)>,
    /// The files that are in parts.
    pub(super) contents: BTreeMap<PathBuf, Content>,
}

impl Outputs {
    /// Lists the outputs. Leaves out the largest files until the rest fit into `max_bytes`.
    pub(super) fn find(folder: &OutputsFolder, max_bytes: u64) -> io::Result<Self> {
        let work = &folder.work;
        let root = &folder.root;
        let mut outputs = Self {
            root: root.clone(),
            summary: OutputsSummary::default(),
            files: Vec::new(),
            unread: Vec::new(),
            contents: BTreeMap::new(),
        };
        let summary = &mut outputs.summary;
        if !root.exists() {
            summary.missing_folder = Some(root.display().to_string());
            summary.program_folder = ProgramFolder::examine();
            return Ok(outputs);
        }
        summary.folder = Some(root.display().to_string());
        summary.directory_id = directory_id(work, root)?;
        summary.generation = work.last_world()?.map_or(0, |(_, generation)| generation.0);
        summary.ancestors = work.ancestors()?;
        summary.absorbed = work.absorbed()?;
        let submitted = work.submitted()?.files;
        let is_submitted = |name: &Path| {
            let hash = name.to_str().and_then(|name| submitted.get(name));
            hash.is_some_and(|hash| hash_file(&root.join(name)).is_ok_and(|found| found == *hash))
        };
        let is_new = |it: &fs::Metadata| {
            (folder.changed_since).is_none_or(|since| (it.ctime(), it.ctime_nsec()) >= since)
        };
        let mut generated = Vec::new();
        let entries = list_readable(root, &mut outputs.unread, &mut generated)?;
        // A machine's own copy of a project has such folders anyway.
        let has_generated = !generated.is_empty() && folder.changed_since.is_none();
        summary.generated = has_generated.then(|| name_some(&generated));
        let shared = work.shared_versions()?;
        let mut skipped = Vec::new();
        let files = &mut outputs.files;
        for entry @ (name, metadata) in entries.iter().filter(|(_, it)| is_new(it)) {
            if metadata.is_file() && is_submitted(name) {
                if metadata.mode() & 0o100 != 0 && summary.executables.len() < MAX_ORIGINALS {
                    summary.executables.push(name.display().to_string());
                }
                continue;
            }
            if !summary.listing.add(root, entry, &shared) {
                skipped.push(name.display().to_string());
            } else if metadata.is_file() {
                files.push(entry.clone());
            }
        }
        files.sort_by_key(|(_, it)| it.len());
        let mut total: u64 = 0;
        let fitting = files.iter().take_while(|(_, it)| {
            total = total.saturating_add(it.len()).saturating_add(ENTRY_BYTES);
            total <= max_bytes
        });
        let num_files = fitting.count();
        let excess = files.split_off(num_files).into_iter().rev();
        summary.over_limit = excess.map(|(it, _)| it.display().to_string()).collect();
        files.sort_by(|a, b| a.0.cmp(&b.0));
        let originals =
            (files.iter()).filter_map(|(name, _)| submitted.get_key_value(name.to_str()?));
        let originals = originals.map(|(name, hash)| (name.clone(), hash.clone()));
        summary.originals = originals.take(MAX_ORIGINALS).collect();
        summary.skipped = (!skipped.is_empty()).then(|| name_some(&skipped));
        summary.listing.obsolete = obsolete_versions(work, &shared, &submitted, &entries);
        Ok(outputs)
    }

    /// Writes the archive of the files that are not in parts, and returns the summary to follow it.
    pub(super) fn finish(
        &mut self,
        names: &[PathBuf],
        mut out: impl Write,
    ) -> io::Result<OutputsSummary> {
        if !self.contents.is_empty() {
            out.write_all(PARTS_MARKER)?;
        }
        let packed = archive::pack_readable(&self.root, names, out)?;
        self.unread.extend(packed.failures);
        if let Some((name, error)) = self.unread.get(MAX_UNREAD_FILES) {
            let count = self.unread.len();
            let name = name.display();
            let message = format!("cannot read {count} files, such as {name}: {error}");
            return Err(io::Error::other(message));
        }
        let mut summary = std::mem::take(&mut self.summary);
        summary.digest = Some(packed.digest);
        let listing = &mut summary.listing;
        listing.retain_files(|it| packed.hashes.contains_key(it) || self.contents.contains_key(it));
        listing.set_contents(&self.contents);
        // An archive that lacks a file must not retire its predecessor.
        if !self.unread.is_empty() || !summary.over_limit.is_empty() {
            listing.obsolete.clear();
        }
        let unread = self.unread.iter();
        let unread = unread.map(|(name, error)| (name.display().to_string(), error.to_string()));
        summary.unread = unread.collect();
        Ok(summary)
    }
}

/// Lists the entries of a working directory. Adds the folders that cannot be read to `unread`, and
/// those that are no outputs to `generated`.
pub(super) fn list_readable(
    root: &Path,
    unread: &mut Vec<(PathBuf, io::Error)>,
    generated: &mut Vec<String>,
) -> io::Result<Vec<(PathBuf, fs::Metadata)>> {
    let unread = RefCell::new(unread);
    let generated = RefCell::new(generated);
    archive::list(root, |folder| {
        let name = folder.strip_prefix(root).unwrap_or(folder);
        if name == Path::new(STAGING_DIR) || name.ends_with(BYTECODE_DIR) {
            return true;
        }
        if archive::is_generated(folder) {
            generated.borrow_mut().push(name.display().to_string());
            return true;
        }
        let Err(error) = fs::read_dir(folder) else {
            return false;
        };
        if error.kind() != ErrorKind::NotFound {
            unread.borrow_mut().push((name.to_owned(), error));
        }
        true
    })
}

/// Returns the versions that other directories may have, and that are not among this one's `entries`.
fn obsolete_versions(
    work: &WorkFolder,
    shared: &SharedVersions,
    submitted: &BTreeMap<String, String>,
    entries: &[(PathBuf, fs::Metadata)],
) -> Versions {
    let mut obsolete = shared.missing_from(entries);
    let present = BTreeSet::from_iter(entries.iter().map(|(name, _)| name.as_path()));
    for (name, hash) in submitted {
        let version = Version::submitted(name, hash);
        // Each start puts the submitted code back.
        if present.contains(Path::new(name)) || FileKind::of(name).is_code() {
            obsolete.remove(&version);
        } else if work.files().join(name).symlink_metadata().is_err() {
            obsolete.insert(version);
        }
    }
    obsolete
}
