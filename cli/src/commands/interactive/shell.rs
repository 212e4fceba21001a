//! `muster shell`: queues a job that only holds resources, runs a shell in it, and cancels it when
//! the shell ends.

use std::time::Duration;

use clap::Args;
use muster_client::{Client, Error};
use muster_cluster::job::source;
use muster_cluster::quantity::format_duration_ms;
use muster_local::identity::secret;
use muster_program::launch::request::{EnvironmentRequest, ProgramRequest};
use muster_proto::{JobState, v1};
use muster_runs::notice::warning;
use muster_runs::request::{JobRequest, inputs};

use super::attach::{self, describe_state};
use super::interrupts::{Interrupts, exit_code};
use crate::commands::jobs::submit::queue_flags::{QueueFlags, expand_dependencies};
use crate::commands::jobs::submit::resource_flags::ResourceFlags;
use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::job_handle::Dependencies;
use crate::jobfile::image::ImageOptions;
use crate::jobfile::{JobArguments, SnapshotArguments, prepare, read_secrets};
use crate::render::output::eprint_line;

const DEFAULT_TIME_LIMIT_MS: u64 = 2 * 60 * 60 * 1000;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The job's own program. Not every `sleep` accepts `infinity`.
const PLACEHOLDER: [&str; 2] = ["sleep", "2147483647"];

/// Queue an interactive job, and open a shell in it
#[derive(Debug, Args)]
#[command(
    mut_arg("time_limit", |arg| arg.help(
        "Running time, such as 90m or 8h, after which the shell is closed [default: 2h, or the \
         policy's maximum if that is lower]"
    )),
    after_help = "The job is cancelled when the shell ends. The current directory is sent to the \
         worker as by `muster submit`, unless it is or contains your home directory.\n\n\
         Examples: muster shell --gpus 1\n          \
         muster shell --cpus 4 --memory 16GiB --time-limit 8h -- ipython\n\n\
         Exit code: that of the shell, or 128 plus the signal that ended it; 1 the job did not \
         start, 2 refused, 255 disconnected."
)]
pub(crate) struct Shell {
    /// Use a virtual environment that the worker builds with uv from this requirements file or uv
    /// project
    #[arg(long, value_name = "PATH", conflicts_with = "image")]
    requirements: Option<String>,
    #[command(flatten)]
    image: ImageOptions,
    /// Pass this variable of your environment to the shell, encrypted; may be repeated. Requires a
    /// secure cluster
    #[arg(long, value_name = "NAME")]
    secret: Vec<String>,
    /// Send no files. A worker without the current directory starts the shell in an empty one
    #[arg(long, conflicts_with = "requirements")]
    no_snapshot: bool,
    #[command(flatten)]
    snapshot: SnapshotArguments,
    /// Use pipes even in a terminal
    #[arg(long, short = 'T')]
    no_tty: bool,
    #[command(flatten)]
    cluster: ClusterArguments,
    /// The program and its arguments [default: the job's SHELL, or bash]
    #[arg(last = true)]
    command: Vec<String>,
    #[command(flatten)]
    resources: ResourceFlags,
    #[command(flatten)]
    queue: QueueFlags,
}

impl Shell {
    pub(crate) async fn run(self) -> Outcome {
        let secrets = read_secrets(&self.secret)?;
        let client = self.cluster.client_for_persistent_cluster()?;
        let max_ms = client.policy().await?.max_time_limit_ms.unwrap_or(u64::MAX);
        let mut request = self.job(DEFAULT_TIME_LIMIT_MS.min(max_ms))?;
        expand_dependencies(&mut request.job, &mut Dependencies::new(&client)).await?;
        let mut submit = request.to_proto()?;
        submit.inputs = inputs::upload(&client, &request).await?;
        submit
            .source
            .insert(source::SHELL.to_owned(), true.to_string());
        // From here on, a signal takes effect only once the job can be cancelled.
        let mut interrupts = Interrupts::new()?;
        let job = client.submit_with_secrets(submit, secrets).await?.job;
        let outcome = self.open(&client, &job, &mut interrupts).await;
        release(&client, &job).await;
        outcome
    }

    fn job(&self, default_time_limit_ms: u64) -> Result<JobRequest, Failure> {
        let time_limit = format_duration_ms(default_time_limit_ms);
        let program = ProgramRequest {
            name: Some(format!("shell-{}", &secret()?[..8])),
            command: PLACEHOLDER.map(str::to_owned).to_vec(),
            max_ranks: 1,
            environment: EnvironmentRequest {
                requirements: self.requirements.clone(),
                ..self.image.to_environment()
            },
            max_restarts: Some(0),
            hang_timeout: Some("off".to_owned()),
            time_limit: Some(time_limit),
            ..ProgramRequest::default()
        };
        let mut arguments = JobArguments {
            flags: [self.resources.overrides(), self.queue.overrides()].concat(),
            ..JobArguments::default()
        };
        arguments.use_generated(program.to_draft());
        let mut request = prepare(&arguments, |_| Ok(None))?;
        request.snapshot = Some(if self.no_snapshot {
            self.snapshot.options.without_files()
        } else {
            self.snapshot.options.for_current_directory()
        });
        Ok(request)
    }

    async fn open(&self, client: &Client, job: &str, interrupts: &mut Interrupts) -> Outcome {
        let view = tokio::select! {
            view = wait_until_running(client, job) => view?,
            signal = interrupts.next() => return Ok(exit_code(signal)),
        };
        let worker = view
            .ranks
            .first()
            .map_or("a worker", |rank| rank.worker.as_str());
        let limit_ms = view.queue.as_ref().and_then(|queue| queue.time_limit_ms);
        let limit = limit_ms.map_or_else(|| "none".to_owned(), format_duration_ms);
        eprint_line(&format!(
            "job {job} is running on {worker}; time limit: {limit}"
        ));
        let request = v1::ExecRequest {
            job: job.to_owned(),
            command: self.command.clone(),
            cancels_job: true,
            ..v1::ExecRequest::default()
        };
        attach::run(client, request, !self.no_tty, interrupts).await
    }
}

/// Waits until the job's rank has started, and prints each new reason for the wait.
async fn wait_until_running(client: &Client, job: &str) -> Result<v1::JobView, Failure> {
    let mut printed = String::new();
    loop {
        let view = client.job(job).await?;
        // A rank is ready once it has its code and its Python environment.
        let is_ready = |rank: &v1::RankView| matches!(rank.state.as_str(), "ready" | "running");
        match JobState::parse(&view.state) {
            Some(JobState::Running) if view.ranks.iter().any(is_ready) => return Ok(view),
            Some(state) if state.has_ended() => {
                let state = describe_state(&view);
                return Err(Failure::failed(format!(
                    "cannot open a shell in job {job}: {state}"
                )));
            }
            _ => {}
        }
        let reason = match view.ranks.first() {
            Some(rank) if view.reason.is_empty() => {
                format!("worker {} is preparing it", rank.worker)
            }
            _ => view.reason,
        };
        if !reason.is_empty() && reason != printed {
            printed = reason;
            eprint_line(&format!("job {job} has not started: {printed}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Cancels the job. The leader does so too, but only after a delay if the shell was not open.
async fn release(client: &Client, job: &str) {
    match client.stop(job, v1::StopReason::Cancelled).await {
        Ok(_) => eprint_line(&format!("job {job} is cancelled")),
        // The job has already ended, or the login was revoked.
        Err(Error::Refused { .. }) => {}
        Err(_) => eprint_line(&warning!(
            Service,
            "no coordinator responded, so job {job} may keep its resources until its time \
             limit; run `muster cancel {job}`"
        )),
    }
}
