//! The state of a working directory that its archive lacks: times, modes, links and deletions.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Component, Path, PathBuf};

use muster_program::snapshot::hash_file;
use muster_storage::archive;
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_OMIT};
use serde::{Deserialize, Serialize};

use super::parts::Content;

const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// The entries of an archive. Those of earlier releases have an empty listing.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Listing {
    entries: Vec<Entry>,
    /// The versions that other directories or archives may have, and that the job has since deleted
    /// or replaced. A file that is merely absent from an archive may never have reached its machine.
    pub(super) obsolete: Versions,
    /// The entries that are unchanged copies of another rank's. Only such a copy is deleted because
    /// another rank has deleted its own.
    #[serde(default)]
    pub(super) borrowed: Versions,
}

pub(super) type Versions = BTreeSet<Version>;

/// The versions that a directory has stored or received, and that others may therefore have too.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SharedVersions {
    listed: Versions,
    obsolete: Versions,
    #[serde(default)]
    borrowed: Versions,
}

/// One state of a path, which stays the same when the path is restored elsewhere.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Version(Name, Stamp);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Stamp {
    Folder,
    ModifiedNs(i64),
    /// The file of the snapshot, with its hash.
    Submitted(String),
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    name: Name,
    kind: Kind,
    mode: u32,
    modified_ns: i64,
    /// The place of a file that is not in the archive itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    content: Option<Content>,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    File,
    Folder,
    Link(Name),
    OutwardLink(Name),
}

/// A relative path, which need not be UTF-8.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "EncodedName", into = "EncodedName")]
pub(super) struct Name(pub(super) PathBuf);

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum EncodedName {
    Text(String),
    Bytes(Vec<u8>),
}

impl Listing {
    /// Adds an entry below `root`. Returns false for a special file, or a link that leaves `root`, which
    /// only a restore creates.
    pub(super) fn add(
        &mut self,
        root: &Path,
        (name, metadata): &(PathBuf, Metadata),
        shared: &SharedVersions,
    ) -> bool {
        let kind = if metadata.is_file() {
            Kind::File
        } else if metadata.is_dir() {
            Kind::Folder
        } else if let Some(target) = inward_target(root, name) {
            Kind::Link(Name(target))
        } else if let Ok(target) = fs::read_link(root.join(name)) {
            Kind::OutwardLink(Name(target))
        } else {
            return false;
        };
        let is_inside = !matches!(kind, Kind::OutwardLink(_));
        let entry = Entry {
            name: Name(name.to_owned()),
            kind,
            mode: metadata.mode() & 0o777,
            modified_ns: shared.listed_time_ns(name, metadata),
            content: None,
        };
        self.borrowed
            .extend(shared.borrowed.get(&entry.version()).cloned());
        self.entries.push(entry);
        is_inside
    }

    /// Removes the files that the archive lacks. Its receiver would take them for deleted.
    pub(super) fn retain_files(&mut self, is_packed: impl Fn(&PathBuf) -> bool) {
        let is_kept = |entry: &Entry| entry.kind != Kind::File || is_packed(&entry.name.0);
        self.entries.retain(is_kept);
    }

    /// Records which files are in parts.
    pub(super) fn set_contents(&mut self, contents: &BTreeMap<PathBuf, Content>) {
        for entry in &mut self.entries {
            entry.content = contents.get(&entry.name.0).cloned();
        }
    }

    /// Iterates over the files that are in parts, each with its version.
    pub(super) fn contents(&self) -> impl Iterator<Item = (&Path, Version, &Content)> {
        let entries = self.entries.iter();
        entries.filter_map(|it| Some((&*it.name.0, it.version(), it.content.as_ref()?)))
    }

    /// Returns the versions that the rank has written itself, or has taken over with its number.
    pub(super) fn own_versions(&self) -> Versions {
        &Versions::from_iter(self.entries.iter().map(Entry::version)) - &self.borrowed
    }

