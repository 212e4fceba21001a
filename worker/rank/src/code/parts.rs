//! Divides a job's outputs into *parts*: tar archives that later versions of the outputs share, so
//! that only changed files are sent. A large file has a part of its own.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::listing::{Name, modified_ns};

/// The size below which a remainder of files gets no part, and is sent each time.
const MIN_PART_BYTES: u64 = 1 << 20;

/// The numbers of new and of reused parts that the outputs may have. The cluster's log lists each.
const MAX_NEW_PARTS: u64 = 16;
const MAX_REUSED_PARTS: usize = 48;

/// A part is reused as long as its size is at most this many times that of the files that remain.
const MAX_WASTE_FACTOR: u64 = 3;

/// The place of a file's bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Content {
    /// The name of the part.
    pub(super) part: String,
    /// The file's name when it was packed.
    pub(super) member: Name,
    /// Its BLAKE3 hash, in hex.
    pub(super) hash: String,
}

/// The files of a working directory that are in parts, by inode.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct KnownContents(BTreeMap<u64, Known>);

#[derive(Debug, Serialize, Deserialize)]
struct Known {
    bytes: u64,
    modified_ns: i64,
    /// The time of the inode's last change, which a program cannot set.
    changed: (i64, i64),
    content: Content,
}

/// The files to pack, and those that stored parts have.
#[derive(Debug, Default)]
pub(super) struct Division {
    pub(super) reused: BTreeMap<PathBuf, Content>,
    /// The files of each new part.
    pub(super) parts: Vec<Group>,
    /// The files that go with the listing.
    pub(super) rest: Group,
}

/// The files of one archive.
#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) names: Vec<PathBuf>,
    pub(super) bytes: u64,
}

impl KnownContents {
    pub(super) fn insert(&mut self, metadata: &Metadata, content: Content) {
        let known = Known {
            bytes: metadata.len(),
            modified_ns: modified_ns(metadata),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
            content,
        };
        self.0.insert(metadata.ino(), known);
    }

    /// Returns the stored content of a file, unless it has changed. A file that may only have been
    /// renamed is read to find out.
    pub(super) fn find(&self, path: &Path, metadata: &Metadata) -> Option<&Content> {
        let known = self.0.get(&metadata.ino())?;
        let has_same_hash = || {
            let mut hasher = blake3::Hasher::new();
            let hash = File::open(path).and_then(|it| Ok(hasher.update_reader(it)?.finalize()));
            hash.is_ok_and(|it| *it.to_hex() == *known.content.hash)
        };
        let is_same = (known.bytes, known.modified_ns) == (metadata.len(), modified_ns(metadata))
            && (known.changed == (metadata.ctime(), metadata.ctime_nsec()) || has_same_hash());
        is_same.then_some(&known.content)
    }

    /// Divides `files`, which are below `root` and sorted by name. `stored` has the size of each part
    /// that may be reused.
    pub(super) fn divide(
        &self,
        root: &Path,
        files: &[(PathBuf, Metadata)],
        stored: &BTreeMap<&str, u64>,
        mut on_progress: impl FnMut(),
    ) -> Division {
        let mut reused = BTreeMap::new();
        let mut remaining_bytes = BTreeMap::<&str, u64>::new();
        let mut members = BTreeSet::new();
        for (name, metadata) in files {
            on_progress();
            let content = self.find(&root.join(name), metadata);
            let content = content.filter(|it| stored.contains_key(&*it.part));
            // A member is unpacked once, so a second file with its content is packed again.
            if let Some(content) = content.filter(|it| members.insert((&it.part, &it.member))) {
                *remaining_bytes.entry(&content.part).or_default() += packed_bytes(name, metadata);
                reused.insert(name.clone(), content.clone());
            }
        }
        let mut parts = Vec::from_iter(remaining_bytes);
        parts.retain(|(part, bytes)| bytes.saturating_mul(MAX_WASTE_FACTOR) >= stored[part]);
        parts.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        let parts = BTreeSet::from_iter(parts.iter().take(MAX_REUSED_PARTS).map(|it| it.0));
        reused.retain(|_, content| parts.contains(&*content.part));

        let new = || files.iter().filter(|(name, _)| !reused.contains_key(name));
        let total_bytes: u64 = new().map(|(name, it)| packed_bytes(name, it)).sum();
        let part_bytes = total_bytes.div_ceil(MAX_NEW_PARTS).max(MIN_PART_BYTES);
        let mut parts = Vec::new();
        let mut rest = Group::default();
        for file in new() {
            if file.1.len() >= part_bytes {
                let mut own = Group::default();
                own.add(file);
                parts.push(own);
                continue;
            }
            rest.add(file);
            if rest.bytes >= part_bytes {
                parts.push(std::mem::take(&mut rest));
            }
        }
        if rest.bytes >= MIN_PART_BYTES {
            parts.push(std::mem::take(&mut rest));
        }
        Division {
            reused,
            parts,
            rest,
        }
    }
}

