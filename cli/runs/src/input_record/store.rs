//! The folder with the records of one job, and the copies of files that they share.
//!
//! ```text
//! STATE/inputs/key
//! STATE/train/JOB/inputs/   the store of a local run
//! STATE/inputs/ID/          the store of a submitted job
//!     copies/DIGEST
//!     TIME-ID/              a record, with links to the key and the copies
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use muster_cluster::job::source::{INPUT_RECORD, Source};
use muster_cluster::job::{JobSpec, Table};
use muster_program::input_record::{COPIES_DIR, KEY_FILE, creation_time, folder_name};
use muster_program::jobs::ProgramSpec;
use muster_program::launch::hint::WrapperInputs;
use muster_storage::deletion;

use super::entry::{Entry, FileEntry, Header, Phase};
use super::key::Key;
use super::record::{COMMAND_FILE, HEADER_FILE, INHERITED_FILE, InputRecord};
use super::{libraries, variables};
use crate::state::state_folder;

const INPUTS_DIR: &str = "inputs";

/// The entries that a new record takes over from an earlier one.
#[derive(Clone, Debug, Default)]
pub struct Inheritance {
    pub(super) entries: Vec<Entry>,
}

impl Inheritance {
    /// Adds the entries of `other`.
    pub fn extend(&mut self, other: Self) {
        self.entries.extend(other.entries);
    }

    /// Makes the job keep a copy of each file from before this point that it replaces or deletes.
    pub fn mark_as_foreign(&mut self) {
        let written = self.entries.iter().filter_map(|entry| match entry {
            Entry::Written { name, .. } => Some(name.clone()),
            _ => None,
        });
        let names = written.collect();
        self.entries.push(Entry::Foreign { names });
    }
}

/// The records of one job.
#[derive(Clone, Debug)]
pub struct RecordStore {
    folder: PathBuf,
    key_file: PathBuf,
    is_local: bool,
}

impl RecordStore {
    /// Returns the store in the directory of a local run.
    #[must_use]
    pub fn of_local_run(job_folder: &Path) -> Self {
        let state = job_folder.ancestors().nth(2).unwrap_or(job_folder);
        Self {
            folder: job_folder.join(INPUTS_DIR),
            key_file: state.join(INPUTS_DIR).join(KEY_FILE),
            is_local: true,
        }
    }

    /// Returns the store that a submitted job's source names, if it is in the user's own state
    /// directory. Anyone who can submit a job can write any path there.
    #[must_use]
    pub fn of_submitted_job(source: &Source) -> Option<Self> {
        let id = Path::new(source.get(INPUT_RECORD)?).parent()?.file_name()?;
        let id = id.to_str().filter(|id| hex::decode(id).is_ok())?;
        Self::with_id(id).filter(|store| store.folder.is_dir())
    }

    /// Returns a store for a job that is about to be submitted, unless the user has no state directory.
    #[must_use]
    pub fn for_new_job() -> Option<Self> {
        Self::with_id(&hex::encode(muster_security::random::<8>().ok()?))
    }

    fn with_id(id: &str) -> Option<Self> {
        let parent = std::path::absolute(state_folder(None).ok()?)
            .ok()?
            .join(INPUTS_DIR);
        Some(Self {
            folder: parent.join(id),
            key_file: parent.join(KEY_FILE),
            is_local: false,
        })
    }

    /// Reads the record of the submission with this table, if the store has it.
    #[must_use]
    pub fn read(&self, table: &Table) -> Option<InputRecord> {
        // The state directory may have moved.
        let name = Path::new(table.source_value(INPUT_RECORD)?).file_name()?;
        InputRecord::read(&self.folder.join(name), Key::read(&self.key_file).ok()?)
    }

