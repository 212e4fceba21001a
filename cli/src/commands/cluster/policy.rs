//! `muster policy`: sets, prints and removes the queue policy, and tries its retention limits.

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use muster_cluster::job::JobDraft;
use muster_cluster::policy::{Policy, Retention};
use muster_proto::v1;
use serde_json::{Map, Value, json};

use crate::connect::{ClusterArguments, ReadArguments};
use crate::failure::{Failure, Outcome};
use crate::render::output::{eprint_line, escape_control_chars, print_lines};
use crate::render::show::table;

/// Set or show the queue policy: teams, quotas, fair share and retention
#[derive(Debug, Args)]
pub(crate) struct PolicyCommand {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    Set(Set),
    Show(Show),
    DryRun(DryRun),
    /// Remove the policy, so that jobs start by priority and then in submission order
    Clear(Change),
}

/// Replace the policy with the contents of a file
#[derive(Debug, Args)]
#[command(after_help = "\
The policy applies at once, also to running jobs. On a secure cluster, only an admin can set it.
Every key is optional:

  fair_share = true          # order jobs by past usage; default: true if there are teams
  half_life = \"7d\"           # time after which past usage counts half
  min_run_time = \"60s\"       # time for which a job runs before it can be suspended
  grace_period = \"10m\"       # time after which a job that does not stop is killed
  max_priority = 0           # highest priority that a user may request
  max_jobs_per_user = 5000   # queued and running jobs
  default_time_limit = \"8h\"  # for jobs without a time limit; default: the maximum
  max_time_limit = \"3d\"      # longest time limit that a user may request
  login_lifetime = \"30d\"     # age at which the logins and tokens of users expire

  [teams.vision]
  quota = 8                  # guaranteed devices, which others borrow while they are idle
  cap = 16                   # most devices in use at a time
  weight = 2                 # fair share, relative to the other teams
  members = [\"ada\", \"bob\"]   # default: everyone may submit to the team

  [users.ada]
  max_priority = 100

  [resources]                # per rank, for jobs that request none
  default_cpus = 1
  default_memory = \"4GiB\"
  hide_gpus = true           # ranks on CPU slots see no GPUs

  [idle_gpus]                # for jobs whose GPUs all stay idle
  timeout = \"30m\"            # required in this table
  action = \"suspend\"         # until `muster release`; \"stop\" ends the job
  max_utilization = 0.0      # highest utilization that counts as idle, from 0 to 1

  [retention]                # removes finished jobs, with their events and logs
  max_age = \"30d\"
  max_size = \"20GB\"
  max_size_grace = \"24h\"     # time after a job's end before max_size applies to it
  delete_files = false       # true also deletes their checkpoints and outputs

`muster policy dry-run POLICY.toml` first shows which jobs its retention limits would remove.

Example: muster policy set policy.toml")]
struct Set {
    /// The policy file
    #[arg(value_name = "POLICY.toml")]
    file: PathBuf,
    #[command(flatten)]
    change: Change,
}

#[derive(Debug, Args)]
struct Change {
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print the response as JSON
    #[arg(long)]
    json: bool,
}

/// Print the policy file as it was set
#[derive(Debug, Args)]
struct Show {
    #[command(flatten)]
    cluster: ReadArguments,
    /// Print the values in effect as JSON, including the defaults
    #[arg(long)]
    json: bool,
}

/// Show which jobs retention would remove now, and why, without removing any
#[derive(Debug, Args)]
#[command(
    after_help = "On a secure cluster, only an admin can run this.\n\nExample: muster policy dry-run policy.toml"
)]
struct DryRun {
    /// A policy file to try [default: the current policy]
    #[arg(value_name = "POLICY.toml")]
    file: Option<PathBuf>,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

impl PolicyCommand {
    pub(crate) async fn run(self) -> Outcome {
        match self.action {
            Action::Set(Set { file, change }) => change.apply(Some(read_policy(&file)?)).await?,
            Action::Clear(change) => change.apply(None).await?,
            Action::Show(show) => show.print().await?,
            Action::DryRun(dry_run) => dry_run.print().await?,
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Change {
    async fn apply(self, text: Option<String>) -> Result<(), Failure> {
        let message = match text {
            Some(_) => "the queue policy is set",
            None => "the queue policy is removed",
        };
        let client = self.cluster.client_for_persistent_cluster()?;
        let notes = client.set_policy(text).await?.notes;
        if self.json {
            print_lines([json!({ "message": message, "notes": notes }).to_string()]);
        } else {
            print_lines([message.to_owned()]);
            print_lines(notes.iter().map(|note| format!("note: {note}")));
        }
        Ok(())
    }
}

impl Show {
    async fn print(self) -> Result<(), Failure> {
        let policy = self.cluster.client()?.policy().await?;
        if self.json {
            print_lines([to_json(&policy).to_string()]);
        } else if let Some(text) = &policy.text {
            print_lines(text.lines().map(str::to_owned));
        } else {
            eprint_line("no queue policy is set; see `muster policy set --help`");
        }
        Ok(())
    }
}

impl DryRun {
    async fn print(self) -> Result<(), Failure> {
        let text = self.file.as_deref().map(read_policy).transpose()?;
        let client = self.cluster.client_for_persistent_cluster()?;
        let plan = client.plan_retention(text).await?;
        if self.json {
            let list = |verdicts: &[v1::RetentionVerdict]| -> Value {
                let objects = verdicts.iter();
                objects
                    .map(|it| json!({ "job": it.job, "owner": it.owner, "reason": it.reason }))
                    .collect()
            };
            let value = json!({
                "removed": list(&plan.removed),
                "kept": list(&plan.kept),
                "delete_files": plan.deletes_files,
            });
            print_lines([value.to_string()]);
            return Ok(());
        }
        let removed = plan.removed.iter().map(|it| (it, "remove"));
        let verdicts = removed.chain(plan.kept.iter().map(|it| (it, "keep")));
        let rows = Vec::from_iter(verdicts.map(|(it, action)| {
            [&it.job, &it.owner, action, &it.reason]
                .map(escape_control_chars)
                .to_vec()
        }));
        if !rows.is_empty() {
            print_lines([table(&["JOB", "OWNER", "ACTION", "REASON"], &rows)]);
        }
        let jobs = match plan.removed.len() {
            1 => "1 job".to_owned(),
            count => format!("{count} jobs"),
        };
        let files = if plan.deletes_files {
            "and would delete checkpoints, outputs and working directories"
        } else {
            "and would keep checkpoints, outputs and working directories"
        };
        print_lines([format!(
            "retention would remove {jobs} now, {files}; nothing was changed"
        )]);
        Ok(())
    }
}

/// Reads a policy file, and validates it here so that errors name the file.
fn read_policy(path: &Path) -> Result<String, Failure> {
    let name = path.display().to_string();
    let invalid = |problem: &dyn std::fmt::Display| {
        Failure::bad_input(format!(
            "{name}: {problem}; expected a policy file, as in `muster policy set --help`"
        ))
    };
    let limit = JobDraft::MAX_BYTES as u64 + 1;
    let mut bytes = Vec::new();
    std::fs::File::open(path)
        .and_then(|file| file.take(limit).read_to_end(&mut bytes))
        .map_err(|error| invalid(&error))?;
    if bytes.len() as u64 == limit {
        return Err(invalid(&"the file is larger than 1 MiB"));
    }
    let text = muster_data::decode_text(&bytes).map_err(|problem| invalid(&problem))?;
    Policy::parse(&text, &name)?;
    Ok(text)
}

fn to_json(policy: &v1::Policy) -> Value {
    let seconds = |ms: u64| std::time::Duration::from_millis(ms).as_secs_f64();
    let teams = policy.teams.iter().map(|(name, team)| {
        let team = json!({
            "quota": team.quota,
            "cap": team.cap,
            "weight": team.weight,
            "members": team.members,
        });
        (name.clone(), team)
    });
    let users = policy.user_priorities.iter();
    let users = users.map(|(name, max)| (name.clone(), json!({ "max_priority": max })));
    let size_grace_ms = policy
        .retention_size_grace_ms
        .unwrap_or(Retention::DEFAULT_SIZE_GRACE_MS);
    json!({
        "text": policy.text,
        "fair_share": policy.fair_share,
        "half_life_s": seconds(policy.half_life_ms),
        "min_run_time_s": seconds(policy.min_run_ms),
        "grace_period_s": seconds(policy.grace_ms),
        "max_priority": policy.max_priority,
        "max_jobs_per_user": policy.max_jobs_per_user,
        "default_time_limit_s": policy.default_time_limit_ms.map(seconds),
        "max_time_limit_s": policy.max_time_limit_ms.map(seconds),
        "resources": {
            "default_cpus": policy.default_millicpus.map(|millicpus| millicpus as f64 / 1000.0),
            "default_memory_bytes": policy.default_memory_bytes,
            "hide_gpus": policy.hide_gpus,
        },
        "idle_gpus": policy.idle_gpus.map(|limit| json!({
            "timeout_s": seconds(limit.timeout_ms),
            "action": if limit.stops { "stop" } else { "suspend" },
            "max_utilization": limit.max_utilization,
        })),
        "teams": teams.collect::<Map<_, _>>(),
        "users": users.collect::<Map<_, _>>(),
        "retention": {
            "max_age_s": policy.retention_max_age_ms.map(seconds),
            "max_bytes": policy.retention_max_bytes,
            "max_size_grace_s": seconds(size_grace_ms),
            "delete_files": policy.retention_deletes_files,
        },
    })
}
