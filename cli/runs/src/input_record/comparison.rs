//! Finds the inputs of a record that have changed, and the entries that the next record inherits.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use muster_program::jobs::ProgramSpec;
use muster_program::snapshot::name_some;

use super::entry::{Entry, FileEntry, Phase};
use super::files::{FileComparer, FileState};
use super::record::InputRecord;
use super::store::Inheritance;
use super::{libraries, variables};

/// The number of files that a record inherits, in each of which a long job may have read others.
const MAX_INHERITED_FILES: usize = 50_000;

/// The time after a program's last entry in which it may still close its files.
const EXIT_TIME: Duration = Duration::from_secs(10);

/// An input that has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InputChange {
    /// The subject of the sentence "... changed".
    pub name: String,
    /// Whether the program has read it before or in its loop.
    pub affects_training: bool,
    /// Whether it is code, or a small file of the project with which the program has started.
    pub is_source: bool,
}

/// The differences between a record and the present state of its inputs.
#[derive(Debug, Default)]
pub struct Comparison {
    /// The changes. Variables, libraries and source files come first.
    pub changes: Vec<InputChange>,
    /// The inputs that the record has left out, as phrases for the user.
    pub limits: Vec<String>,
    /// Whether some recorded files could not be compared on this machine.
    pub has_unreachable_files: bool,
    pub inheritance: Inheritance,
}

impl Comparison {
    /// Returns the names of the changes that `is_selected` accepts.
    pub fn names(&self, is_selected: impl Fn(&InputChange) -> bool) -> Vec<String> {
        let selected = self.changes.iter().filter(|change| is_selected(change));
        selected.map(|change| change.name.clone()).collect()
    }

    fn add(&mut self, name: String, phase: Phase, is_source: bool) {
        self.changes.push(InputChange {
            name,
            affects_training: phase != Phase::After,
            is_source,
        });
    }
}

impl InputRecord {
    /// Compares the record with the inputs that `program` would get now.
    #[must_use]
    pub fn compare(&self, program: &ProgramSpec) -> Comparison {
        let mut comparison = Comparison::default();
        self.compare_variables(program, &mut comparison);
        self.compare_libraries(program, &mut comparison);
        self.compare_files(&program.folder, &mut comparison);
        comparison.limits.extend(self.limits.iter().cloned());

        let entries = &mut comparison.inheritance.entries;
        if !comparison.changes.is_empty() {
            // The changed program may import other modules. It records its own again.
            entries.retain(|entry| !matches!(entry, Entry::File(file) if file.is_code));
        }
        entries.extend(self.writes());
        let limits = comparison.limits.iter().cloned();
        entries.extend(limits.map(|subject| Entry::Limit { subject }));
        comparison
    }

    /// Returns the entries with which a run that only writes the `stale` outputs stands for this one.
    #[must_use]
    pub fn results(&self, stale: BTreeSet<String>) -> Inheritance {
        let end = self
            .loop_end
            .map(|(step, time)| Entry::LeftLoop { step, time });
        let mut entries = self.writes();
        entries.push(Entry::StaleOutputs { names: stale });
        entries.extend(end);
        Inheritance { entries }
    }

    /// Returns the entries from which a later process tells the files of training.
    fn writes(&self) -> Vec<Entry> {
        let mut entries = Vec::new();
        for (name, write) in &self.written {
            for phase in &write.replaced_in | &BTreeSet::from([write.phase]) {
                let name = name.clone();
                let is_replaced = write.replaced_in.contains(&phase);
                entries.push(Entry::Written {
                    name,
                    phase,
                    is_replaced,
                });
            }
        }
        let trained = self
            .written
            .iter()
            .filter(|(_, it)| it.phase == Phase::Loop);
        let paths = trained.flat_map(|(name, _)| Path::new(name).ancestors());
        for name in BTreeSet::from_iter(paths.filter_map(Path::to_str)) {
            let site = self.sites.get(name).cloned();
            let name = name.to_owned();
            entries.extend(site.map(|(site, time_ns)| Entry::Site {
                name,
                site,
                time_ns,
            }));
        }
        let phase = Phase::Start;
        let set_up = self.set_up_until.clone().into_iter();
        entries.extend(set_up.map(|(name, until_ns)| Entry::SetUp {
            name,
            until_ns,
            phase,
        }));
        entries.extend(self.foreign.clone().map(|names| Entry::Foreign { names }));

        // A killed job may have trained for any time after its last entry.
        let exit = self.modified.filter(|_| self.has_exited());
        let end = exit.map_or_else(SystemTime::now, |it| SystemTime::now().min(it + EXIT_TIME));
        let end_ns = end
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default()
            .as_nanos();
        let mut periods = self.periods.clone();
        if periods.last().is_some_and(|(_, is_training)| *is_training) {
            periods.insert((end_ns.try_into().unwrap_or(i64::MAX), false));
        }
        let periods = periods.into_iter();
        entries.extend(periods.map(|(time_ns, is_training)| Entry::Period {
            time_ns,
            is_training,
        }));
        entries
    }

