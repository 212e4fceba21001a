//! Checkpoint files on a simulated shared disk, which is occasionally full.

use std::collections::{BTreeMap, BTreeSet};

use super::rng::mix;

#[derive(Debug, Default)]
pub(crate) struct Files {
    /// The step and contents of each file, by name.
    files: BTreeMap<String, (u64, Vec<u8>)>,
    /// Whether some writes fail because the disk is full.
    is_sometimes_full: bool,
    /// The process and step of each write that has already failed.
    failed_writes: BTreeSet<(u32, u64)>,
}

impl Files {
    pub(crate) fn new(is_sometimes_full: bool) -> Self {
        Self {
            is_sometimes_full,
            ..Self::default()
        }
    }

    pub(crate) fn read(&self, name: &str) -> Option<Vec<u8>> {
        self.files.get(name).map(|(_, bytes)| bytes.clone())
    }

    pub(crate) fn write(&mut self, name: String, step: u64, bytes: Vec<u8>) {
        self.files.insert(name, (step, bytes));
    }

    /// Whether this process's checkpoint write for this step fails with a full disk. A retry always
    /// succeeds.
    pub(crate) fn should_fail_write(&mut self, pid: u32, step: u64) -> bool {
        self.is_sometimes_full
            && mix(u64::from(pid) << 32 ^ step).is_multiple_of(3)
            && self.failed_writes.insert((pid, step))
    }

    /// Removes the same files as `muster_trainer::checkpoint::remove_retired`.
    pub(crate) fn remove_retired(&mut self, keep: &[String]) {
        let retained = keep.iter().filter_map(|name| self.files.get(name));
        if let Some(newest) = retained.map(|(step, _)| *step).max() {
            self.files
                .retain(|name, (step, _)| *step > newest || keep.contains(name));
        }
    }
}
