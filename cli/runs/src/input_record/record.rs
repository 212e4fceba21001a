//! Reads a record, and merges the entries of all its processes and machines.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use muster_program::input_record::COPIES_DIR;
use muster_program::launch::hint::Stack;

use super::entry::{Entry, FileEntry, FolderEntry, Header, LibrariesEntry, Phase};
use super::key::Key;

pub(super) const HEADER_FILE: &str = "header.json";
/// The entries that are still valid from the job's previous record.
pub(super) const INHERITED_FILE: &str = "inherited.jsonl";
/// The entries for a shell around the program, which cannot record anything itself.
pub(super) const COMMAND_FILE: &str = "command.jsonl";
/// The start of the name of each machine's file, which continues with its host name.
const MACHINE_PREFIX: &str = "machine-";

/// The ways in which a job has written a file.
#[derive(Clone, Debug, Default)]
pub(super) struct Write {
    /// The loop if that has written it, and otherwise the latest phase.
    pub(super) phase: Phase,
    /// The phases that have written it from its start.
    pub(super) replaced_in: BTreeSet<Phase>,
}

/// The merged entries of a record.
#[derive(Debug)]
pub struct InputRecord {
    folder: PathBuf,
    pub(super) key: Key,
    pub(super) header: Header,
    pub(super) files: BTreeMap<String, FileEntry>,
    pub(super) folders: BTreeMap<String, FolderEntry>,
    pub(super) libraries: Vec<LibrariesEntry>,
    pub(super) variables: BTreeMap<String, Phase>,
    pub(super) written: BTreeMap<String, Write>,
    /// The `Site` and `SetUp` entries by name, and the `Period` entries.
    pub(super) sites: BTreeMap<String, (String, i64)>,
    pub(super) set_up_until: BTreeMap<String, i64>,
    pub(super) periods: BTreeSet<(i64, bool)>,
    pub(super) loops: BTreeSet<Stack>,
    /// The `Foreign` entry, without the files that the job has written since.
    pub(super) foreign: Option<BTreeSet<String>>,
    /// The inputs that were left out, as phrases for the user.
    pub(super) limits: BTreeSet<String>,
    /// The files that the job has left, if its program has exited without an exception.
    pub(super) outputs: Option<BTreeSet<String>>,
    pub(super) output_files: BTreeMap<String, FileEntry>,
    /// The time of the last entry of any machine.
    pub(super) modified: Option<SystemTime>,
    /// The last step of the loop, and the Unix time at which the first process left it there.
    pub(super) loop_end: Option<(u64, f64)>,
    has_trained: bool,
    has_left_loop: bool,
}

