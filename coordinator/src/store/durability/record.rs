//! Reads the file operations that `record.c` recorded for a directory, and simulates the state that
//! a power loss leaves on disk.
//!
//! The simulated disk guarantees only what POSIX does: a file's contents are durable once `fsync`
//! or `fdatasync` on the file returns, and a file name is durable once `fsync` on its directory
//! returns. Everything else may or may not survive, independently for each 512-byte sector.
//! `sync_file_range` guarantees nothing: it neither flushes the disk's cache nor persists a file's
//! length.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::super::ENTRIES_DIR;
use super::workload::Random;

const SECTOR_BYTES: usize = 512;

/// One recorded call that changes files, or one write to standard output.
#[derive(Debug)]
pub(super) enum Event {
    Create {
        inode: u64,
        name: PathBuf,
    },
    CreateFolder,
    Write {
        inode: u64,
        offset: usize,
        data: Vec<u8>,
    },
    Truncate {
        inode: u64,
        length: usize,
    },
    Fsync {
        inode: u64,
        name: PathBuf,
    },
    Fdatasync {
        inode: u64,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
    },
    Unlink {
        name: PathBuf,
    },
    /// Text on standard output.
    Output(String),
}

/// Compiles the recorder. Returns an error if there is no compiler, and panics on a compile error.
pub(super) fn compile(folder: &Path) -> Result<PathBuf, String> {
    let source = folder.join("record.c");
    let library = folder.join("record.so");
    fs::write(&source, include_str!("record.c")).unwrap();
    let mut compiler = Command::new("cc");
    compiler
        .args(["-shared", "-fPIC", "-O1", "-o"])
        .arg(&library)
        .arg(&source);
    match compiler.args(["-ldl", "-lpthread"]).output() {
        Ok(output) if output.status.success() => Ok(library),
        Ok(output) => panic!("{}", String::from_utf8_lossy(&output.stderr)),
        Err(error) => Err(format!("cc: {error}")),
    }
}

/// Configures a command to record its changes to a directory.
pub(super) fn preload(command: &mut Command, library: &Path, folder: &Path, to: &Path) {
    command
        .env("LD_PRELOAD", library)
        .env("MUSTER_RECORD_FOLDER", folder)
        .env("MUSTER_RECORD_TO", to);
}

/// Reads a recording.
pub(super) fn read(path: &Path) -> Vec<Event> {
    let bytes = fs::read(path).unwrap();
    let mut rest = bytes.as_slice();
    let mut events = Vec::new();
    while let Some((head, body)) = rest.split_first_chunk::<25>() {
        let read_u64 =
            |offset: usize| u64::from_le_bytes(head[offset..offset + 8].try_into().unwrap());
        let read_u32 = |offset: usize| {
            u32::from_le_bytes(head[offset..offset + 4].try_into().unwrap()) as usize
        };
        let inode = read_u64(1);
        let number = read_u64(9) as usize;
        let (name, body) = body.split_at(read_u32(17));
        let (data, body) = body.split_at(read_u32(21));
        let path = |bytes: &[u8]| PathBuf::from(str::from_utf8(bytes).unwrap());
        let name = path(name);
        events.push(match head[0] {
            b'c' => Event::Create { inode, name },
            b'm' => Event::CreateFolder,
            b'w' => Event::Write {
                inode,
                offset: number,
                data: data.to_vec(),
            },
            b't' => Event::Truncate {
                inode,
                length: number,
            },
            b'f' => Event::Fsync { inode, name },
            b'd' => Event::Fdatasync { inode },
            b'r' => Event::Rename {
                from: name,
                to: path(data),
            },
            b'u' => Event::Unlink { name },
            b'x' => Event::Output(String::from_utf8_lossy(data).into_owned()),
            other => panic!("unknown record kind {other}"),
        });
        rest = body;
    }
    events
}

/// The syncs that the simulated disk ignores, to verify that the tests detect a missing sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum IgnoredSyncs {
    Nothing,
    Fdatasync,
    DirectoryFsync,
}

/// The unsynced changes that survive a power loss.
#[derive(Clone, Copy, Debug)]
pub(super) enum Unsynced {
    /// None of them.
    AllLost,
    /// All changes before a random moment.
    Prefix,
    /// Some whole writes.
    SomeWrites,
    /// Some sectors of each write.
    SomeSectors,
}

