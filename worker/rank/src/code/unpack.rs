//! Verifies stored outputs, and unpacks their parts.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read, Seek as _};
use std::path::Path;

use muster_proto::v1;
use muster_storage::{TemporaryFolder, archive};

use super::listing::{Listing, Version};
use super::parts::Content;

const BUFFER_BYTES: usize = 1 << 20;

/// The files to take from one part.
#[derive(Debug)]
pub struct Part<'a> {
    /// The part's archive.
    pub file: &'a v1::FileRef,
    /// The name of each file, and the one that it has in the part.
    members: Vec<(&'a Path, &'a Path)>,
}

impl Listing {
    /// Returns the parts that have the listed files. `stored` are those that the cluster has recorded.
    ///
    /// # Errors
    /// Returns an error if one is not among them.
    pub fn parts<'a>(&'a self, stored: &'a [v1::FileRef]) -> io::Result<Vec<Part<'a>>> {
        self.parts_with(stored, |_, _, _| true)
    }

    /// Like [`Self::parts`], for only some of the files.
    pub(super) fn parts_with<'a>(
        &'a self,
        stored: &'a [v1::FileRef],
        mut is_wanted: impl FnMut(&Path, &Version, &Content) -> bool,
    ) -> io::Result<Vec<Part<'a>>> {
        let mut members = BTreeMap::<&str, Vec<_>>::new();
        for (name, version, content) in self.contents() {
            if is_wanted(name, &version, content) {
                let files = members.entry(&content.part).or_default();
                files.push((name, &*content.member.0));
            }
        }
        let part = |(name, members)| {
            let file = stored.iter().find(|it| it.name == name).ok_or_else(|| {
                io::Error::other(format!(
                    "the cluster does not list {name:?}; upgrade the coordinators"
                ))
            })?;
            Ok(Part { file, members })
        };
        members.into_iter().map(part).collect()
    }
}

impl Part<'_> {
    /// Adds the files to `into`, which has no links yet. Neither the part nor the listing is trusted.
    ///
    /// # Errors
    /// Returns an error if `content` is not the recorded archive, or the disk fails.
    pub fn unpack(&self, content: impl Read, into: &Path) -> io::Result<()> {
        let unpacked = TemporaryFolder::new_in(into, ".muster-part-")?;
        read_verified(content, self.file, |it| {
            archive::unpack(it, unpacked.path())
        })?;
        for (name, member) in &self.members {
            for (root, name) in [(unpacked.path(), member), (into, name)] {
                let parent = name.parent().filter(|_| name.file_name().is_some());
                archive::create_dirs(root, parent.ok_or(ErrorKind::InvalidData)?)?;
            }
            fs::rename(unpacked.path().join(member), into.join(name))?;
        }
        Ok(())
    }
}

/// Checks a downloaded archive against the hash that the cluster has recorded.
///
/// # Errors
/// Returns an error if the archive differs or cannot be read.
pub fn verify_outputs(mut archive: &File, expected: &v1::FileRef) -> io::Result<()> {
    archive.rewind()?;
    read_verified(archive, expected, |_| Ok(()))
}

fn read_verified(
    content: impl Read,
    expected: &v1::FileRef,
    read: impl FnOnce(&mut dyn Read) -> io::Result<()>,
) -> io::Result<()> {
    let hashing = archive::Hashing(content, blake3::Hasher::new());
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, hashing);
    read(&mut reader)?;
    io::copy(&mut reader, &mut io::sink())?;
    if *reader.get_ref().1.finalize().to_hex() == *expected.hash {
        return Ok(());
    }
    let message = format!("{} does not match its recorded hash", expected.name);
    Err(io::Error::new(ErrorKind::InvalidData, message))
}
