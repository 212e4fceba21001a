//! Counts the lines of each job's output in the Raft log. The lines themselves are kept in files
//! outside the log, and the count tells a member whether its files lack any.

use std::sync::Arc;

use muster_proto::v1;

use super::{Coordinator, Output};
use crate::job_key::JobKey;

impl Coordinator {
    /// Returns the number of lines that a job is known to have printed.
    #[must_use]
    pub fn num_output_lines(&self, key: &JobKey) -> u64 {
        let job = self.job_and_progress(&key.name);
        job.filter(|(_, progress)| progress.removal_round == key.removal_round)
            .map_or(0, |(_, progress)| progress.num_output_lines)
    }

    /// Returns the number of a job's events, and their size in bytes.
    #[must_use]
    pub fn events_end(&self, key: &JobKey) -> (u64, u64) {
        let job = self.job_and_progress(&key.name);
        job.filter(|(_, progress)| progress.removal_round == key.removal_round)
            .map_or_default(|(_, progress)| (progress.num_events, progress.num_bytes))
    }

    pub(super) fn apply_output_count(&mut self, count: v1::OutputCount, outputs: &mut Vec<Output>) {
        let key = JobKey::parse(&count.job);
        let Some(key) = key.filter(|key| self.job_key(&key.name).as_ref() == Some(key)) else {
            return;
        };
        let num_lines = self.num_output_lines(&key).max(count.num_lines);
        if let Some(progress) = self.progress.get_mut(&key.name) {
            Arc::make_mut(progress).num_output_lines = num_lines;
        } else if let Ok(Some((job, mut progress))) =
            self.archive.remove(&key.name, &self.options.resolve_job)
        {
            // A job's last lines usually arrive after its end.
            Arc::make_mut(&mut progress).num_output_lines = num_lines;
            self.changes.record(&key.name, &job.spec.owner);
            self.archive.insert(key.name, &job, &progress);
        }
        outputs.push(Output::Printed(count));
    }
}