/// A disk image: the contents of a directory's files, by path.
pub(super) type Image = BTreeMap<PathBuf, Vec<u8>>;

#[derive(Debug, Default)]
struct File {
    durable: Vec<u8>,
    current: Vec<u8>,
    pending: Vec<Pending>,
}

#[derive(Debug)]
enum Pending {
    Write { offset: usize, data: Vec<u8> },
    Truncate { length: usize },
}

#[derive(Debug)]
enum DirectoryOp {
    Link {
        name: PathBuf,
        file: usize,
    },
    Rename {
        from: PathBuf,
        to: PathBuf,
        file: usize,
    },
    Unlink {
        name: PathBuf,
    },
}

/// A simulated disk that tracks which of its contents are durable.
#[derive(Debug)]
pub(super) struct SimulatedDisk {
    ignored_syncs: IgnoredSyncs,
    files: Vec<File>,
    by_inode: BTreeMap<u64, usize>,
    names: BTreeMap<PathBuf, usize>,
    durable_names: BTreeMap<PathBuf, usize>,
    pending_names: Vec<DirectoryOp>,
}

impl SimulatedDisk {
    /// Creates a disk with the contents of a directory, all of them durable.
    pub(super) fn from_folder(folder: &Path, ignored_syncs: IgnoredSyncs) -> Self {
        let mut disk = Self {
            ignored_syncs,
            files: Vec::new(),
            by_inode: BTreeMap::new(),
            names: BTreeMap::new(),
            durable_names: BTreeMap::new(),
            pending_names: Vec::new(),
        };
        for (name, (inode, current)) in contents(folder) {
            let durable = current.clone();
            disk.by_inode.insert(inode, disk.files.len());
            disk.names.insert(name, disk.files.len());
            disk.files.push(File {
                durable,
                current,
                pending: Vec::new(),
            });
        }
        disk.durable_names = disk.names.clone();
        disk
    }

    pub(super) fn apply(&mut self, event: &Event) {
        match event {
            Event::Create { inode, name } => {
                let file = self.files.len();
                self.files.push(File::default());
                self.by_inode.insert(*inode, file);
                self.names.insert(name.clone(), file);
                let name = name.clone();
                self.pending_names.push(DirectoryOp::Link { name, file });
            }
            Event::Write {
                inode,
                offset,
                data,
            } => {
                let file = self.file(*inode);
                write_at(&mut file.current, *offset, data);
                let offset = *offset;
                let data = data.clone();
                file.pending.push(Pending::Write { offset, data });
            }
            Event::Truncate { inode, length } => {
                let file = self.file(*inode);
                let length = *length;
                file.current.resize(length, 0);
                file.pending.push(Pending::Truncate { length });
            }
            Event::Fdatasync { inode } => {
                if self.ignored_syncs != IgnoredSyncs::Fdatasync {
                    self.file(*inode).sync();
                }
            }
            Event::Fsync { inode, name } => {
                if !self.by_inode.contains_key(inode) {
                    if self.ignored_syncs != IgnoredSyncs::DirectoryFsync {
                        self.sync_names(name);
                    }
                } else {
                    self.file(*inode).sync();
                }
            }
            Event::Rename { from, to } => {
                let file = self.names.remove(from).unwrap();
                self.names.insert(to.clone(), file);
                let from = from.clone();
                let to = to.clone();
                self.pending_names
                    .push(DirectoryOp::Rename { from, to, file });
            }
            Event::Unlink { name } => {
                self.names.remove(name).unwrap();
                self.pending_names
                    .push(DirectoryOp::Unlink { name: name.clone() });
            }
            Event::CreateFolder | Event::Output(_) => {}
        }
    }

    fn file(&mut self, inode: u64) -> &mut File {
        &mut self.files[self.by_inode[&inode]]
    }

    fn sync_names(&mut self, folder: &Path) {
        let pending = std::mem::take(&mut self.pending_names);
        for op in pending {
            if op.name().parent() == Some(folder) {
                op.apply(&mut self.durable_names);
            } else {
                self.pending_names.push(op);
            }
        }
    }

    /// Returns all files as the process sees them.
    pub(super) fn current_image(&self) -> Image {
        let current = self.names.iter();
        current
            .map(|(name, file)| (name.clone(), self.files[*file].current.clone()))
            .collect()
    }