    /// Creates the record for a submission of a program. Returns the value of [`INPUT_RECORD`].
    ///
    /// # Errors
    /// Returns an error if the store cannot be written.
    pub fn create(&self, spec: &JobSpec, inheritance: &Inheritance) -> io::Result<String> {
        let program = ProgramSpec::from_table(spec.table()).ok().flatten();
        let program = program.ok_or_else(|| io::Error::other("the job has no program"))?;
        let key = Key::read_or_create(&self.key_file)?;
        let now = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        let suffix = muster_security::random::<4>().map_err(io::Error::other)?;
        let name = folder_name(now.as_secs(), &hex::encode(suffix));
        let folder = std::path::absolute(self.folder.join(name))?;
        let mut builder = fs::DirBuilder::new();
        builder.recursive(true).mode(0o700);
        builder.create(self.folder.join(COPIES_DIR))?;
        builder.create(&folder)?;
        symlink(std::path::absolute(&self.key_file)?, folder.join(KEY_FILE))?;
        symlink(Path::new("..").join(COPIES_DIR), folder.join(COPIES_DIR))?;

        write_entries(&folder.join(INHERITED_FILE), &inheritance.entries)?;
        write_entries(&folder.join(COMMAND_FILE), &wrapper_entries(&program, &key))?;
        let mut header = Header {
            key_id: key.id(),
            project: program.folder.clone(),
            is_local: self.is_local,
            variables: BTreeMap::new(),
            prefix: None,
        };
        if self.is_local {
            header.variables = variables::digests(&key, &program);
            header.prefix = libraries::prefix_of(&program);
        }
        fs::write(folder.join(HEADER_FILE), serde_json::to_vec(&header)?)?;
        Ok(folder.display().to_string())
    }

    /// Deletes the records that are older than the last submission's, and that none of `tables`
    /// names, with their copies. The job must not be running.
    pub fn prune(&self, last: &Table, tables: &[&Table]) {
        let path_of = |table: &Table| Some(PathBuf::from(table.source_value(INPUT_RECORD)?));
        let Some(last_s) = path_of(last).as_deref().and_then(creation_time) else {
            return;
        };
        let paths = tables
            .iter()
            .chain([&last])
            .filter_map(|table| path_of(table));
        let needed: BTreeSet<_> = paths
            .filter_map(|it| Some(it.file_name()?.to_owned()))
            .collect();
        let Ok(key) = Key::read(&self.key_file) else {
            return;
        };
        let mut digests = BTreeSet::new();
        for entry in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            let path = entry.path();
            let Some(created_s) = creation_time(&path) else {
                continue;
            };
            if created_s < last_s && !needed.contains(&entry.file_name()) {
                deletion::delete_or_warn(&path);
            } else if let Some(record) = InputRecord::read(&path, key.clone()) {
                digests.extend(record.files.into_values().filter_map(|file| file.digest));
            }
        }
        let copies = fs::read_dir(self.folder.join(COPIES_DIR));
        for copy in copies.into_iter().flatten().flatten() {
            if !digests.contains(&*copy.file_name().to_string_lossy()) {
                // The next command tries again.
                let _ = fs::remove_file(copy.path());
            }
        }
    }

    /// Deletes all records of a job that has been removed.
    pub fn delete(self) {
        deletion::delete_or_warn(&self.folder);
    }
}

fn write_entries(path: &Path, entries: &[Entry]) -> io::Result<()> {
    if entries.is_empty() {
        return Ok(());
    }
    let mut text = Vec::new();
    for entry in entries {
        serde_json::to_writer(&mut text, entry)?;
        text.push(b'\n');
    }
    fs::write(path, text)
}

/// Returns the entries for the shell scripts around a program, and for the variables in them.
fn wrapper_entries(program: &ProgramSpec, key: &Key) -> Vec<Entry> {
    let wrapper = WrapperInputs::of(&program.command, &program.folder);
    let phase = Phase::Start;
    let mut entries = Vec::new();
    for name in wrapper.scripts {
        let Ok(bytes) = fs::read(program.folder.join(&name)) else {
            continue;
        };
        entries.push(Entry::File(FileEntry {
            name,
            phase,
            size: Some(bytes.len() as u64),
            modified_ns: None,
            digest: Some(key.digest(&bytes)),
            is_code: true,
            has_copy: false,
            machine: None,
        }));
    }
    let names = wrapper.variables.into_iter();
    entries.extend(names.map(|name| Entry::Variable { name, phase }));
    if wrapper.is_partial {
        let subject = "some of its many shell scripts".to_owned();
        entries.push(Entry::Limit { subject });
    }
    entries
}
