//! `muster rm`: removes finished jobs, and waits until the machines that are online have deleted
//! their files.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _, Write as _};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Args;
use muster_client::Client;
use muster_cluster::ids::JobName;
use muster_cluster::partition::format_bytes;
use muster_cluster::state::JobFiles;
use muster_job::checkpoint;
use muster_proto::v1;
use muster_runs::input_record::RecordStore;
use muster_runs::name_use::filter_for;
use muster_runs::notice::warning;
use muster_runs::stored_run::StoredRun;

use super::du;
use super::local_files::{LocalFiles, lock_for_removal};
use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::job_handle::{Intent, JobHandle, JobLookup};
use crate::render::output::{eprint_line, print_lines};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The time after which the deletion continues without this command.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Delete finished jobs with their checkpoints, outputs and history
#[derive(Debug, Args)]
#[command(
    after_help = "This cannot be undone. The folder from which a job was submitted is never deleted. Workers that are offline delete their files when they return. The exit code is 1 if a deletion has failed, or has kept newer work or the files of another job.\n\nExample: muster rm digits"
)]
pub(crate) struct Rm {
    /// The names of jobs, job arrays, sweeps or local runs
    #[arg(required = true)]
    jobs: Vec<String>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
    /// Also delete other users' jobs; on a secure cluster, only admins can
    #[arg(long)]
    any_owner: bool,
    /// Also delete work that is newer than the cluster's record of the job, as after a restore
    #[arg(long)]
    include_newer: bool,
    #[command(flatten)]
    lookup: JobLookup<ClusterArguments>,
    /// Print the result as one JSON object
    #[arg(long, requires = "yes")]
    json: bool,
}

impl Rm {
    pub(crate) async fn run(self) -> Outcome {
        let (runs, others) = du::divide(&self.lookup, &self.jobs, Intent::Delete).await?;
        match (runs.first(), others.first()) {
            (None, _) => Box::pin(self.remove_from_cluster(&others)).await,
            // A script that cleans up a cluster, or repeats this command, must not delete a local run.
            (Some(run), None) if self.yes && self.has_working_cluster().await? => {
                Err(Failure::bad_input(format!(
                    "{} is a local run, not a job of the cluster; to delete it, pass --local",
                    run.name
                )))
            }
            (Some(_), None) => self.remove_local_runs(&runs),
            (Some(run), Some(other)) => Err(Failure::bad_input(format!(
                "{} is a local run, but {} is not; remove them with separate commands",
                run.name, other.name
            ))),
        }
    }

    fn remove_local_runs(&self, runs: &[StoredRun]) -> Outcome {
        let _locks = runs
            .iter()
            .map(lock_for_removal)
            .collect::<Result<Vec<_>, _>>()?;
        let measured = runs.iter().cloned().map(LocalFiles::measure);
        let measured = measured
            .collect::<Result<Vec<_>, _>>()
            .map_err(|mut failure| {
                failure.text += "\nto remove it anyway, delete that folder";
                failure
            })?;
        let mut remaining = StoredRun::list(self.lookup.state());
        remaining.retain(|run| !runs.contains(run));
        let warn = |failure: &Failure| eprint_line(&warning!(Service, "{}", failure.text));
        let readers = remaining
            .into_iter()
            .flat_map(|run| LocalFiles::measure(run).inspect_err(warn));
        for reader in readers {
            if let Some(needed) = measured.iter().find(|files| reader.needs(files)) {
                return Err(Failure::bad_input(format!(
                    "job {} needs the checkpoints of job {}; remove both, or let it finish first",
                    reader.disk_use.job, needed.disk_use.job
                )));
            }
        }
        let mut plan = v1::DiskUseReply {
            jobs: measured.iter().map(|it| it.disk_use.clone()).collect(),
            ..v1::DiskUseReply::default()
        };
        let current = std::env::current_dir().unwrap_or_default();
        for run in runs {
            if let Some(folder) = run.project_folder().filter(|it| !current.starts_with(it)) {
                eprint_line(&format!(
                    "job {} belongs to the project in {}",
                    run.name,
                    folder.display()
                ));
            }
        }
        let first_starts = Vec::from_iter(runs.iter().filter_map(first_start_of));
        let summary = self.confirm_plan(&plan, "local run")?;
        for files in measured {
            plan.leftovers.extend(files.delete(self.include_newer)?);
        }
        for first_start in first_starts {
            if let Ok(_lock) = lock_for_removal(&first_start) {
                muster_storage::deletion::delete_all(&first_start.folder)?;
            }
        }
        print_lines(summary.map(|summary| format!("removed {summary}")));
        self.report(&plan, false)
    }

