//! `muster du`: shows the disk use of jobs, users and local runs.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::process::ExitCode;

use clap::Args;
use muster_client::Client;
use muster_cluster::partition::format_bytes;
use muster_cluster::retirement::KeepReason;
use muster_program::snapshot::name_some;
use muster_proto::v1;
use muster_runs::notice::warning;
use muster_runs::stored_run::StoredRun;
use serde_json::{Value, json};

use super::local_files::LocalFiles;
use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::job_handle::{Intent, JobHandle, JobLookup};
use crate::render::output::{eprint_line, escape_control_chars, print_lines};
use crate::render::show::table;

const SIZE_TITLES: [&str; 5] = ["CHECKPOINTS", "WORK DIRS", "INPUTS", "HISTORY", "TOTAL"];
const SIZE_FIELDS: [&str; 5] = [
    "checkpoint_bytes",
    "work_bytes",
    "input_bytes",
    "history_bytes",
    "total_bytes",
];

/// Show the disk use of jobs, users and local runs
#[derive(Debug, Args)]
#[command(
    after_help = "CHECKPOINTS includes stored outputs. INPUTS is code, data and a share of the \
         cached container image. HISTORY is events and logs.\n\nExample: muster du"
)]
pub(crate) struct Du {
    /// The names of jobs, job arrays or sweeps [default: all jobs]
    jobs: Vec<String>,
    #[command(flatten)]
    lookup: JobLookup<ClusterArguments>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

impl Du {
    pub(crate) async fn run(self) -> Outcome {
        let (runs, names) = if self.jobs.is_empty() {
            (StoredRun::list(self.lookup.state()), Vec::new())
        } else {
            let (runs, others) = divide(&self.lookup, &self.jobs, Intent::Read).await?;
            (runs, others.iter().flat_map(JobHandle::job_names).collect())
        };
        let mut local = measure_local_runs(runs);
        let asks_cluster = if self.jobs.is_empty() {
            !self.lookup.local
                && (local.jobs.is_empty() || self.lookup.persistent_client()?.is_some())
        } else {
            !names.is_empty()
        };
        let reply = if asks_cluster {
            let client = self.lookup.cluster.client_for_persistent_cluster()?;
            Box::pin(measure(&client, &names)).await?
        } else {
            std::mem::take(&mut local)
        };
        let mut users: BTreeMap<&str, Vec<&v1::JobDiskUse>> = BTreeMap::new();
        for job in &reply.jobs {
            users.entry(&job.owner).or_default().push(job);
        }
        if self.json {
            let mut value = to_json(&reply);
            let users = users.iter();
            value["users"] = users
                .map(|(user, jobs)| with_sizes(json!({ "user": user, "jobs": jobs.len() }), jobs))
                .collect();
            if !local.jobs.is_empty() {
                value["local_runs"] = to_json(&local)["jobs"].take();
            }
            print_lines([value.to_string()]);
            return Ok(ExitCode::SUCCESS);
        }
        let rows = users
            .iter()
            .map(|(user, jobs)| row(&[user, &jobs.len().to_string()], jobs));
        let users = table(
            &[&["USER", "JOBS"][..], &SIZE_TITLES].concat(),
            &Vec::from_iter(rows),
        );
        let mut tables = Vec::new();
        if !reply.jobs.is_empty() {
            tables.extend([job_table(&reply), users]);
        }
        if !local.jobs.is_empty() {
            tables.push(format!("local runs:\n{}", job_table(&local)));
        }
        print_lines([if tables.is_empty() {
            "no jobs".to_owned()
        } else {
            tables.join("\n\n")
        }]);
        print_lines(remaining_lines(&reply));
        Ok(ExitCode::SUCCESS)
    }
}

/// Divides names into local runs and a cluster's jobs.
pub(super) async fn divide(
    lookup: &JobLookup<ClusterArguments>,
    names: &[String],
    intent: Intent,
) -> Result<(Vec<StoredRun>, Vec<JobHandle>), Failure> {
    let mut runs = Vec::new();
    let mut others = Vec::new();
    for job in lookup.resolve_each(names, None, intent).await? {
        match job.local_run() {
            Some(run) if runs.contains(run) => {}
            Some(run) => runs.push(run.clone()),
            None if job.is_local() => {
                return Err(Failure::bad_input(format!(
                    "the local run {} is in another state directory; specify it with --state",
                    job.name
                )));
            }
            None => others.push(job),
        }
    }
    Ok((runs, others))
}

fn measure_local_runs(runs: Vec<StoredRun>) -> v1::DiskUseReply {
    let mut reply = v1::DiskUseReply::default();
    for run in runs {
        match LocalFiles::measure(run) {
            Ok(files) => reply.jobs.push(files.disk_use),
            Err(failure) => eprint_line(&warning!(Service, "{}", failure.text)),
        }
    }
    reply.jobs.sort_by_key(|job| Reverse(total_bytes(&[job])));
    reply
}

/// Measures these jobs, or all jobs. The largest is first.
pub(super) async fn measure(client: &Client, jobs: &[String]) -> Result<v1::DiskUseReply, Failure> {
    let mut reply = client.disk_use(jobs.to_vec()).await?;
    reply.jobs.sort_by_key(|job| Reverse(total_bytes(&[job])));
    Ok(reply)
}

pub(super) fn job_table(reply: &v1::DiskUseReply) -> String {
    let rows = (reply.jobs.iter()).map(|it| row(&[&it.job, &it.owner, &it.state], &[it]));
    let header = [&["JOB", "OWNER", "STATE"][..], &SIZE_TITLES].concat();
    let text = table(&header, &Vec::from_iter(rows));
    match &reply.unmeasured_workers[..] {
        [] => text,
        workers => format!(
            "{text}\nthe files on {} could not be measured",
            name_some(workers)
        ),
    }
}

/// Describes the files of removed jobs that still exist.
pub(super) fn remaining_lines(reply: &v1::DiskUseReply) -> Vec<String> {
    let kept = reply.leftovers.iter().filter_map(|it| {
        let folder = it.folder.as_ref()?;
        let reason = KeepReason::from(folder.reason());
        Some(format!(
            "{} kept {:?} of {}: {reason}",
            it.machine, folder.path, it.job
        ))
    });
    kept.chain(pending_lines(&reply.deletions)).collect()
}

fn pending_lines(deletions: &[v1::PendingDeletion]) -> Vec<String> {
    let mut machines: BTreeMap<&str, (Vec<&str>, Option<&String>)> = BTreeMap::new();
    for v1::PendingDeletion {
        files, problems, ..
    } in deletions
    {
        let Some(files) = files else { continue };
        for machine in &files.machines {
            let (jobs, problem) = machines.entry(machine).or_default();
            jobs.push(&files.job);
            *problem = problem.or(problems.get(machine));
        }
    }
    let lines = machines.iter().map(|(machine, (jobs, problem))| {
        let problem =
            escape_control_chars(problem.map_or("they are being deleted", String::as_str));
        format!(
            "{machine} may still have files of {}: {problem}",
            name_some(jobs)
        )
    });
    lines.collect()
}

pub(super) fn to_json(reply: &v1::DiskUseReply) -> Value {
    let jobs = reply.jobs.iter().map(|it| {
        let job = json!({
            "job": it.job,
            "owner": it.owner,
            "state": it.state,
            "image_bytes": it.image_bytes,
            "folders": it.folders,
            "imported_folders": it.imported_folders,
        });
        with_sizes(job, &[it])
    });
    let pending = reply.deletions.iter().filter_map(|it| {
        let files = it.files.as_ref()?;
        Some(json!({
            "job": files.job,
            "machines": files.machines,
            "problems": it.problems,
            "failed": it.has_failed,
        }))
    });
    let kept = reply.leftovers.iter().filter_map(|it| {
        let folder = it.folder.as_ref()?;
        let reason = match folder.reason() {
            v1::KeepReason::NotWritten => "not_written",
            v1::KeepReason::Newer => "newer",
            v1::KeepReason::OtherJob => "other_job",
            v1::KeepReason::Unreachable => "unreachable",
            v1::KeepReason::NoAccount => "no_account",
        };
        Some(json!({ "job": it.job, "machine": it.machine, "path": folder.path, "reason": reason }))
    });
    json!({
        "jobs": Vec::from_iter(jobs),
        "pending_deletions": Vec::from_iter(pending),
        "kept": Vec::from_iter(kept),
        "unmeasured_workers": reply.unmeasured_workers,
    })
}

pub(super) fn total_bytes(jobs: &[&v1::JobDiskUse]) -> u64 {
    let [.., total] = sizes(jobs);
    total
}

fn sizes(jobs: &[&v1::JobDiskUse]) -> [u64; 5] {
    let mut sums = [0u64; 5];
    for job in jobs {
        let parts = [
            job.checkpoint_bytes,
            job.work_bytes,
            job.input_bytes.saturating_add(job.image_bytes),
            job.history_bytes,
        ];
        let total = parts.into_iter().fold(0, u64::saturating_add);
        for (sum, bytes) in sums.iter_mut().zip(parts.into_iter().chain([total])) {
            *sum = sum.saturating_add(bytes);
        }
    }
    sums
}

fn row(cells: &[&str], jobs: &[&v1::JobDiskUse]) -> Vec<String> {
    let cells = cells.iter().map(|cell| escape_control_chars(cell));
    cells.chain(sizes(jobs).map(format_bytes)).collect()
}

fn with_sizes(mut object: Value, jobs: &[&v1::JobDiskUse]) -> Value {
    for (field, bytes) in SIZE_FIELDS.into_iter().zip(sizes(jobs)) {
        object[field] = bytes.into();
    }
    object
}