impl InputRecord {
    /// Reads a record. Returns `None` if it is missing, or was made with another key.
    pub(super) fn read(folder: &Path, key: Key) -> Option<Self> {
        let header = fs::read(folder.join(HEADER_FILE)).ok()?;
        let header: Header = serde_json::from_slice(&header).ok()?;
        if header.key_id != key.id() {
            return None;
        }
        let mut record = Self {
            folder: folder.to_owned(),
            key,
            header,
            files: BTreeMap::new(),
            folders: BTreeMap::new(),
            libraries: Vec::new(),
            variables: BTreeMap::new(),
            written: BTreeMap::new(),
            limits: BTreeSet::new(),
            sites: BTreeMap::new(),
            set_up_until: BTreeMap::new(),
            periods: BTreeSet::new(),
            loops: BTreeSet::new(),
            foreign: None,
            outputs: None,
            output_files: BTreeMap::new(),
            modified: None,
            loop_end: None,
            has_trained: false,
            has_left_loop: false,
        };
        record.read_file(INHERITED_FILE, None);
        record.has_left_loop = false;
        record.read_file(COMMAND_FILE, None);
        for entry in fs::read_dir(folder).ok()?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let machine = name.strip_prefix(MACHINE_PREFIX);
            if let Some(machine) = machine.and_then(|rest| rest.strip_suffix(".jsonl")) {
                let modified = entry.metadata().and_then(|it| it.modified()).ok();
                record.modified = record.modified.max(modified);
                // Each machine's last process knows all of that machine's outputs.
                let others = record.outputs.take();
                record.read_file(&name, Some(machine));
                if let Some(others) = others {
                    record.outputs.get_or_insert_default().extend(others);
                }
            }
        }
        Some(record)
    }

    /// Whether the program has recorded its inputs. It has not if it failed before its loop, or ran on
    /// machines that cannot reach the record.
    #[must_use]
    pub fn is_filled(&self) -> bool {
        self.has_trained || self.has_left_loop
    }

    /// Whether no machine of the job has reached the record.
    #[must_use]
    pub fn was_out_of_reach(&self) -> bool {
        self.modified.is_none()
    }

    /// Whether the program has run the code after its loop to the end.
    #[must_use]
    pub fn has_exited(&self) -> bool {
        self.outputs.is_some()
    }

    /// Returns the Unix time from which the program's output belongs to the code after its loop.
    #[must_use]
    pub fn loop_end_s(&self) -> Option<f64> {
        self.loop_end.map(|(_, time)| time)
    }

    /// Iterates over the project's files of which the record has a copy, with that copy.
    pub(crate) fn project_copies(&self) -> impl Iterator<Item = (&str, PathBuf)> {
        self.files.values().filter_map(|file| {
            let is_input = Path::new(&file.name).is_relative() && !self.is_written(&file.name);
            is_input.then_some((file.name.as_str(), self.copy_of(file)?))
        })
    }

    /// Returns the path of a file's copy, if the program has made one.
    pub(super) fn copy_of(&self, file: &FileEntry) -> Option<PathBuf> {
        let digest = file.digest.as_deref().filter(|_| file.has_copy)?;
        Some(self.folder.join(COPIES_DIR).join(digest))
    }

    /// Whether the job has written a file, or has moved a folder above it into place.
    pub(super) fn is_written(&self, name: &str) -> bool {
        let mut paths = Path::new(name).ancestors().filter_map(Path::to_str);
        paths.any(|path| self.written.contains_key(path))
    }

    fn read_file(&mut self, name: &str, machine: Option<&str>) {
        let text = fs::read(self.folder.join(name)).unwrap_or_default();
        // A kill may have cut the last line.
        let lines = text.split_inclusive(|byte| *byte == b'\n');
        for line in lines.filter(|line| line.ends_with(b"\n")) {
            match serde_json::from_slice(line) {
                Ok(entry) => self.add(entry, machine),
                Err(_) => {
                    let subject = "files whose entries are damaged, or whose names are not UTF-8";
                    self.limits.insert(subject.to_owned());
                }
            }
        }
    }

    /// Adds an entry. An input keeps the earliest phase in which it was read.
    fn add(&mut self, entry: Entry, machine: Option<&str>) {
        match entry {
            Entry::File(mut file) => {
                file.machine = machine.map(str::to_owned).or(file.machine);
                if let Some(known) = self.files.get(&file.name) {
                    file.phase = file.phase.min(known.phase);
                }
                self.files.insert(file.name.clone(), file);
            }
            Entry::Folder(mut folder) => {
                folder.machine = machine.map(str::to_owned).or(folder.machine);
                if let Some(known) = self.folders.get(&folder.name) {
                    folder.phase = folder.phase.min(known.phase);
                }
                self.folders.insert(folder.name.clone(), folder);
            }
            Entry::Variable { name, phase } => {
                let known = self.variables.entry(name).or_insert(phase);
                *known = phase.min(*known);
            }
            Entry::Libraries(libraries) => self.libraries.push(libraries),
            Entry::Written {
                name,
                phase,
                is_replaced,
            } => {
                if let Some(foreign) = self.foreign.as_mut().filter(|_| machine.is_some()) {
                    foreign.remove(&name);
                }
                let write = self.written.entry(name).or_default();
                write.replaced_in.extend(is_replaced.then_some(phase));
                if phase == Phase::Loop || write.phase == Phase::Start {
                    write.phase = phase;
                }
            }
            Entry::SetUp {
                name,
                until_ns,
                phase,
            } => {
                self.set_up_until
                    .extend((phase == Phase::Start).then_some((name, until_ns)));
            }
            Entry::Period {
                time_ns,
                is_training,
            } => _ = self.periods.insert((time_ns, is_training)),
            Entry::Site {
                name,
                site,
                time_ns,
            } => _ = self.sites.insert(name, (site, time_ns)),
            Entry::Loop { lines } => _ = self.loops.insert(lines),
            Entry::Foreign { names } => self.foreign = Some(names),
            Entry::Limit { subject } => _ = self.limits.insert(subject),
            Entry::Outputs { names, files } => {
                self.outputs = Some(names);
                for mut file in files {
                    file.machine = machine.map(str::to_owned);
                    let known = self.output_files.get(&file.name);
                    if known.is_none_or(|known| known.modified_ns <= file.modified_ns) {
                        self.output_files.insert(file.name.clone(), file);
                    }
                }
            }
            Entry::Trained => self.has_trained = true,
            Entry::LeftLoop { step, time } => {
                self.has_left_loop = true;
                let is_first_at_later_step = |(known_step, known_time): (u64, f64)| {
                    step > known_step || step == known_step && time < known_time
                };
                if self.loop_end.is_none_or(is_first_at_later_step) {
                    self.loop_end = Some((step, time));
                }
            }
            Entry::StaleOutputs { .. } | Entry::Unknown => {}
        }
    }
}

/// Returns the host name, as Python puts it into the name of this machine's file.
pub(super) fn this_machine() -> String {
    let uname = rustix::system::uname();
    uname.nodename().to_string_lossy().into_owned()
}
