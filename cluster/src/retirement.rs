//! The one rule for deleting checkpoint files, in folders, buckets and file stores alike.
//!
//! A commit retires the files that it supersedes: those of the job's earlier commits beyond
//! `checkpoint.keep`, and the remains of the recent writes that were not committed. Being
//! absent from the replicated state never retires a file, because that state may be older than the
//! file. An adopted checkpoint is not retired either: it may be the one at which its owner had
//! stopped the job. See ADR 42.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::RangeInclusive;

use crate::ids::{History, Step};
use crate::state::Manifest;

/// The checkpoints that a job has committed, or a part of them. Each has its manifest's hash.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Commits(BTreeMap<Step, Vec<(History, String)>>);

impl Commits {
    /// Whether the job has committed the checkpoint whose manifest's hash starts with `hash`.
    #[must_use]
    pub fn contains(&self, step: Step, hash: &str) -> bool {
        self.own(step).any(|own| own.starts_with(hash))
    }

    /// Like [`Self::contains`], but also true for a checkpoint that the job has imported or adopted.
    /// That changes the hash, so such a checkpoint matches by its step.
    #[must_use]
    pub fn has_seen(&self, step: Step, hash: &str) -> bool {
        self.contains(step, hash) || self.has_imported(step)
    }

    fn own(&self, step: Step) -> impl Iterator<Item = &String> {
        let commits = self.0.get(&step).into_iter().flatten();
        commits.filter_map(|(history, hash)| (*history != Manifest::IMPORTED).then_some(hash))
    }

    fn has_imported(&self, step: Step) -> bool {
        let mut commits = self.0.get(&step).into_iter().flatten();
        commits.any(|(history, _)| *history == Manifest::IMPORTED)
    }
}

impl FromIterator<(History, Step, String)> for Commits {
    fn from_iter<I: IntoIterator<Item = (History, Step, String)>>(commits: I) -> Self {
        let mut by_step = BTreeMap::<_, Vec<_>>::new();
        for (history, step, hash) in commits {
            by_step.entry(step).or_default().push((history, hash));
        }
        Self(by_step)
    }
}

/// The files that were written while the log was known to be complete. If it has no commit of such
/// a file, the write has failed. For any other file, the commit may have been lost.
#[derive(Clone, Copy, Debug)]
pub enum RecentFiles<'a> {
    /// In a folder or bucket: those after the previous commit that was applied there.
    AfterStep(Step),
    /// In a file store: those whose arrival the leader has observed.
    Named(&'a BTreeSet<String>),
}

/// A job's newest commit, as it applies to the job's own folder in one location.
#[derive(Clone, Debug)]
pub struct Retirement<'a> {
    /// The step of the commit.
    pub step: Step,
    /// The files that are failed writes unless they were committed.
    pub recent: RecentFiles<'a>,
    /// The names of the files that the job's checkpoints list.
    pub kept: BTreeSet<&'a str>,
    /// The job's commits.
    pub commits: &'a Commits,
    /// The steps of the checkpoints that are described in the folder, but are not among `commits`.
    pub unknown: Vec<RangeInclusive<Step>>,
}

/// The effect of a commit on one file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// A checkpoint of the job lists the file.
    Kept,
    /// The file may belong to a checkpoint that is being written.
    Pending,
    /// The file can be deleted.
    Retired,
    /// No commit in the log covers the file, so it stays and is reported.
    Unknown,
}

impl Retirement<'_> {
    /// Returns the effect on the checkpoint file `name`, which belongs to `step`.
    #[must_use]
    pub fn verdict(&self, name: &str, step: Step) -> Verdict {
        let is_recent = match self.recent {
            RecentFiles::AfterStep(previous_step) => step > previous_step,
            RecentFiles::Named(names) => names.contains(name),
        };
        if self.kept.contains(name) {
            Verdict::Kept
        } else if self.unknown.iter().any(|steps| steps.contains(&step)) {
            Verdict::Unknown
        } else if step > self.step {
            Verdict::Pending
        } else if self.commits.own(step).next().is_some()
            || is_recent && !self.commits.has_imported(step)
        {
            Verdict::Retired
        } else {
            Verdict::Unknown
        }
    }
}

/// The reason why the deletion of a whole job leaves files in place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepReason {
    /// Someone has added them to a checkpoint folder, or has replaced the folder with a link.
    NotWritten,
    /// They are newer than the record that orders the deletion.
    Newer,
    /// They belong to another job.
    OtherJob,
    /// The job's account cannot see whether they exist.
    Unreachable,
    /// The job has run on a worker that no longer has an account for its owner.
    NoAccount,
}

impl fmt::Display for KeepReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotWritten => "it has files that Muster did not write",
            Self::Newer => "it has work that is newer than the job's record",
            Self::OtherJob => "it has files of another job",
            Self::Unreachable => "the job's account cannot see whether it exists",
            Self::NoAccount => "the worker no longer has an account that could delete it",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commit_retires_only_earlier_commits_and_the_failed_writes_since_the_last_one() {
        let commit = |step| (History(1), Step(step), format!("hash of {step}"));
        let adopted = (Manifest::IMPORTED, Step(220), String::new());
        let retirement = Retirement {
            step: Step(300),
            recent: RecentFiles::AfterStep(Step(200)),
            kept: BTreeSet::from(["kept"]),
            commits: &[100, 200, 300]
                .map(commit)
                .into_iter()
                .chain([adopted])
                .collect(),
            unknown: vec![Step(240)..=Step(260), Step(900)..=Step(900)],
        };
        for (name, step, expected) in [
            ("kept", 200, Verdict::Kept),
            ("earlier commit", 100, Verdict::Retired),
            ("failed write", 210, Verdict::Retired),
            ("duplicate", 300, Verdict::Retired),
            ("being written", 400, Verdict::Pending),
            ("never written by the job", 150, Verdict::Unknown),
            ("adopted", 220, Verdict::Unknown),
            ("lost commit", 250, Verdict::Unknown),
            ("lost commit", 900, Verdict::Unknown),
        ] {
            assert_eq!(retirement.verdict(name, Step(step)), expected, "{name}");
        }
    }

    #[test]
    fn checkpoint_of_a_committed_step_is_unknown_if_its_hash_differs() {
        let commits = [(History(1), Step(100), "abcdef".to_owned())];
        let commits = Commits::from_iter(commits);
        assert!(commits.contains(Step(100), "abc"));
        assert!(!commits.contains(Step(100), "abd"));
        assert!(!commits.contains(Step(200), "abc"));
    }
}