    fn compare_variables(&self, program: &ProgramSpec, comparison: &mut Comparison) {
        if !self.header.is_local {
            return;
        }
        let old = &self.header.variables;
        let new = variables::digests(&self.key, program);
        let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
        let mut of_training = Vec::new();
        let mut after_loop = Vec::new();
        for name in names
            .into_iter()
            .filter(|name| old.get(*name) != new.get(*name))
        {
            let phases = [name.as_str(), variables::ALL].map(|name| self.variables.get(name));
            match phases.into_iter().flatten().min() {
                Some(Phase::After) => after_loop.push(name),
                Some(_) => of_training.push(name),
                None => {}
            }
        }
        for (names, phase) in [(of_training, Phase::Start), (after_loop, Phase::After)] {
            let noun = match names.len() {
                0 => continue,
                1 => "variable",
                _ => "variables",
            };
            comparison.add(
                format!("the environment {noun} {}", name_some(&names)),
                phase,
                false,
            );
        }
        for (name, phase) in self.variables.clone() {
            let entries = &mut comparison.inheritance.entries;
            entries.push(Entry::Variable { name, phase });
        }
    }

    fn compare_libraries(&self, program: &ProgramSpec, comparison: &mut Comparison) {
        let old_prefix = self.header.prefix.as_deref();
        let new_prefix = libraries::prefix_of(program).filter(|it| Some(&**it) != old_prefix);
        let new_folder = new_prefix.as_deref().and_then(libraries::packages_folder);
        let mut entries = Vec::from_iter(&self.libraries);
        entries.sort_by_key(|entry| entry.phase);
        let mut named = BTreeSet::new();
        for entry in entries {
            let is_in_prefix = old_prefix.is_some_and(|prefix| entry.folder.starts_with(prefix));
            let folder = new_folder.as_ref().filter(|_| is_in_prefix);
            for name in libraries::changes(entry, folder.unwrap_or(&entry.folder)) {
                if named.insert(name.clone()) {
                    comparison.add(name, entry.phase, false);
                }
            }
        }
    }

    fn compare_files(&self, project: &Path, comparison: &mut Comparison) {
        let comparer = FileComparer::new(self, project);
        let is_source = |file: &FileEntry| file.is_code || file.has_copy;
        let mut files = Vec::from_iter(self.files.values());
        files.retain(|file| !self.is_written(&file.name));
        files.sort_by_key(|file| !is_source(file));
        let mut unchanged = Vec::new();
        for file in files {
            match comparer.file_state(file) {
                FileState::Unchanged => unchanged.push(Entry::File(file.clone())),
                FileState::Changed => {
                    comparison.add(file.name.clone(), file.phase, is_source(file));
                }
                FileState::Unreachable => comparison.has_unreachable_files = true,
            }
        }
        // A program may read its configuration, and write it back.
        for (name, left) in &self.output_files {
            let read = self.files.get(name).filter(|it| it.size.is_some());
            if let Some(read) = read.filter(|_| comparer.file_state(left) == FileState::Changed) {
                comparison.add(name.clone(), read.phase, true);
            }
        }
        if unchanged.len() > MAX_INHERITED_FILES {
            unchanged.truncate(MAX_INHERITED_FILES);
            let subject = format!("files after the first {MAX_INHERITED_FILES}");
            unchanged.push(Entry::Limit { subject });
        }
        for folder in self
            .folders
            .values()
            .filter(|it| !self.is_written(&it.name))
        {
            if comparer.has_folder_changed(folder) {
                let name = format!("the list of files in {}", folder.name);
                comparison.add(name, folder.phase, false);
            } else {
                unchanged.push(Entry::Folder(folder.clone()));
            }
        }
        comparison.inheritance.entries.extend(unchanged);
    }
}
