//! Decides which jobs a list of names changes, and what the command reports. It does no IO.

use std::collections::BTreeSet;
use std::process::ExitCode;

use muster_cluster::text::format_count;
use muster_proto::v1;

use crate::failure::{Failure, Outcome};
use crate::job_handle::has_ended;

/// The jobs that one name means.
#[derive(Debug)]
pub(super) enum Named {
    Job {
        job: v1::JobView,
        is_local: bool,
    },
    Group {
        description: String,
        jobs: Vec<v1::JobView>,
    },
    /// Holds the reason that the name cannot be used.
    Bad(String),
}

/// The work of one command.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// Each job to change, once, with the index of its first name.
    pub(super) jobs: Vec<(usize, v1::JobView)>,
    /// One line for each name whose jobs have all ended.
    pub(super) skipped: Vec<String>,
}

impl Plan {
    /// Fails if a name is bad, or if all jobs have ended. A job may end at any time, so one that
    /// has does not stop the others.
    pub(super) fn new(names: Vec<Named>) -> Result<Self, Failure> {
        let mut plan = Self::default();
        let mut problems = Vec::new();
        let mut seen = BTreeSet::new();
        for (index, named) in names.into_iter().enumerate() {
            let (mut jobs, is_local, subject) = match named {
                Named::Job { job, is_local } => {
                    let subject = format!("job {} has", job.job);
                    (vec![job], is_local, subject)
                }
                Named::Group { description, jobs } => {
                    (jobs, false, format!("all jobs of {description} have"))
                }
                Named::Bad(problem) => {
                    problems.push(problem);
                    continue;
                }
            };
            jobs.retain(|job| !has_ended(job));
            if jobs.is_empty() {
                plan.skipped.push(format!("{subject} already ended"));
            }
            jobs.retain(|job| seen.insert((is_local, job.job.clone())));
            plan.jobs.extend(jobs.into_iter().map(|job| (index, job)));
        }
        if !problems.is_empty() {
            let problems = problems.join("\n");
            return Err(Failure::bad_input(format!(
                "{problems}\nno job was changed"
            )));
        }
        if plan.jobs.is_empty() {
            return Err(Failure::bad_input(plan.skipped.join("\n")));
        }
        Ok(plan)
    }
}

/// The results of a command's requests.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) num_changed: u64,
    /// The jobs whose change was refused, or was not requested.
    pub(super) unchanged: Vec<String>,
    /// The jobs whose request got no reply.
    pub(super) unanswered: Vec<String>,
    reasons: Vec<String>,
}

impl Tally {
    pub(super) fn add_reason(&mut self, reason: String) {
        if !self.reasons.contains(&reason) {
            self.reasons.push(reason);
        }
    }

    pub(super) fn outcome(self) -> Outcome {
        let mut lines = self.reasons;
        if lines.is_empty() {
            return Ok(ExitCode::SUCCESS);
        }
        for (label, jobs) in [
            ("not changed", self.unchanged),
            ("may have been changed", self.unanswered),
        ] {
            if !jobs.is_empty() {
                lines.push(format!("{label}: {}", jobs.join(", ")));
            }
        }
        if self.num_changed == 0 {
            return Err(Failure::bad_input(lines.join("\n")));
        }
        let changed = format_count(self.num_changed, "job");
        lines.push(format!("changed only {changed}"));
        Err(Failure::failed(lines.join("\n")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(name: &str) -> v1::JobView {
        let has_ended = name.starts_with("old");
        v1::JobView {
            job: name.to_owned(),
            state: if has_ended { "failed" } else { "queued" }.to_owned(),
            ..v1::JobView::default()
        }
    }

    fn job(name: &str) -> Named {
        Named::Job {
            job: view(name),
            is_local: false,
        }
    }

    fn sweep(names: &[&str]) -> Named {
        Named::Group {
            description: "sweep s".to_owned(),
            jobs: names.iter().copied().map(view).collect(),
        }
    }

    #[test]
    fn bad_names_are_all_reported_and_prevent_every_change() {
        let bad = |text: &str| Named::Bad(text.to_owned());
        let failure = Plan::new(vec![job("a"), bad("no b"), bad("no c")]).unwrap_err();
        assert_eq!(failure.text, "no b\nno c\nno job was changed");
        assert_eq!(failure.exit_code(), ExitCode::from(2));
    }

    #[test]
    fn job_with_several_names_is_changed_once() {
        let local = Named::Job {
            job: view("a"),
            is_local: true,
        };
        let plan = Plan::new(vec![job("a"), sweep(&["a", "b"]), job("b"), local]).unwrap();
        let jobs = plan.jobs.iter().map(|(index, it)| (*index, &*it.job));
        assert_eq!(Vec::from_iter(jobs), [(0, "a"), (1, "b"), (3, "a")]);
        assert!(plan.skipped.is_empty());
    }

    #[test]
    fn ended_jobs_are_an_error_only_if_no_other_is_left() {
        let plan = Plan::new(vec![job("old"), sweep(&["old-1", "a"])]).unwrap();
        assert_eq!(plan.skipped, ["job old has already ended"]);
        assert_eq!(plan.jobs, [(1, view("a"))]);
        assert_eq!(
            Plan::new(vec![sweep(&["old-1"])]).unwrap_err().text,
            "all jobs of sweep s have already ended"
        );
    }

    #[test]
    fn partial_failure_names_the_remaining_jobs() {
        let failure = |num_changed| {
            let mut tally = Tally {
                num_changed,
                unchanged: vec!["a".to_owned(), "b".to_owned()],
                unanswered: vec!["c".to_owned()],
                ..Tally::default()
            };
            tally.add_reason("refused".to_owned());
            tally.add_reason("refused".to_owned());
            tally.outcome().unwrap_err()
        };
        assert_eq!(
            failure(1).text,
            "refused\nnot changed: a, b\nmay have been changed: c\nchanged only 1 job"
        );
        assert_eq!(failure(1).exit_code(), ExitCode::from(1));
        assert_eq!(failure(0).exit_code(), ExitCode::from(2));
    }
}
