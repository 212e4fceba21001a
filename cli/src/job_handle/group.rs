//! Arrays and sweeps: several jobs that one name means.

use std::fmt;

use muster_proto::{JobState, v1};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum GroupKind {
    Array,
    Sweep,
}

/// An array or a sweep. It is displayed as `array NAME` or `sweep NAME`.
#[derive(Clone, Debug)]
pub(crate) struct Group {
    pub(super) kind: GroupKind,
    pub(super) name: String,
    /// The jobs, in submission order. There is at least one.
    pub(crate) jobs: Vec<v1::JobView>,
}

impl Group {
    pub(crate) fn job_names(&self) -> Vec<String> {
        self.jobs.iter().map(|view| view.job.clone()).collect()
    }
}

impl fmt::Display for Group {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.kind {
            GroupKind::Array => write!(f, "array {}", self.name),
            GroupKind::Sweep => write!(f, "sweep {}", self.name),
        }
    }
}

/// Explains why the array of this job cannot succeed, if one of its failed jobs was removed.
pub(crate) fn removed_failure(member: &v1::JobView) -> Option<String> {
    let v1::QueueView {
        array,
        removed_failure: job,
        ..
    } = member.queue.as_ref()?;
    (!job.is_empty()).then(|| {
        format!(
            "job {job} of array {array} did not complete, and was removed; submit the array again \
             to run it"
        )
    })
}

pub(crate) fn has_ended(job: &v1::JobView) -> bool {
    JobState::parse(&job.state).is_some_and(JobState::has_ended)
}