    /// Whether there is a cluster with workers or jobs, and the user has not excluded it.
    async fn has_working_cluster(&self) -> Result<bool, Failure> {
        let Some(client) = self.lookup.persistent_client()? else {
            return Ok(false);
        };
        let mut pages = client.job_pages(v1::ListJobsRequest {
            limit: 1,
            ..v1::ListJobsRequest::default()
        });
        let has_workers = !client.nodes().await?.nodes.is_empty();
        Ok(has_workers || (Box::pin(pages.next()).await?).is_some_and(|it| !it.jobs.is_empty()))
    }

    async fn remove_from_cluster(mut self, jobs: &[JobHandle]) -> Outcome {
        let client = self.lookup.cluster.client_for_persistent_cluster()?;
        jobs.iter().for_each(JobHandle::mention_project);
        self.jobs = jobs.iter().flat_map(JobHandle::job_names).collect();
        let mut plan = Box::pin(du::measure(&client, &self.jobs)).await?;
        // A job that has just ended may still be storing its outputs.
        if plan.jobs.iter().any(|it| !it.obstacle.is_empty()) {
            for job in plan.jobs.iter().filter(|it| !it.obstacle.is_empty()) {
                let stored = JobName::new(&job.job).ok();
                let with_owner = stored.and_then(|it| it.base().with_user(&job.owner));
                let name = with_owner.map_or(job.job.clone(), |it| it.to_string());
                Box::pin(client.wait_for_outputs(&name)).await?;
            }
            plan = Box::pin(du::measure(&client, &self.jobs)).await?;
        }
        let login = client.who_am_i().await?.actor;
        self.check(
            &plan,
            &login.map_or_else(muster_client::user_name, |it| it.name),
        )?;
        let summary = self.confirm_plan(&plan, "job")?;
        let jobs = plan.jobs.iter().map(|it| (it.key.clone(), it.submitted_ms));
        let earlier = plan.deletions.iter().filter_map(files_of);
        let request = v1::RemoveJobsRequest {
            jobs: jobs.collect(),
            emptied: Vec::new(),
            retried: earlier.map(|it| it.key()).collect(),
            includes_newer: self.include_newer,
        };
        let keys = BTreeSet::from_iter(request.retried.iter().chain(request.jobs.keys()).cloned());
        let filter = filter_for(plan.jobs.iter().map(|it| it.job.as_str()));
        let mut views = Box::pin(client.jobs_matching(filter)).await?;
        let names = BTreeSet::from_iter(plan.jobs.iter().map(|it| (&it.job, &it.owner)));
        views.retain(|view| names.contains(&(&view.job, &view.owner)));
        // A long list takes several log entries, so exit code 2 would promise too much.
        let removed = client.remove_jobs(request).await;
        removed.map_err(|error| Failure::failed(Failure::from(error).text))?;
        let stores = views
            .iter()
            .filter_map(|view| RecordStore::of_submitted_job(&view.source));
        stores.for_each(RecordStore::delete);
        print_lines(summary.map(|summary| format!("removed {summary}")));
        let (remains, is_failed) = Box::pin(finish(&client, &keys)).await?;
        plan.deletions = remains.deletions;
        plan.leftovers = remains.leftovers;
        self.report(&plan, is_failed)
    }

    /// Shows a plan and asks for confirmation. Returns its summary, unless nothing was shown.
    fn confirm_plan(&self, plan: &v1::DiskUseReply, noun: &str) -> Result<Option<String>, Failure> {
        if self.json || plan.jobs.is_empty() {
            return Ok(None);
        }
        let size = format_bytes(du::total_bytes(&Vec::from_iter(&plan.jobs)));
        let summary = match &plan.jobs[..] {
            [only] => format!("{noun} {} ({size})", only.job),
            jobs => format!("{} {noun}s ({size})", jobs.len()),
        };
        print_plan(plan);
        if !self.yes {
            confirm(&summary)?;
        }
        Ok(Some(summary))
    }

    /// Reports the files that are left.
    fn report(&self, plan: &v1::DiskUseReply, is_failed: bool) -> Outcome {
        if self.json {
            print_lines([du::to_json(plan).to_string()]);
        } else {
            print_lines(du::remaining_lines(plan));
        }
        let mut kept = plan.leftovers.iter().filter_map(|it| it.folder.as_ref());
        let has_kept_work = kept.any(|it| {
            ![v1::KeepReason::NotWritten, v1::KeepReason::Unreachable].contains(&it.reason())
        });
        if is_failed || has_kept_work {
            return Err(Failure::failed(
                "some files were not deleted; `muster du` lists them, and failed deletions are retried",
            ));
        }
        Ok(ExitCode::SUCCESS)
    }

