//! Finds the edited Python files of a finished job whose edits cannot affect its training.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use muster_program::launch::hint::{CodeFile, Edit, classify_edits};

use super::comparison::Comparison;
use super::entry::{FileEntry, Phase};
use super::files::FileComparer;
use super::record::InputRecord;

impl InputRecord {
    /// Drops the changes of comments from a comparison, and marks those of the code after the loop.
    pub(crate) fn locate_edits(&self, project: &Path, comparison: &mut Comparison) {
        if !comparison.changes.iter().any(|change| change.is_source) {
            return;
        }
        let comparer = FileComparer::new(self, project);
        let read = |file: &FileEntry| {
            Some(CodeFile {
                name: file.name.clone(),
                old: fs::read_to_string(self.copy_of(file)?).ok()?,
                new: fs::read_to_string(comparer.locate(&file.name)).ok()?,
            })
        };
        let code = self.files.values().filter(|file| file.is_code);
        let (training, after_loop): (Vec<_>, Vec<_>) =
            code.partition(|it| it.phase != Phase::After);
        let mut edits = BTreeMap::new();
        for group in [training, after_loop] {
            let files = Vec::from_iter(group.into_iter().filter_map(read));
            let effects = classify_edits(&files, &self.loops);
            edits.extend(files.into_iter().map(|file| file.name).zip(effects));
        }
        comparison.changes.retain_mut(|change| {
            // The copy of a file that the job has rewritten is not the version that it has left.
            let edit = edits
                .get(&change.name)
                .filter(|_| !self.is_written(&change.name));
            change.affects_training &= edit != Some(&Edit::AfterLoop);
            edit != Some(&Edit::Nothing)
        });
    }
}