    /// Whether the version of `name` that is at `path` is a copy of another rank's.
    #[must_use]
    pub fn is_borrowed(&self, name: &Path, path: &Path) -> bool {
        let metadata = path.symlink_metadata();
        metadata.is_ok_and(|it| self.borrowed.contains(&Version::of(name, &it)))
    }

    /// Iterates over the names of the files and links whose versions are not `obsolete`.
    pub(super) fn names(&self, obsolete: &Versions) -> impl Iterator<Item = &Path> {
        let files = self.entries.iter().filter(|it| it.kind != Kind::Folder);
        let files = files.filter(|it| !obsolete.contains(&it.version()));
        files.map(|it| &*it.name.0)
    }

    /// Removes the entries whose versions are not below `root`. Returns whether all of those files
    /// and links are `obsolete`.
    pub(super) fn retain_present(&mut self, root: &Path, obsolete: &Versions) -> bool {
        let mut is_whole = true;
        self.entries.retain(|entry| {
            let found = root.join(&entry.name.0).symlink_metadata();
            let is_present =
                found.is_ok_and(|it| Version::of(&entry.name.0, &it) == entry.version());
            is_whole &= is_present || obsolete.contains(&entry.version());
            is_present
        });
        is_whole
    }

    /// Whether the listing has nothing but folders.
    pub(super) fn is_empty(&self) -> bool {
        self.obsolete.is_empty() && self.entries.iter().all(|it| it.kind == Kind::Folder)
    }

    /// Whether the job has deleted or replaced the version of `name` that is at `path`.
    #[must_use]
    pub fn is_obsolete(&self, name: &Path, path: &Path) -> bool {
        let metadata = path.symlink_metadata();
        metadata.is_ok_and(|it| self.obsolete.contains(&Version::of(name, &it)))
    }

    /// Completes a folder that has only the unpacked archive and its parts. The listing is not trusted.
    ///
    /// # Errors
    /// Returns an error if an entry or a link's target leaves `root`, or the disk fails.
    pub fn apply(&self, root: &Path) -> io::Result<()> {
        for entry in &self.entries {
            let name = &entry.name.0;
            let path = root.join(name);
            let parent = name.parent().filter(|_| name.file_name().is_some());
            archive::create_dirs(root, parent.ok_or_else(|| leaves_folder(name))?)?;
            match &entry.kind {
                Kind::Folder => archive::create_dirs(root, name)?,
                Kind::File if path.symlink_metadata().is_ok_and(|it| it.is_file()) => {
                    fs::set_permissions(&path, Permissions::from_mode(entry.mode & 0o777))?;
                    set_modified(&path, entry.modified_ns)?;
                }
                // It has vanished while the archive was being written, or it is not needed.
                Kind::File | Kind::OutwardLink(_) => {}
                Kind::Link(target) if is_inward(name, &target.0) => {
                    symlink(&target.0, &path)?;
                    set_modified(&path, entry.modified_ns)?;
                }
                Kind::Link(_) => return Err(leaves_folder(name)),
            }
        }
        Ok(())
    }

    /// Adds the links that leave `root`, such as one to a data set, once nothing else is left to unpack.
    pub(super) fn add_outward_links(&self, root: &Path) -> io::Result<()> {
        for entry in &self.entries {
            if let Kind::OutwardLink(target) = &entry.kind {
                let name = &entry.name.0;
                archive::create_dirs(root, name.parent().ok_or_else(|| leaves_folder(name))?)?;
                symlink(&target.0, root.join(name))?;
                set_modified(&root.join(name), entry.modified_ns)?;
            }
        }
        Ok(())
    }

    /// Gives the files below `root` their modes. A change of mode makes no new version.
    pub(super) fn set_modes(&self, root: &Path) -> io::Result<()> {
        for entry in self.entries.iter().filter(|it| it.kind == Kind::File) {
            let path = root.join(&entry.name.0);
            let metadata = path.symlink_metadata()?;
            if metadata.is_file() && metadata.mode() & 0o777 != entry.mode {
                fs::set_permissions(path, Permissions::from_mode(entry.mode & 0o777))?;
            }
        }
        Ok(())
    }

