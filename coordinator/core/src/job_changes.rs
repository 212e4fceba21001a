//! The recent changes among the ended jobs, with which a client updates its copy of the job list.
//! Each coordinator process has its own record, which is not stored.

use std::collections::VecDeque;

use muster_cluster::ids::JobName;

/// The number of changes that are kept. A client that has missed more gets the whole list.
const MAX_CHANGES: usize = 20_000;

/// The name and the owner of each job that has changed, oldest first.
#[derive(Debug, Default)]
pub(crate) struct JobChanges {
    jobs: VecDeque<(JobName, String)>,
    /// The number of the latest change.
    revision: u64,
}

impl JobChanges {
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    pub(crate) fn record(&mut self, name: &JobName, owner: &str) {
        if self.jobs.len() == MAX_CHANGES {
            self.jobs.pop_front();
        }
        self.jobs.push_back((name.clone(), owner.to_owned()));
        self.revision += 1;
    }

    /// Records that any job may have changed.
    pub(crate) fn record_all(&mut self) {
        self.jobs.clear();
        self.revision += 1;
    }

    /// Returns the changes after a revision, or `None` if they are unknown.
    pub(crate) fn since(&self, revision: u64) -> Option<impl Iterator<Item = &(JobName, String)>> {
        let count = usize::try_from(self.revision.checked_sub(revision)?).ok()?;
        Some(self.jobs.range(self.jobs.len().checked_sub(count)?..))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgotten_and_future_revisions_are_unknown() {
        let name = JobName::new("a").unwrap();
        let mut changes = JobChanges::default();
        for _ in 0..=MAX_CHANGES {
            changes.record(&name, "");
        }
        let count = |changes: &JobChanges, revision| changes.since(revision).map(Iterator::count);
        let latest = changes.revision();
        assert_eq!(count(&changes, 0), None);
        assert_eq!(count(&changes, 1), Some(MAX_CHANGES));
        assert_eq!(count(&changes, latest), Some(0));
        assert_eq!(count(&changes, latest + 1), None);
        changes.record_all();
        assert_eq!(count(&changes, latest), None);
        assert_eq!(count(&changes, changes.revision()), Some(0));
    }
}
