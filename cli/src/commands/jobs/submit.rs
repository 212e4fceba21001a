//! `muster submit`: submits a job, or every job of a sweep or an array, to a cluster.

mod array;
pub(crate) mod queue_flags;
pub(crate) mod resource_flags;

use std::collections::BTreeMap;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use clap::builder::ArgPredicate;
use muster_client::{Client, json};
use muster_cluster::job::Override;
use muster_program::jobs::quoted;
use muster_proto::{JobState, v1};

use self::array::Array;
use self::queue_flags::{QueueFlags, check_support, expand_dependencies};
use self::resource_flags::ResourceFlags;
use super::names::{Names, unless_refused};
use crate::commands::train::run::submitted::CommandOptions;
use crate::commands::train::sweep;
use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::jobfile::snapshot::{SnapshotOptions, warn_if_outdated};
use crate::jobfile::{JobArguments, JobRequest, inputs, prepare, read_secrets};
use crate::name_use::NameUse;
use crate::render::output::{eprint_line, escape_control_chars, print_lines};

/// The longest wait for the reason that a submitted job has not started.
const REASON_TIMEOUT: Duration = Duration::from_millis(500);
const REASON_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Submit a job file, a command, a job array or a hyperparameter sweep to a cluster
#[derive(Debug, Args)]
#[command(
    override_usage = "muster submit [OPTIONS] <JOB.toml>\n       \
         muster submit [OPTIONS] -- <COMMAND>...",
    // The default only fills the field, which a command leaves unused.
    mut_arg("file", |arg| arg
        .index(1)
        .required(false)
        .required_unless_present("command")
        .default_value_if("command", ArgPredicate::IsPresent, "-")),
    after_help = "The command returns once the jobs are queued; `muster wait` waits for a job \
         or an array. Each queue option replaces a key of the job file's [queue] section.\n\n\
         Submitting an array again resumes its stopped jobs, and leaves its queued, running and \
         completed jobs as they are.\n\n\
         Examples: muster submit job.toml --coordinator 10.0.0.1:4600\n          \
         muster submit --nproc 4 --gpus 1 -- python train.py --lr 0.1\n          \
         muster submit job.toml --priority 10 --time-limit 2h --after prepare\n          \
         muster submit job.toml --array 0-9%2 --set 'train.seed={index}'"
)]
pub(crate) struct Submit {
    #[command(flatten)]
    job: JobArguments,
    /// Submit the jobs NAME-0, NAME-1, ... for these indices, such as 0-9, 1,4,7 or 0-20:5 (at most
    /// 1000). With %LIMIT, only that many run at a time. The index replaces {index} in --set
    /// values, and programs get it in MUSTER_ARRAY_INDEX
    #[arg(long, value_name = "INDICES[%LIMIT]", value_parser = Array::parse)]
    array: Option<Array>,
    /// Pass this variable of your environment to the job's ranks only, encrypted and masked in
    /// their output; may be repeated. Requires a secure cluster
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    #[command(flatten)]
    snapshot: SnapshotOptions,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// Print the response as JSON, one line per job
    #[arg(long)]
    json: bool,
    /// A program and its arguments, to run in the current directory without a job file
    #[arg(index = 2, last = true, conflicts_with = "file")]
    command: Vec<String>,
    #[command(flatten)]
    resources: ResourceFlags,
    #[command(flatten)]
    queue: QueueFlags,
    #[command(flatten)]
    command_options: CommandOptions,
}