    /// Gives the selected folders their modes and times, once their contents are in place. They also
    /// get the permissions `extra_mode`.
    ///
    /// # Errors
    /// Returns an error if the disk fails.
    pub fn finish_folders(
        &self,
        root: &Path,
        extra_mode: u32,
        is_selected: impl Fn(&Path) -> bool,
    ) -> io::Result<()> {
        let folders = self.entries.iter().filter(|it| it.kind == Kind::Folder);
        for entry in folders.filter(|it| is_selected(&it.name.0)) {
            let path = root.join(&entry.name.0);
            let permissions = Permissions::from_mode(entry.mode & 0o777 | extra_mode);
            let changed = fs::set_permissions(&path, permissions);
            match changed.and_then(|()| set_modified(&path, entry.modified_ns)) {
                // A copy of the project may have folders of another account.
                Err(error) if error.kind() == ErrorKind::PermissionDenied => {}
                result => result?,
            }
        }
        Ok(())
    }
}

impl Entry {
    fn version(&self) -> Version {
        Version::new(&self.name.0, self.kind == Kind::Folder, self.modified_ns)
    }
}

impl SharedVersions {
    pub(super) fn add(&mut self, listing: &Listing) {
        self.listed
            .extend(listing.entries.iter().map(Entry::version));
        self.obsolete.extend(listing.obsolete.iter().cloned());
        for entry in &listing.entries {
            self.obsolete.remove(&entry.version());
        }
        self.borrowed = &(&self.borrowed | &listing.borrowed) - &listing.own_versions();
    }

    pub(super) fn has_borrowed(&self) -> bool {
        !self.borrowed.is_empty()
    }

    /// Records that all versions are copies, because a rank that may have written them has moved on.
    pub(super) fn disown(&mut self) {
        self.borrowed.clone_from(&self.listed);
    }

    /// Returns the versions among a directory's `entries` that are not copies of another rank's.
    pub(super) fn own_versions(&self, entries: &[(PathBuf, Metadata)]) -> Versions {
        let versions = entries.iter().map(|(name, it)| Version::of(name, it));
        versions.filter(|it| !self.borrowed.contains(it)).collect()
    }

    /// Returns the versions that are not among a directory's `entries`.
    pub(super) fn missing_from(&self, entries: &[(PathBuf, Metadata)]) -> Versions {
        let mut missing = &self.listed | &self.obsolete;
        for (name, metadata) in entries {
            let time_ns = self.listed_time_ns(name, metadata);
            missing.remove(&Version::new(name, metadata.is_dir(), time_ns));
        }
        missing
    }

    /// A file may return with its old time, as from a backup name. It then gets the next nanosecond,
    /// because other directories still call its old version obsolete.
    fn listed_time_ns(&self, name: &Path, metadata: &Metadata) -> i64 {
        let mut times_ns = modified_ns(metadata)..i64::MAX;
        let is_new = |time_ns: &i64| !self.obsolete.contains(&Version::new(name, false, *time_ns));
        times_ns.find(is_new).unwrap_or(i64::MAX)
    }
}

impl Version {
    pub(super) fn of(name: &Path, metadata: &Metadata) -> Self {
        Self::new(name, metadata.is_dir(), modified_ns(metadata))
    }

    fn new(name: &Path, is_folder: bool, modified_ns: i64) -> Self {
        let stamp = if is_folder {
            Stamp::Folder
        } else {
            Stamp::ModifiedNs(modified_ns)
        };
        Self(Name(name.to_owned()), stamp)
    }

    pub(super) fn is_submitted(&self) -> bool {
        matches!(self.1, Stamp::Submitted(_))
    }

    pub(super) fn submitted(name: &str, hash: &str) -> Self {
        Self(Name(name.into()), Stamp::Submitted(hash.to_owned()))
    }
}