impl Group {
    fn add(&mut self, (name, metadata): &(PathBuf, Metadata)) {
        self.bytes += packed_bytes(name, metadata);
        self.names.push(name.clone());
    }
}

/// Returns at least the size of a file in a tar archive. A long name takes an entry of its own.
fn packed_bytes(name: &Path, metadata: &Metadata) -> u64 {
    const BLOCK_BYTES: u64 = 512;
    let entry = |bytes: u64| BLOCK_BYTES + bytes.next_multiple_of(BLOCK_BYTES);
    let name_bytes = name.as_os_str().len() as u64;
    entry(metadata.len())
        + if name_bytes < 100 {
            0
        } else {
            entry(name_bytes + 1)
        }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use muster_storage::archive;

    use super::*;

    const LARGE: usize = 2 << 20;

    /// Stores a directory as the parts `PREFIX0` and so on, and returns the names in each.
    fn store(
        root: &Path,
        known: &mut KnownContents,
        stored: &mut BTreeMap<String, u64>,
        prefix: &str,
    ) -> Vec<String> {
        let files = archive::list(root, |_| false).unwrap();
        let sizes = BTreeMap::from_iter(stored.iter().map(|(name, bytes)| (&**name, *bytes)));
        let division = known.divide(root, &files, &sizes, || {});
        let mut described = Vec::new();
        for (number, group) in division.parts.iter().enumerate() {
            let part = format!("{prefix}{number}");
            stored.insert(part.clone(), group.bytes);
            for name in &group.names {
                let path = root.join(name);
                let content = Content {
                    part: part.clone(),
                    member: Name(name.clone()),
                    hash: blake3::hash(&fs::read(&path).unwrap()).to_string(),
                };
                known.insert(&path.metadata().unwrap(), content);
            }
            let names = group.names.iter().map(|it| it.to_str().unwrap());
            described.push(Vec::from_iter(names).join(" "));
        }
        described
    }

    #[test]
    fn only_changed_files_and_those_of_lost_parts_are_packed_again() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        let mut known = KnownContents::default();
        let mut stored = BTreeMap::new();
        for name in ["best", "forged", "last", "lost"] {
            fs::write(root.join(name), vec![1; LARGE]).unwrap();
        }
        fs::write(root.join("log"), "small").unwrap();
        let first = store(root, &mut known, &mut stored, "a");
        assert_eq!(first, ["best", "forged", "last", "lost"]);

        fs::rename(root.join("last"), root.join("previous")).unwrap();
        fs::write(root.join("last"), vec![2; LARGE]).unwrap();
        let forged = root.join("forged");
        let time = forged.metadata().unwrap().modified().unwrap();
        fs::write(&forged, vec![3; LARGE]).unwrap();
        File::open(&forged).unwrap().set_modified(time).unwrap();
        // The clock may not have advanced since the file was stored.
        let inode = forged.metadata().unwrap().ino();
        known.0.get_mut(&inode).unwrap().changed.0 -= 1;
        stored.remove("a3");
        fs::hard_link(root.join("best"), root.join("link")).unwrap();
        let second = store(root, &mut known, &mut stored, "b");
        assert_eq!(second, ["forged", "last", "link", "lost"]);
    }

    #[test]
    fn number_of_parts_is_bounded() {
        let folder = tempfile::tempdir().unwrap();
        for number in 0..100 {
            let file = File::create(folder.path().join(number.to_string())).unwrap();
            file.set_len(number << 20).unwrap();
        }
        let files = archive::list(folder.path(), |_| false).unwrap();
        let division =
            KnownContents::default().divide(folder.path(), &files, &BTreeMap::new(), || {});
        assert!(division.parts.len() as u64 <= MAX_NEW_PARTS);
        let groups = division.parts.iter().chain([&division.rest]);
        assert_eq!(groups.map(|it| it.names.len()).sum::<usize>(), 100);
    }
}
