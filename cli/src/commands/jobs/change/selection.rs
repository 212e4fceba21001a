//! The options with which `cancel`, `hold` and `release` choose their jobs.

use std::io::{self, BufRead, IsTerminal as _, Write};
use std::process::ExitCode;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use muster_client::Client;
use muster_cluster::text::format_count;
use muster_proto::{convert, v1};

use super::Change;
use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::job_handle::{Intent, JobLookup, unless_refused};
use crate::render::output::{eprint_line, escape_control_chars};

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// The names of jobs, job arrays or sweeps. If one is unknown, no job is changed
    #[arg(value_name = "JOB", required_unless_present = "user")]
    jobs: Vec<String>,
    /// Select this user's jobs on the cluster: the named ones, or else all, after a confirmation
    #[arg(long, conflicts_with = "local", value_parser = NonEmptyStringValueParser::new())]
    user: Option<String>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    lookup: JobLookup<ClusterArguments>,
    /// Print the response as JSON, one line per changed job
    #[arg(long)]
    json: bool,
}

impl Selection {
    pub(in crate::commands::jobs) async fn apply(self, change: Change) -> Outcome {
        let user = self.user.as_deref();
        if let Some(user) = user.filter(|_| self.jobs.is_empty()) {
            return Box::pin(self.apply_to_all_of(user, &change)).await;
        }
        let handles = self.lookup.resolve_each(&self.jobs, user, Intent::Call);
        let handles = Box::pin(handles).await?;
        Box::pin(change.apply_to_named(&handles, self.json)).await
    }

    async fn apply_to_all_of(&self, user: &str, change: &Change) -> Outcome {
        let client = self.lookup.cluster.client_for_persistent_cluster()?;
        let mut jobs = Box::pin(jobs_of(&client, user)).await?;
        jobs.retain(|job| change.affects(job));
        let verb = change.verb();
        if jobs.is_empty() {
            eprint_line(&format!("user {user:?} has no job to {verb}"));
            return Ok(ExitCode::SUCCESS);
        }
        jobs.sort_by_key(|job| job.submitted_ms);
        if !self.yes {
            let count = format_count(jobs.len() as u64, "job");
            let action = format!("{verb} {count} of user {user:?}");
            let terminal = io::stdin().is_terminal().then(|| io::stdin().lock());
            confirm(&action, &jobs, terminal, io::stderr())?;
        }
        // Only the listed jobs are changed, even if the user has submitted more during the prompt.
        let targets = Vec::from_iter(jobs.into_iter().map(|job| (&client, job)));
        Box::pin(change.apply(&targets, self.json)).await
    }
}

/// Returns the jobs of a user, including those that have ended. There is at least one.
async fn jobs_of(client: &Client, user: &str) -> Result<Vec<v1::JobView>, Failure> {
    let filter = v1::JobFilter {
        owner: user.to_owned(),
        ..v1::JobFilter::default()
    };
    let mut jobs = client.jobs_matching(filter).await?;
    jobs.retain(|job| job.owner == user);
    if !jobs.is_empty() {
        return Ok(jobs);
    }
    let login = unless_refused(client.who_am_i().await)?.and_then(|reply| reply.actor);
    let is_hidden = convert::actor(login).is_ok_and(|actor| !actor.can_access_job_of(user));
    Err(Failure::bad_input(if is_hidden {
        format!("only an admin can change the jobs of user {user:?}")
    } else {
        format!("the cluster has no jobs of user {user:?}; run `muster ps` to list jobs")
    }))
}

/// Lists the jobs, and asks whether to carry out `action`.
fn confirm(
    action: &str,
    jobs: &[v1::JobView],
    terminal: Option<impl BufRead>,
    mut prompt: impl Write,
) -> Result<(), Failure> {
    let Some(mut terminal) = terminal else {
        return Err(Failure::bad_input(format!(
            "no job was changed, because there is no terminal to confirm on; pass --yes to {action}"
        )));
    };
    for job in jobs {
        let line = format!("{} ({})", job.job, job.state);
        writeln!(prompt, "{}", escape_control_chars(&line))?;
    }
    write!(prompt, "Really {action}? [y/N] ")?;
    let mut answer = String::new();
    terminal.read_line(&mut answer)?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::bad_input("no job was changed")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(state: &str, held: bool) -> v1::JobView {
        v1::JobView {
            job: "a".to_owned(),
            state: state.to_owned(),
            queue: Some(v1::QueueView {
                held,
                ..v1::QueueView::default()
            }),
            ..v1::JobView::default()
        }
    }

    #[test]
    fn confirmation_needs_a_yes_from_a_terminal() {
        let ask = |answer: Option<&str>| {
            let mut prompt = Vec::new();
            let jobs = [job("queued", false)];
            let result = confirm("hold it", &jobs, answer.map(str::as_bytes), &mut prompt);
            result.map(|()| String::from_utf8(prompt).unwrap())
        };
        for answer in ["y\n", " YES\n"] {
            let prompt = ask(Some(answer)).unwrap();
            assert_eq!(prompt, "a (queued)\nReally hold it? [y/N] ");
        }
        for answer in ["", "\n", "n\n", "yeah\n"] {
            assert_eq!(ask(Some(answer)).unwrap_err().text, "no job was changed");
        }
        assert!(
            ask(None)
                .unwrap_err()
                .text
                .contains("pass --yes to hold it")
        );
    }

    #[test]
    fn user_option_selects_only_the_jobs_that_would_change() {
        let jobs = [
            job("running", false),
            job("queued", true),
            job("cancelled", true),
        ];
        let affected = |change: Change| jobs.each_ref().map(|job| change.affects(job));
        assert_eq!(affected(Change::Cancel), [true, true, false]);
        assert_eq!(affected(Change::Hold), [true, false, false]);
        assert_eq!(affected(Change::Release), [false, true, false]);
    }
}