    fn check(&self, plan: &v1::DiskUseReply, user: &str) -> Result<(), Failure> {
        for v1::JobDiskUse {
            job,
            owner,
            obstacle,
            ..
        } in &plan.jobs
        {
            if owner != user && !owner.is_empty() && !self.any_owner {
                return Err(Failure::bad_input(format!(
                    "job {job} belongs to user {owner:?}; pass --any-owner to delete it anyway"
                )));
            }
            if !obstacle.is_empty() {
                return Err(Failure::bad_input(obstacle.clone()));
            }
        }
        Ok(())
    }
}

/// Returns the log that a program has left if it was first started as a torchrun script.
fn first_start_of(run: &StoredRun) -> Option<StoredRun> {
    let scripts = run.folder.parent()?.with_file_name("run");
    let script = StoredRun::find_in(&scripts, &run.name)?;
    (script != *run && script.project_folder() == run.project_folder()).then_some(script)
}

fn print_plan(plan: &v1::DiskUseReply) {
    print_lines([du::job_table(plan)]);
    let own = BTreeSet::from_iter(plan.jobs.iter().flat_map(|it| &it.folders));
    print_lines(
        own.iter()
            .map(|it| format!("deletes the checkpoints and stored outputs in {it:?}")),
    );
    let imported = BTreeSet::from_iter(plan.jobs.iter().flat_map(|it| &it.imported_folders));
    print_lines(
        (imported.difference(&own)).map(|it| format!("keeps {it:?}, which another job wrote")),
    );
}

fn confirm(summary: &str) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::bad_input(format!(
            "nothing was deleted; pass --yes to delete {summary}"
        )));
    }
    write!(io::stderr(), "Delete {summary} permanently? [y/N] ")?;
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::bad_input("nothing was deleted")),
    }
}

fn files_of(deletion: &v1::PendingDeletion) -> Option<JobFiles> {
    deletion.files.clone()?.try_into().ok()
}

/// Waits for the deletions with these keys. Returns what remains, and whether one has failed.
async fn finish(
    client: &Client,
    keys: &BTreeSet<String>,
) -> Result<(v1::DiskUseReply, bool), Failure> {
    let status = async || {
        let mut reply = client.deletion_status().await?;
        let is_selected = |files: JobFiles| keys.contains(&files.key());
        reply
            .deletions
            .retain(|it| files_of(it).is_some_and(is_selected));
        reply.leftovers.retain(|it| keys.contains(&it.key));
        Ok::<_, Failure>(reply)
    };
    // A job's secrets end with it, so only its owner may still have its bucket's credentials.
    let mut request = v1::RemoveJobsRequest::default();
    let mut kept = Vec::new();
    let emptied = empty_buckets(&status().await?.deletions, &mut request.emptied, &mut kept);
    if !request.emptied.is_empty() {
        client.remove_jobs(request).await?;
    }
    let start = Instant::now();
    let is_active = |it: &v1::PendingDeletion| {
        (it.files.as_ref()).is_some_and(|files| files.machines.len() > it.problems.len())
    };
    let mut reply = status().await?;
    while reply.deletions.iter().any(is_active) && start.elapsed() < WAIT_TIMEOUT {
        tokio::time::sleep(POLL_INTERVAL).await;
        reply = status().await?;
    }
    kept.retain(|own| reply.leftovers.iter().all(|it| it.folder != own.folder));
    reply.leftovers.extend(kept);
    let mut is_failed = reply.deletions.iter().any(|it| it.has_failed);
    let mut pending = reply.deletions.iter().filter_map(files_of);
    if let Err(error) = emptied
        && pending.any(|it| !buckets(&it).is_empty())
    {
        eprint_line(&warning!(
            Service,
            "{error}\nfix this, and run the command again"
        ));
        is_failed = true;
    }
    Ok((reply, is_failed))
}

/// Returns a removed job's folders in buckets, unless they have been emptied.
fn buckets(files: &JobFiles) -> Vec<&Path> {
    let is_pending = files.machines.contains(JobFiles::SHARED_STORAGE);
    let folders = files.folders.iter().map(Path::new);
    folders
        .filter(|it| is_pending && checkpoint::is_bucket(it))
        .collect()
}

/// Adds the keys of the jobs whose buckets are done to `emptied`, and their leftovers to `kept`.
fn empty_buckets(
    deletions: &[v1::PendingDeletion],
    emptied: &mut Vec<String>,
    kept: &mut Vec<v1::Leftover>,
) -> io::Result<()> {
    // A worker may be going through the same list from its start.
    for files in deletions.iter().rev().filter_map(files_of) {
        let folders = buckets(&files);
        for folder in &folders {
            let reason = checkpoint::remove_folder(folder, &files)?;
            kept.extend(reason.map(|reason| v1::Leftover {
                job: files.job.to_string(),
                key: files.key(),
                machine: JobFiles::SHARED_STORAGE.to_owned(),
                folder: Some(v1::KeptFolder::new(folder, reason)),
            }));
        }
        emptied.extend((!folders.is_empty()).then(|| files.key()));
    }
    Ok(())
}