    /// Returns the files as they might be after a power loss at this moment.
    pub(super) fn after_power_loss(&self, unsynced: Unsynced, random: &mut Random) -> Image {
        let mut names = self.durable_names.clone();
        // File systems persist directory operations in order.
        let num_names = match unsynced {
            Unsynced::AllLost => 0,
            _ => random.below(self.pending_names.len() as u64 + 1) as usize,
        };
        for op in &self.pending_names[..num_names] {
            op.apply(&mut names);
        }
        names
            .into_iter()
            .map(|(name, file)| (name, self.files[file].after_power_loss(unsynced, random)))
            .collect()
    }
}

impl File {
    fn sync(&mut self) {
        self.durable = self.current.clone();
        self.pending.clear();
    }

    /// Returns the durable contents with a random subset of the unsynced changes applied.
    fn after_power_loss(&self, unsynced: Unsynced, random: &mut Random) -> Vec<u8> {
        let mut bytes = self.durable.clone();
        let num_surviving = match unsynced {
            Unsynced::AllLost => 0,
            Unsynced::Prefix => random.below(self.pending.len() as u64 + 1) as usize,
            Unsynced::SomeWrites | Unsynced::SomeSectors => self.pending.len(),
        };
        for pending in &self.pending[..num_surviving] {
            if matches!(unsynced, Unsynced::SomeWrites) && random.one_in(2) {
                continue;
            }
            match pending {
                Pending::Write { offset, data } if matches!(unsynced, Unsynced::SomeSectors) => {
                    let mut from = 0;
                    while from < data.len() {
                        let to = data
                            .len()
                            .min(from + SECTOR_BYTES - (offset + from) % SECTOR_BYTES);
                        if random.one_in(2) {
                            write_at(&mut bytes, offset + from, &data[from..to]);
                        }
                        from = to;
                    }
                }
                Pending::Write { offset, data } => write_at(&mut bytes, *offset, data),
                Pending::Truncate { length } => bytes.resize(*length, 0),
            }
        }
        // A file's new length may reach the disk before its data.
        if !matches!(unsynced, Unsynced::AllLost)
            && random.one_in(2)
            && bytes.len() < self.current.len()
        {
            bytes.resize(self.current.len(), 0);
        }
        bytes
    }
}

impl DirectoryOp {
    fn name(&self) -> &Path {
        match self {
            Self::Link { name, .. } | Self::Unlink { name } => name,
            Self::Rename { to, .. } => to,
        }
    }

    fn apply(&self, names: &mut BTreeMap<PathBuf, usize>) {
        match self {
            Self::Link { name, file } => drop(names.insert(name.clone(), *file)),
            Self::Rename { from, to, file } => {
                names.remove(from);
                names.insert(to.clone(), *file);
            }
            Self::Unlink { name } => drop(names.remove(name)),
        }
    }
}

fn write_at(bytes: &mut Vec<u8>, offset: usize, data: &[u8]) {
    let end = offset + data.len();
    if bytes.len() < end {
        bytes.resize(end, 0);
    }
    bytes[offset..end].copy_from_slice(data);
}

/// Returns the inode and contents of each file in a store's directory, including the engine's
/// files.
fn contents(folder: &Path) -> BTreeMap<PathBuf, (u64, Vec<u8>)> {
    use std::os::unix::fs::MetadataExt as _;
    let mut files = BTreeMap::new();
    for part in ["", ENTRIES_DIR] {
        for file in fs::read_dir(folder.join(part)).into_iter().flatten() {
            let path = file.unwrap().path();
            let metadata = fs::metadata(&path).unwrap();
            if metadata.is_file() {
                let name = path.strip_prefix(folder).unwrap().to_owned();
                files.insert(name, (metadata.ino(), fs::read(&path).unwrap()));
            }
        }
    }
    files
}

/// Reads a store's directory into an image.
pub(super) fn read_image(folder: &Path) -> Image {
    contents(folder)
        .into_iter()
        .map(|(name, (_, bytes))| (name, bytes))
        .collect()
}

/// Writes an image to a directory.
pub(super) fn write_image(image: &Image, folder: &Path) {
    fs::create_dir_all(folder.join(ENTRIES_DIR)).unwrap();
    for (name, bytes) in image {
        fs::write(folder.join(name), bytes).unwrap();
    }
}