impl Submit {
    pub(crate) async fn run(mut self) -> Outcome {
        self.job.locator.cluster = self.cluster.clone().into();
        self.job.flags = [self.resources.overrides(), self.queue.overrides()].concat();
        self.apply_command()?;
        let mut requests = match &self.array {
            Some(array) => array.jobs(&self.job)?,
            None if sweep::is_sweep(&self.job) => {
                let (_, variants) = sweep::variants(&self.job, Path::new(""))?;
                variants.into_iter().map(|job| job.request).collect()
            }
            None => vec![prepare(&self.job, |_| Ok(None))?],
        };
        let secrets = read_secrets(&self.secret)?;
        let client = self.cluster.client_for_persistent_cluster()?;
        if let Some(first) = requests.first() {
            recommend_secrets(first);
            check_support(&client, &first.job.spec.queue).await?;
        }
        if let [request] = &mut requests[..]
            && self.may_rename()
        {
            avoid_used_names(&client, request).await?;
        }
        let mut names = Names::new(&client);
        for request in &mut requests {
            request.snapshot = Some(self.snapshot);
            expand_dependencies(&mut request.job, &mut names).await?;
        }
        let mut first_queued = None;
        for (index, request) in requests.iter().enumerate() {
            let reply = self.submit(&client, request, &secrets).await;
            let reply = reply.map_err(|failure| self.report_partial(failure, &requests, index))?;
            self.print(&reply);
            if let v1::SubmitStatus::Queued | v1::SubmitStatus::Resumed = reply.status() {
                first_queued.get_or_insert(reply.job);
            }
        }
        if let Some(first) = requests.first() {
            explain_fresh_start(first);
        }
        if let Some(job) = first_queued.filter(|_| !self.json) {
            let _ = tokio::time::timeout(REASON_TIMEOUT, print_wait_reason(&client, &job)).await;
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Generates the job for a command, if there is one.
    fn apply_command(&mut self) -> Result<(), Failure> {
        match &self.command[..] {
            [] if self
                .job
                .file
                .extension()
                .is_some_and(|it| it == "py" || it == "sh") =>
            {
                let file = self.job.file.display();
                return Err(Failure::bad_input(format!(
                    "{file} is a script, not a job file; run `muster submit -- {file}`"
                )));
            }
            [] => {}
            // `--` may also precede a job file.
            [file] if file.ends_with(".toml") => self.job.file = file.into(),
            command => {
                self.command_options.apply(command, &mut self.job)?;
                self.snapshot = self.snapshot.for_current_directory();
                return Ok(());
            }
        }
        if self.command_options != CommandOptions::default() {
            return Err(Failure::bad_input(
                "options such as --name and --nproc apply only to a command, which follows `--`; \
                 with a job file, use --set, as in --set name=NAME or --set workers.max=4",
            ));
        }
        Ok(())
    }

    /// Whether the job is a single command that the user has not named.
    fn may_rename(&self) -> bool {
        let sets_name = |setting: &String| setting.split('=').next().map(str::trim) == Some("name");
        self.job.generated.is_some()
            && self.array.is_none()
            && self.command_options.has_default_name()
            && !self.job.set.iter().any(sets_name)
    }

    async fn submit(
        &self,
        client: &Client,
        request: &JobRequest,
        secrets: &BTreeMap<String, Vec<u8>>,
    ) -> Result<v1::SubmitReply, Failure> {
        Box::pin(super::wait::for_previous_run(client, &request.job.spec)).await?;
        if self.array.is_some()
            && let Some(job) = completed_script(client, request).await?
        {
            return Ok(v1::SubmitReply {
                job,
                status: v1::SubmitStatus::AlreadyFinished.into(),
                ..v1::SubmitReply::default()
            });
        }
        let submit = request.to_proto_for(client).await?;
        let inputs = inputs::upload(client, request).await?;
        let submit = v1::Submit {
            inputs: inputs.clone(),
            ..submit
        };
        let reply = client.submit_with_secrets(submit, secrets.clone()).await?;
        request.report_kept_skips(client, &reply).await;
        if reply.status() == v1::SubmitStatus::AlreadyRunning {
            warn_if_outdated(client, &reply.job, &inputs).await;
        }
        Ok(reply)
    }

    fn print(&self, reply: &v1::SubmitReply) {
        let (job, step) = (&reply.job, reply.step);
        print_lines([match reply.status() {
            status if self.json => {
                let status = json::submitted(status);
                serde_json::json!({ "job": job, "status": status, "step": step }).to_string()
            }
            v1::SubmitStatus::Resumed => format!("job {job} resumes from step {step}"),
            v1::SubmitStatus::AlreadyFinished if step == 0 => {
                format!("job {job} already finished; use --fresh to start over")
            }
            v1::SubmitStatus::AlreadyFinished => {
                format!("job {job} already finished at step {step}; use --fresh to start over")
            }
            v1::SubmitStatus::AlreadyRunning => format!(
                "job {job} is already running; any new rank counts, priority or time limit apply"
            ),
            v1::SubmitStatus::Queued | v1::SubmitStatus::Unspecified => {
                format!("job {job} is queued")
            }
        }]);
    }

    /// Adds the jobs that were submitted to the failure of `requests[index]`. The exit code is then
    /// 1, because 2 would wrongly imply that nothing was changed.
    fn report_partial(&self, failure: Failure, requests: &[JobRequest], index: usize) -> Failure {
        let name = |index: usize| &requests[index].job.spec.name;
        let submitted = match index {
            0 => return failure,
            1 => name(0).to_string(),
            _ => format!("{} to {}", name(0), name(index - 1)),
        };
        let advice = match self.job.fresh {
            true => "with --fresh, leave them out when you submit the rest",
            false => "run the same command to submit the rest",
        };
        Failure::failed(format!(
            "{}\nstopped at job {} after submitting {index} of {} jobs ({submitted}); {advice}",
            failure.text,
            name(index),
            requests.len()
        ))
    }
}

/// Numbers a script's name if the user's job with that name is unfinished, or has the results of
/// another command. A job with checkpoints keeps its name, by which it resumes.
async fn avoid_used_names(client: &Client, request: &mut JobRequest) -> Result<(), Failure> {
    if request.job.spec.restarts.is_none() {
        return Ok(());
    }
    let (base, mut number) = (request.job.spec.name.to_string(), 1);
    loop {
        let spec = &request.job.spec;
        let name_use = Box::pin(NameUse::find(client, spec.name.as_str())).await;
        let Some(NameUse::Own(job)) = unless_refused(name_use)? else {
            break;
        };
        let has_ended = JobState::parse(&job.state).is_some_and(JobState::has_ended);
        if has_ended && job.identity == spec.work.identity {
            break;
        }
        number += 1;
        // A name has at most 63 characters.
        let name = quoted(&format!("{base:.56}-{number}"));
        request
            .job
            .set(&[Override::for_flag("--name", "name", &name)])?;
    }
    Ok(())
}

/// Returns the name of a torchrun-style script that has completed with the same settings. The
/// coordinator would run it again, but an array repeats only its unfinished jobs.
async fn completed_script(
    client: &Client,
    request: &JobRequest,
) -> Result<Option<String>, Failure> {
    let spec = &request.job.spec;
    if request.is_fresh || spec.restarts.is_none() {
        return Ok(None);
    }
    let name_use = Box::pin(NameUse::find(client, spec.name.as_str())).await;
    let Some(NameUse::Own(job)) = unless_refused(name_use)? else {
        return Ok(None);
    };
    let is_done = job.state == JobState::Completed && job.identity == spec.work.identity;
    Ok(is_done.then_some(job.job))
}

/// Waits for the planner's first decision on a job, and prints the reason if the job must wait.
async fn print_wait_reason(client: &Client, job: &str) {
    while let Ok(view) = client.job(job).await
        && view.state == JobState::Queued
    {
        if !view.reason.is_empty() {
            return eprint_line(&format!("job {job} has not started: {}", view.reason));
        }
        tokio::time::sleep(REASON_POLL_INTERVAL).await;
    }
}

/// Prints what `--fresh` does with the files that a program has written itself.
fn explain_fresh_start(request: &JobRequest) {
    let table = request.job.spec.table();
    if let Some(folder) = table.get("program.folder").filter(|_| request.is_fresh) {
        eprint_line(&format!(
            "note: --fresh deletes none of the program's earlier files. A worker without {0} \
             starts in a new working directory, but a program that finds its own checkpoint in {0} \
             or elsewhere still resumes from it",
            escape_control_chars(folder)
        ));
    }
}

/// Prints a notice for each entry of `program.variables` that looks like a secret.
fn recommend_secrets(request: &JobRequest) {
    for name in request.job.spec.table().secret_variable_names() {
        let name = escape_control_chars(&name);
        eprint_line(&format!(
            "warning: {name} looks like a secret, but coordinators store program.variables \
             unencrypted; on a secure cluster, pass it with --secret {name} instead"
        ));
    }
}
