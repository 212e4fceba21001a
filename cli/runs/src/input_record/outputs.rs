//! Compares the files that a finished job has left with their present state.

use std::path::Path;

use super::entry::Phase;
use super::files::{FileComparer, FileState};
use super::record::InputRecord;

/// An output that is no longer as its job left it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StaleOutput {
    pub name: String,
    /// Whether it was deleted, and not replaced.
    pub is_missing: bool,
    /// Whether the code after the loop writes all of it.
    pub can_be_rewritten: bool,
}

impl InputRecord {
    /// Returns the outputs that have been deleted or replaced.
    #[must_use]
    pub fn stale_outputs(&self, project: &Path) -> Vec<StaleOutput> {
        let comparer = FileComparer::new(self, project);
        let mut stale = Vec::new();
        for name in self.outputs.iter().flatten() {
            let write = self.written.get(name).cloned().unwrap_or_default();
            // Another machine's own disks cannot be examined.
            let is_visible = self.header.is_local || Path::new(name).is_relative();
            let is_missing = comparer.locate(name).symlink_metadata().is_err();
            let state = self
                .output_files
                .get(name)
                .map(|it| comparer.file_state(it));
            let is_stale = is_missing || state == Some(FileState::Changed);
            if is_visible && is_stale && write.phase != Phase::Start {
                stale.push(StaleOutput {
                    name: name.clone(),
                    is_missing,
                    can_be_rewritten: write.phase == Phase::After
                        || write.replaced_in.contains(&Phase::After),
                });
            }
        }
        stale
    }
}
