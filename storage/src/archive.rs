//! Deterministic tar archives of folders.
//!
//! An archive holds only regular files and directories. It has no links, owners or times, so equal
//! contents give equal bytes, and unpacking it cannot reach outside the destination.
//!
//! [`select`] chooses the files of a program's folder, and [`list`] those of an unpacked archive.

mod select;

use std::collections::BTreeMap;
use std::fs::{self, File, Metadata};
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Component, Path, PathBuf};

use rustix::io::Errno;
use tar::{EntryType, Header};

pub use self::select::{Selection, is_generated, select};

const SHRANK: &str = "the file shrank while it was read; try again";

/// Writes an archive of `files`, which are relative to `root` and may come in any order. A link is
/// stored as the file that it points to. A directory is stored without its contents.
///
/// # Errors
/// Returns an error that names the file if it leaves `root`, cannot be read, or shrinks meanwhile.
pub fn pack(root: &Path, files: &[PathBuf], out: impl Write) -> io::Result<()> {
    match pack_existing(root, files, out)?.first() {
        Some(name) => Err(with_path(&root.join(name), &Errno::NOENT.into())),
        None => Ok(()),
    }
}

/// Like [`pack`], for a folder in which other programs may delete files meanwhile. Returns the
/// names that no longer exist, which the archive omits.
///
/// # Errors
/// Returns the errors of [`pack`], and an error if `root` itself no longer exists.
pub fn pack_existing(root: &Path, files: &[PathBuf], out: impl Write) -> io::Result<Vec<PathBuf>> {
    let mut names: Vec<&PathBuf> = files.iter().collect();
    names.sort();
    names.dedup();
    let mut builder = tar::Builder::new(out);
    let mut missing = Vec::new();
    for name in names {
        match append(&mut builder, root, name) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::NotFound && root.exists() => {
                missing.push(name.clone());
            }
            Err(error) => return Err(with_path(&root.join(name), &error)),
        }
    }
    builder.into_inner()?.flush()?;
    Ok(missing)
}

/// The result of [`pack_readable`].
#[derive(Debug)]
pub struct Packed {
    /// The files that could not be read. The reader must discard any entry for one of them.
    pub failures: Vec<(PathBuf, io::Error)>,
    /// The [`digest`] of the other files, as they were read.
    pub digest: String,
    /// The hash of each of them.
    pub hashes: BTreeMap<PathBuf, blake3::Hash>,
}