/// Deletes the entries below `root` that are exactly one of `versions`. A folder has to be empty.
pub(super) fn delete_versions(root: &Path, versions: &Versions) -> io::Result<()> {
    if versions.is_empty() {
        return Ok(());
    }
    let submitted = versions.iter().filter(|it| it.is_submitted());
    let submitted = BTreeSet::from_iter(submitted.map(|it| &it.0.0));
    let is_unreadable = |folder: &Path| fs::read_dir(folder).is_err();
    let is_skipped = |folder: &Path| archive::is_generated(folder) || is_unreadable(folder);
    for (name, metadata) in archive::list(root, is_skipped)?.iter().rev() {
        let path = root.join(name);
        let is_submitted = submitted.contains(name)
            && hash_file(&path).is_ok_and(|hash| {
                versions.contains(&Version(Name(name.clone()), Stamp::Submitted(hash)))
            });
        if !is_submitted && !versions.contains(&Version::of(name, metadata)) {
            continue;
        }
        if !metadata.is_dir() {
            fs::remove_file(&path)?;
        } else if fs::read_dir(&path)?.next().is_none() {
            fs::remove_dir(&path)?;
        }
    }
    Ok(())
}

/// Returns a hash of a file's contents, or of a link's target.
///
/// # Errors
/// Returns an error if `path` is neither, or cannot be read.
pub fn hash_entry(path: &Path) -> io::Result<String> {
    match fs::read_link(path) {
        Ok(target) => Ok(blake3::hash(target.as_os_str().as_encoded_bytes()).to_string()),
        Err(_) => hash_file(path),
    }
}

/// Returns the target of a link in a form that also works below another root.
fn inward_target(root: &Path, name: &Path) -> Option<PathBuf> {
    let mut target = fs::read_link(root.join(name)).ok()?;
    if target.is_absolute() {
        let real_root = root.canonicalize().ok()?;
        let inside = target.strip_prefix(root);
        let inside = inside.or_else(|_| target.strip_prefix(&real_root)).ok()?;
        let up = name.parent()?.iter().map(|_| Component::ParentDir);
        target = PathBuf::from_iter(up.chain(Path::new(".").join(inside).components()));
    }
    is_inward(name, &target).then_some(target)
}

/// Whether a link stays below its root. After another link, `..` could lead anywhere, so it may
/// only come first.
fn is_inward(name: &Path, target: &Path) -> bool {
    let is_normal = |part: &Component<'_>| matches!(part, Component::Normal(_));
    let parts = Vec::from_iter(target.components().filter(|it| *it != Component::CurDir));
    let num_up = parts.iter().take_while(|it| **it == Component::ParentDir);
    let num_up = num_up.count();
    num_up < name.components().filter(is_normal).count() && parts[num_up..].iter().all(is_normal)
}

pub(super) fn modified_ns(metadata: &Metadata) -> i64 {
    let whole_ns = metadata.mtime().saturating_mul(NANOS_PER_SECOND);
    whole_ns.saturating_add(metadata.mtime_nsec())
}

fn set_modified(path: &Path, modified_ns: i64) -> io::Result<()> {
    let times = Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
        last_modification: Timespec {
            tv_sec: modified_ns.div_euclid(NANOS_PER_SECOND),
            tv_nsec: modified_ns.rem_euclid(NANOS_PER_SECOND),
        },
    };
    Ok(rustix::fs::utimensat(
        CWD,
        path,
        &times,
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}

fn leaves_folder(name: &Path) -> io::Error {
    io::Error::new(
        ErrorKind::InvalidData,
        format!("{name:?} leaves its folder"),
    )
}

impl From<Name> for EncodedName {
    fn from(name: Name) -> Self {
        match name.0.into_os_string().into_string() {
            Ok(text) => Self::Text(text),
            Err(bytes) => Self::Bytes(bytes.into_vec()),
        }
    }
}

impl From<EncodedName> for Name {
    fn from(name: EncodedName) -> Self {
        Self(match name {
            EncodedName::Text(text) => text.into(),
            EncodedName::Bytes(bytes) => OsString::from_vec(bytes).into(),
        })
    }
}

#[cfg(test)]
mod tests;
