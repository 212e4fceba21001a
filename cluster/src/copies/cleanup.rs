//! Applies [`crate::retirement`] to one folder of one file store.
//!
//! Beside the checkpoint files, a worker keeps a *record*: a copy of the job's committed manifests.
//! It protects those files from a coordinator that has lost the commits, and lets that coordinator
//! adopt them. A record's name says all that is needed to decide.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt;

use super::checkpoint_files;
use crate::ids::{FolderId, History, Step};
use crate::retirement::{Commits, RecentFiles, Retirement, Verdict};
use crate::state::{Job, Manifest, OUTPUTS_PREFIX, StoredOutputs};

const RECORD_PREFIX: &str = "record-";

/// The number of hex digits of a manifest's hash in a record's name.
const HASH_LEN: usize = 16;

/// The start of a record's file name. The fields are ordered by how recent they make a record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordName {
    /// The history of the newest checkpoint.
    pub history: History,
    /// The step of the newest checkpoint.
    pub step: Step,
    /// A record that lists more checkpoints is preferred.
    oldest_step: Reverse<Step>,
    hash: String,
}

impl RecordName {
    /// Returns the name for these checkpoints, which are ordered by step.
    #[must_use]
    pub fn of(manifests: &[Manifest]) -> Option<Self> {
        let oldest = manifests.first()?;
        let newest = manifests.last()?;
        Some(Self {
            history: newest.history,
            step: newest.step,
            oldest_step: Reverse(oldest.step),
            hash: newest.hash()[..HASH_LEN].to_owned(),
        })
    }

    /// Parses a file name. Returns `None` if it is not that of a record.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let mut parts = name.strip_prefix(RECORD_PREFIX)?.split('-');
        let mut number = || parts.next()?.parse().ok();
        Some(Self {
            step: Step(number()?),
            oldest_step: Reverse(Step(number()?)),
            history: History(number()?),
            hash: parts.next().filter(|it| it.len() == HASH_LEN)?.to_owned(),
        })
    }

    /// Whether a job with these commits has committed or adopted the newest checkpoint.
    #[must_use]
    pub fn is_seen(&self, commits: &Commits) -> bool {
        commits.has_seen(self.step, &self.hash)
    }
}

impl fmt::Display for RecordName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let step = self.step;
        let oldest = self.oldest_step.0;
        let history = self.history.0;
        write!(f, "{RECORD_PREFIX}{step}-{oldest}-{history}-{}", self.hash)
    }
}

/// Returns the step of a checkpoint file or a record, from its name.
#[must_use]
pub fn step_of(name: &str) -> Option<Step> {
    name.split('-').nth(1)?.parse().ok().map(Step)
}

/// A folder in the file stores that has a job's name.
#[derive(Clone, Copy, Debug)]
pub struct StoreFolder<'a> {
    /// The job with that name.
    pub job: &'a Job,
    /// The id that ends the folder's name.
    pub id: FolderId,
    /// Whether the job writes its checkpoints there.
    pub is_current: bool,
    /// The job's commits of the steps that the folder's files name.
    pub commits: &'a Commits,
}

/// The changes that one holder's files need.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Cleanup {
    /// Whether the holder lacks the record of the job's current checkpoints.
    pub needs_record: bool,
    /// The retired files, with the records last.
    pub removals: Vec<String>,
    /// The files that the job has no record of.
    pub unknown: Vec<String>,
}

impl StoreFolder<'_> {
    /// Returns the changes for a holder that has these files in the folder. `arrivals` are those
    /// whose arrival the leader has observed.
    #[must_use]
    pub fn clean_up(&self, files: &BTreeSet<String>, arrivals: &BTreeSet<String>) -> Cleanup {
        let job = self.job;
        let step = self.job.committed_step();
        let records = files.iter();
        let records = records.filter_map(|name| Some((name, RecordName::parse(name)?)));
        let (known, unknown): (Vec<_>, Vec<_>) =
            records.partition(|(_, record)| self.commits.contains(record.step, &record.hash));
        let retirement = Retirement {
            step,
            recent: RecentFiles::Named(arrivals),
            kept: checkpoint_files(job).map(|it| it.name.as_str()).collect(),
            commits: self.commits,
            unknown: (unknown.iter())
                .map(|(_, record)| record.oldest_step.0..=record.step)
                .collect(),
        };
        let replaced = job.replaced_checkpoints.iter().filter(|it| self.has(it));
        let old_outputs = job.outputs.replaced.iter().filter(|it| it.is_in(self.id));
        let old_outputs = old_outputs
            .flat_map(StoredOutputs::files)
            .map(|it| &it.name);
        let old_outputs: BTreeSet<&String> = old_outputs.collect();
        let replaced: BTreeSet<&String> = replaced
            .flat_map(|it| &it.files)
            .map(|it| &it.name)
            .collect();

        let may_record_outputs = job.has_world() || !job.workers_with_due_outputs().is_empty();
        let mut cleanup = Cleanup::default();
        let mut has_kept_file = false;
        for name in files.iter().filter(|it| RecordName::parse(it).is_none()) {
            let verdict = match step_of(name) {
                _ if retirement.kept.contains(name.as_str()) => Verdict::Kept,
                _ if replaced.contains(name) || old_outputs.contains(name) => Verdict::Retired,
                _ if name.starts_with(OUTPUTS_PREFIX) && may_record_outputs => continue,
                Some(step) if self.is_current => retirement.verdict(name, step),
                _ => Verdict::Unknown,
            };
            match verdict {
                Verdict::Kept => has_kept_file |= !name.starts_with(OUTPUTS_PREFIX),
                Verdict::Retired => cleanup.removals.push(name.clone()),
                Verdict::Pending if !job.has_ended() => {}
                Verdict::Pending | Verdict::Unknown => cleanup.unknown.push(name.clone()),
            }
        }

        let is_live = self.is_current && job.latest_manifest().is_some_and(|it| self.has(it));
        let oldest_step = job.manifests.first().map(|it| it.step);
        let is_complete = |record: &RecordName| {
            record.step == step
                && Some(record.oldest_step.0) <= oldest_step
                && record.is_seen(self.commits)
        };
        let has_complete = known.iter().chain(&unknown).any(|(_, it)| is_complete(it));
        let is_obsolete = |record: &RecordName| {
            if is_live {
                record.step != step || has_complete && !is_complete(record)
            } else {
                !replaced.is_empty()
            }
        };
        let obsolete = known.iter().filter(|(_, record)| is_obsolete(record));
        cleanup
            .removals
            .extend(obsolete.map(|(name, _)| (*name).clone()));
        cleanup.needs_record = is_live && has_kept_file && !has_complete;
        cleanup
    }

    fn has(&self, manifest: &Manifest) -> bool {
        FolderId::of_folder(&manifest.folder) == Some(self.id)
    }
}