/// Writes an archive of regular files that may change meanwhile, and omits those that have vanished.
///
/// # Errors
/// Returns an error if a name leaves `root`, or reading or writing fails in the middle of a file.
pub fn pack_readable(root: &Path, files: &[PathBuf], out: impl Write) -> io::Result<Packed> {
    let mut builder = tar::Builder::new(out);
    let mut failures = Vec::new();
    let mut hashes = BTreeMap::new();
    for name in files {
        check_name(name)?;
        match File::open(root.join(name)) {
            Ok(file) => {
                let appended = append_file(&mut builder, name, file);
                match appended.map_err(|error| with_path(&root.join(name), &error))? {
                    Some(hash) => _ = hashes.insert(name.clone(), hash),
                    None => failures.push((name.clone(), invalid(SHRANK))),
                }
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => failures.push((name.clone(), error)),
        }
    }
    builder.into_inner()?.flush()?;
    let digest = combine(&hashes);
    Ok(Packed {
        failures,
        digest,
        hashes,
    })
}

/// Returns a hash of the names and contents of `files`, which are relative to `root`.
///
/// # Errors
/// Returns an error that names a file which cannot be read.
pub fn digest(root: &Path, files: &[PathBuf]) -> io::Result<String> {
    let mut hashes = BTreeMap::new();
    for name in files {
        let path = root.join(name);
        let mut hasher = blake3::Hasher::new();
        let hash = File::open(&path).and_then(|file| Ok(hasher.update_reader(file)?.finalize()));
        hashes.insert(
            name.clone(),
            hash.map_err(|error| with_path(&path, &error))?,
        );
    }
    Ok(combine(&hashes))
}

fn combine(hashes: &BTreeMap<PathBuf, blake3::Hash>) -> String {
    let mut hasher = blake3::Hasher::new();
    for (name, hash) in hashes {
        hasher.update(name.as_os_str().as_encoded_bytes());
        hasher.update(&[0]).update(hash.as_bytes());
    }
    hasher.finalize().to_hex().to_string()
}

/// Unpacks an untrusted archive into a directory, which is created if necessary. No existing file
/// is replaced.
///
/// # Errors
/// Returns an error that names the entry if it is a link or a device, leaves `into`, is truncated,
/// or cannot be written. Earlier entries stay in place.
pub fn unpack(archive: impl Read, into: &Path) -> io::Result<()> {
    fs::create_dir_all(into).map_err(|error| with_path(into, &error))?;
    for entry in tar::Archive::new(archive).entries()? {
        let mut entry = entry?;
        let name = entry.path()?.into_owned();
        extract(&mut entry, into, &name).map_err(|error| with_path(&name, &error))?;
    }
    Ok(())
}

/// Creates the directory `root/name` and its parents below `root`, without following links.
///
/// # Errors
/// Returns an error if `name` leaves `root`, or a part of it exists and is not a directory.
pub fn create_dirs(root: &Path, name: &Path) -> io::Result<()> {
    check_name(name)?;
    let mut path = root.to_owned();
    for part in name.components() {
        path.push(part);
        match fs::create_dir(&path) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            Err(_) if !path.symlink_metadata()?.is_dir() => {
                let message = format!("{} is a link or a file", path.display());
                return Err(io::Error::new(ErrorKind::NotADirectory, message));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns everything below `root`, with relative names in sorted order. Does not follow links, and
/// omits the directories for whose path `skip` is true.
///
/// # Errors
/// Returns an error that names a directory that cannot be read.
pub fn list(root: &Path, skip: impl Fn(&Path) -> bool) -> io::Result<Vec<(PathBuf, Metadata)>> {
    let mut found = Vec::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(folder) = pending.pop() {
        let path = root.join(&folder);
        let entries = match fs::read_dir(&path) {
            // A running job may delete its files at any time.
            Err(error) if error.kind() == ErrorKind::NotFound && path != root => continue,
            entries => entries.map_err(|error| with_path(&path, &error))?,
        };
        for entry in entries {
            let entry = entry.map_err(|error| with_path(&path, &error))?;
            let metadata = match entry.metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                metadata => metadata.map_err(|error| with_path(&entry.path(), &error))?,
            };
            let name = folder.join(entry.file_name());
            if metadata.is_dir() {
                if skip(&entry.path()) {
                    continue;
                }
                pending.push(name.clone());
            }
            found.push((name, metadata));
        }
    }
    found.sort_by(|(first, _), (second, _)| first.cmp(second));
    Ok(found)
}

fn append(builder: &mut tar::Builder<impl Write>, root: &Path, name: &Path) -> io::Result<()> {
    check_name(name)?;
    let path = root.join(name);
    let metadata = path.metadata()?;
    if metadata.is_dir() {
        let mut header = header(EntryType::Directory, true, 0);
        return builder.append_data(&mut header, name, io::empty());
    }
    if !metadata.is_file() {
        return Err(invalid("not a regular file"));
    }
    match append_file(builder, name, File::open(path)?)? {
        Some(_) => Ok(()),
        None => Err(invalid(SHRANK)),
    }
}

/// A reader that hashes what passes through it.
#[derive(Debug)]
pub struct Hashing<R>(pub R, pub blake3::Hasher);

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.0.read(buffer)?;
        self.1.update(&buffer[..length]);
        Ok(length)
    }
}

/// Appends a file, and returns its hash. Returns `None` if it shrank meanwhile, so that its entry
/// is padded with zeros.
fn append_file(
    builder: &mut tar::Builder<impl Write>,
    name: &Path,
    file: File,
) -> io::Result<Option<blake3::Hash>> {
    let metadata = file.metadata()?;
    let is_executable = metadata.permissions().mode() & 0o100 != 0;
    let size = metadata.len();
    let mut header = header(EntryType::Regular, is_executable, size);
    let mut contents = Hashing(file.take(size), blake3::Hasher::new());
    let padded = buffered(&mut contents, size)
        .chain(io::repeat(0))
        .take(size);
    builder.append_data(&mut header, name, padded)?;
    Ok((contents.0.limit() == 0).then(|| contents.1.finalize()))
}

fn header(kind: EntryType, is_executable: bool, size: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_mode(if is_executable { 0o755 } else { 0o644 });
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header.set_entry_type(kind);
    header.set_size(size);
    header
}

fn extract(entry: &mut tar::Entry<'_, impl Read>, into: &Path, name: &Path) -> io::Result<()> {
    check_name(name)?;
    match entry.header().entry_type() {
        EntryType::Directory => return create_dirs(into, name),
        EntryType::Regular => {}
        _ => return Err(invalid("an archive must not contain links or devices")),
    }
    create_dirs(into, name.parent().unwrap_or(Path::new("")))?;
    let is_executable = entry.header().mode()? & 0o100 != 0;
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(if is_executable { 0o777 } else { 0o666 })
        .open(into.join(name))?;
    let size = entry.size();
    if io::copy(&mut buffered(entry, size), &mut file)? == size {
        Ok(())
    } else {
        Err(invalid("the archive ends inside this file"))
    }
}

/// Buffers a file of `size` bytes. `io::copy` alone would take a system call for every 8 KiB.
fn buffered<R: Read>(file: R, size: u64) -> BufReader<R> {
    BufReader::with_capacity(size.clamp(1, 1 << 20) as usize, file)
}

fn check_name(name: &Path) -> io::Result<()> {
    let is_inside = |part| matches!(part, Component::Normal(_) | Component::CurDir);
    if name.components().all(is_inside) {
        Ok(())
    } else {
        Err(invalid("the path leaves its folder"))
    }
}

fn invalid(message: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, message)
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    let path = path.to_string_lossy();
    io::Error::new(error.kind(), format!("{}: {error}", path.escape_debug()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn packed(root: &Path, names: &[&str]) -> io::Result<Vec<u8>> {
        let names: Vec<PathBuf> = names.iter().map(PathBuf::from).collect();
        let mut bytes = Vec::new();
        pack(root, &names, &mut bytes).map(|()| bytes)
    }

    /// Returns an archive of one empty entry, without the checks of `tar::Builder`.
    fn forged(name: &str, kind: EntryType) -> Vec<u8> {
        let mut header = Header::new_gnu();
        header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
        header.set_entry_type(kind);
        header.set_mode(0o644);
        header.set_size(0);
        header.set_link_name("../outside").unwrap();
        header.set_cksum();
        header.as_bytes().to_vec()
    }

    #[test]
    fn equal_contents_give_equal_archives() {
        let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let first = first.path();
        let second = second.path();
        let long = "n".repeat(200);
        fs::create_dir(first.join("empty")).unwrap();
        fs::write(first.join(&long), "text").unwrap();
        fs::set_permissions(first.join(&long), fs::Permissions::from_mode(0o700)).unwrap();
        symlink(&long, first.join("link")).unwrap();
        let archive = packed(first, &[&long, "link", "empty"]).unwrap();
        unpack(&archive[..], second).unwrap();
        assert_eq!(fs::read(second.join("link")).unwrap(), b"text");
        assert_eq!(packed(second, &["empty", "link", &long]).unwrap(), archive);
    }

    #[test]
    fn nothing_is_written_outside_the_destination() {
        let root = tempfile::tempdir().unwrap();
        let into = root.path().join("into");
        let outside = root.path().join("outside");
        fs::create_dir(&into).unwrap();
        fs::create_dir(&outside).unwrap();
        symlink(&outside, into.join("folder")).unwrap();
        symlink(outside.join("a"), into.join("file")).unwrap();
        let absolute = outside.join("a").display().to_string();
        for (name, kind, problem) in [
            ("../outside/a", EntryType::Regular, "leaves its folder"),
            (&absolute, EntryType::Regular, "leaves its folder"),
            ("a/../../outside/a", EntryType::Directory, "leaves its"),
            ("a", EntryType::Symlink, "links or devices"),
            ("a", EntryType::Link, "links or devices"),
            ("a", EntryType::Fifo, "links or devices"),
            ("folder/a", EntryType::Regular, "is a link or a file"),
            ("file", EntryType::Regular, "exists"),
        ] {
            let error = unpack(&forged(name, kind)[..], &into).unwrap_err();
            let error = error.to_string();
            assert!(error.contains(name) && error.contains(problem), "{error}");
        }
        assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
        assert!(packed(&into, &["../outside"]).is_err());
    }

    #[test]
    fn vanished_and_unreadable_files_do_not_fail_the_others() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        fs::write(root.join("a"), "text").unwrap();
        symlink("cycle", root.join("cycle")).unwrap();
        let names = ["gone", "cycle", "a"].map(PathBuf::from);
        let mut archive = Vec::new();
        let result = pack_readable(root, &names, &mut archive).unwrap();
        let failed: Vec<PathBuf> = result.failures.into_iter().map(|(name, _)| name).collect();
        assert_eq!(failed, [PathBuf::from("cycle")]);
        assert_eq!(archive, packed(root, &["a"]).unwrap());
        assert_eq!(digest(root, &names[2..]).unwrap(), result.digest);
        assert_ne!(digest(root, &[]).unwrap(), result.digest);
        fs::write(root.join("a"), "next").unwrap();
        assert_ne!(digest(root, &names[2..]).unwrap(), result.digest);
    }

    #[test]
    fn deleted_files_are_omitted_and_returned_unless_the_whole_folder_is_gone() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        fs::write(root.join("b"), "text").unwrap();
        let names = ["a", "b", "c", "c/d"].map(PathBuf::from);
        let mut archive = Vec::new();
        let missing = pack_existing(root, &names, &mut archive).unwrap();
        assert_eq!(missing, ["a", "c", "c/d"].map(PathBuf::from));
        assert_eq!(archive, packed(root, &["b"]).unwrap());

        let error = packed(root, &["a", "b"]).unwrap_err().to_string();
        assert!(error.contains("/a: No such file"), "{error}");
        assert!(pack_existing(&root.join("gone"), &names, io::sink()).is_err());
    }

    #[test]
    fn truncated_file_is_an_error() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("a"), [1; 2000]).unwrap();
        let archive = packed(root.path(), &["a"]).unwrap();
        let error = unpack(&archive[..1000], &root.path().join("into")).unwrap_err();
        assert_eq!(error.to_string(), "a: the archive ends inside this file");
    }
}
