//! Starts the process of one rank, with its account, environment and log. If the job has secrets,
//! the output goes through a second process that masks them.

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use muster_proto::{convert, v1};
use muster_worker_core::agent::process_key;
use tokio::process::{Child, Command};
use tokio::sync::watch;

use crate::account::Account;
use crate::isolation::{Isolation, Refusal};
use crate::limits::{Limiter, Limits, RankGroup, Subgroup};
use crate::masking::MASK_ENV_VAR;
use crate::probe::{Libraries, invoked_name};
use crate::process_handle::ProcessIdentity;
use crate::registry::{ProcessRegistry, TOKEN_ENV_VAR};
use crate::secrets::Secrets;
use crate::shared_work;
use crate::tail::{LogTail, log_path, open_log};

/// The variable that names the log of a rank whose standard error is a pipe.
const LOG_ENV_VAR: &str = "MUSTER_RANK_LOG";

/// The settings for launching rank processes.
#[derive(Clone, Debug)]
pub(crate) struct LaunchOptions {
    pub(crate) program: PathBuf,
    /// The file that contains the address of the rank listener.
    pub(crate) rank_listener: PathBuf,
    /// The address at which other machines reach the ranks.
    pub(crate) host: IpAddr,
    /// The interface that the user has chosen for the ranks, if any.
    pub(crate) interface: Option<String>,
    pub(crate) threads: usize,
    /// Whether ranks inherit standard input. If so, closing it terminates the whole process tree.
    pub(crate) inherits_stdin: bool,
    /// The time that a rank keeps running after it loses its worker daemon.
    pub(crate) orphan_timeout: Duration,
    /// The UUIDs of the GPUs visible to this worker, by index; empty if it offers none.
    pub(crate) gpus: Vec<String>,
    /// The UUIDs of all GPUs that this worker can open, in the order of the PCI bus.
    pub(crate) gpus_by_bus: Vec<String>,
    /// A name for the set of GPUs that this worker can open.
    pub(crate) gpu_set: String,
    /// Whether several ranks may share one GPU.
    pub(crate) shares_gpus: bool,
    pub(crate) logs: PathBuf,
    pub(crate) registry: Arc<ProcessRegistry>,
    pub(crate) limiter: Limiter,
    /// The worker's state directory.
    pub(crate) state_folder: PathBuf,
    /// The system libraries that affect numerical results, as of the worker's registration.
    pub(crate) libraries: Libraries,
    pub(crate) isolation: Isolation,
    /// Whether the ranks make their checkpoint folders private, and refuse those of other users.
    pub(crate) has_private_checkpoints: bool,
    /// The cluster's id; empty until a coordinator has welcomed this worker.
    pub(crate) cluster_id: watch::Sender<Vec<u8>>,
}

impl LaunchOptions {
    /// Whether a job waits if it finds a disk full. A local run fails instead: its user is watching.
    pub(crate) fn waits_for_disk_space(&self) -> bool {
        !self.inherits_stdin
    }
}

/// The inputs that differ between processes.
pub(super) struct Request<'a> {
    pub(super) key: &'a v1::RankKey,
    pub(super) token: &'a str,
    /// The indices of the process's GPUs.
    pub(super) gpus: &'a [u32],
    pub(super) hides_gpus: bool,
    pub(super) limits: Limits,
    /// The account to switch to, if the job does not run under the worker's own.
    pub(super) account: Option<&'a Account>,
    pub(super) secrets: &'a Secrets,
}

/// A rank that has just started.
pub(super) struct Spawned {
    pub(super) rank: Child,
    /// The process that masks the rank's output, if the job has secrets.
    pub(super) mask: Option<Child>,
    pub(super) tail: LogTail,
}

/// Starts a rank.
///
/// # Errors
/// Returns an error if its files cannot be written or a process cannot be started.
pub(super) fn spawn(request: &Request<'_>, launch: &LaunchOptions) -> Result<Spawned, Refusal> {
    let Request {
        key,
        token,
        account,
        ..
    } = *request;
    // The job name is used as a directory name.
    let job = convert::job_name(&key.job).map_err(io::Error::other)?;
    // Record the process before starting it, so that the next daemon knows about every process.
    launch.registry.add(key, token)?;
    // Scratch space is often purged while the worker runs.
    shared_work::prepare(&launch.isolation);
    let process_key = process_key(key);
    let logs = launch.logs.join(job.to_string());
    if account.is_some() {
        // An existing log may belong to another user's earlier job with the same name.
        match fs::remove_file(log_path(&logs, key.process)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            _ => {}
        }
    }
    let log = open_log(&logs, key.process)?;
    let mut output = OwnedFd::from(log.try_clone()?);
    let tail = LogTail::from_end(log, launch.registry.offset_file(&process_key))?;
    // The event loop removes the group when it learns of the exit, or of a failure to start.
    let group = launch.limiter.create(key, request.limits, |warning| {
        tracing::warn!("{warning}");
        // A local run shows its program's output, but not its workers' logs.
        let _ = rustix::io::write(&output, format!("muster: {warning}\n").as_bytes());
    });
    launch.registry.record_group(&process_key, group.clone());
    let mut command = rank_command(request, launch, group.as_ref())?;
    let give_to_job = |output: &OwnedFd| account.map_or(Ok(()), |account| account.own(output));
    give_to_job(&output)?;
    let mut mask = None;
    if !request.secrets.is_empty() {
        let (reader, writer) = io::pipe()?;
        let mut mask_command = job_command("mask", request, launch, None, None)?;
        mask_command
            .env(MASK_ENV_VAR, token)
            .stdin(reader)
            .stdout(output)
            .stderr(Stdio::null());
        // This process exits by itself once the pipe has no writers.
        let child = start(&mut mask_command, account)?;
        let pid = child.id().unwrap_or_default();
        command.env(LOG_ENV_VAR, format!("/proc/{pid}/fd/1"));
        mask = Some(child);
        output = writer.into();
        give_to_job(&output)?;
    }
    command.stdout(output.try_clone()?).stderr(output);
    let rank = start(&mut command, account)?;
    if let Some(process) = rank.id().and_then(ProcessIdentity::from_pid) {
        launch.registry.record_start(&process_key, process);
    }
    Ok(Spawned { rank, mask, tail })
}

/// Starts a process, and explains a failure to switch to `account`.
fn start(command: &mut Command, account: Option<&Account>) -> Result<Child, Refusal> {
    command.spawn().map_err(|error| match account {
        Some(_) if error.kind() == io::ErrorKind::PermissionDenied => Refusal::Permanent(format!(
            "the worker cannot switch to the job's account: {error}; let all users execute the \
             muster binary, or start the worker with --run-as worker"
        )),
        _ => error.into(),
    })
}

/// Returns a command that runs a subcommand under the job's account and with its secrets. A process
/// of another account inherits `inherited`.
fn job_command(
    subcommand: &str,
    request: &Request<'_>,
    launch: &LaunchOptions,
    inherited: Option<File>,
    group: Option<&RankGroup>,
) -> io::Result<Command> {
    let mut command = Command::new(&launch.program);
    if let Some(group) = group {
        group.add(Subgroup::Job, &mut command)?;
    }
    // Keep the program's name, so that users can find the ranks with `ps` or `pgrep`.
    command.arg0(invoked_name()).arg(subcommand);
    command
        .env_remove("MUSTER_TOKEN")
        .env_remove(LOG_ENV_VAR)
        .kill_on_drop(false);
    // Use a separate process group or session, so that signals that a terminal or service manager
    // sends to the daemon's group do not reach the process.
    match request.account {
        Some(account) => account.configure(&mut command, inherited),
        None => {
            command.process_group(0);
        }
    }
    request.secrets.add_to(&mut command);
    Ok(command)
}

fn rank_command(
    request: &Request<'_>,
    launch: &LaunchOptions,
    group: Option<&RankGroup>,
) -> io::Result<Command> {
    let Request { key, token, .. } = *request;
    // Another account cannot enter the state directory.
    let listener = request.account.map(|_| File::open(&launch.rank_listener));
    let listener = listener.transpose()?;
    let listener_path = match &listener {
        Some(file) => format!("/proc/self/fd/{}", file.as_raw_fd()).into(),
        None => launch.rank_listener.clone(),
    };
    let mut command = job_command("rank", request, launch, listener, group)?;
    // The results of built-in models do not depend on this number.
    let threads = request.limits.num_threads().unwrap_or(launch.threads);
    command
        .env("MUSTER_RANK_DOOR", listener_path)
        .env(
            "MUSTER_RANK_ORPHAN_MS",
            launch.orphan_timeout.as_millis().to_string(),
        )
        .env("MUSTER_RANK_HOST", launch.host.to_string())
        .env(TOKEN_ENV_VAR, token)
        .env("MUSTER_RANK_JOB", &key.job)
        .env("MUSTER_RANK_HISTORY", key.history.to_string())
        .env("MUSTER_RANK_GENERATION", key.generation.to_string())
        .env("MUSTER_RANK_RANK", key.rank.to_string())
        .env("MUSTER_RANK_PROCESS", key.process.to_string())
        .env("RAYON_NUM_THREADS", threads.to_string())
        .stdin(if launch.inherits_stdin {
            Stdio::inherit()
        } else {
            Stdio::null()
        });
    if let Some(interface) = &launch.interface {
        command.env("MUSTER_INTERFACE", interface);
    }
    if launch.has_private_checkpoints {
        command.env("MUSTER_RANK_PRIVATE", "1");
    }
    // A program may overwrite `CUDA_VISIBLE_DEVICES`, so a private variable repeats its value.
    command.env_remove("MUSTER_RANK_GPUS");
    command.env_remove("MUSTER_RANK_GPU_NUMBERS");
    if request.hides_gpus {
        command
            .env("CUDA_VISIBLE_DEVICES", "")
            .env("MUSTER_RANK_GPUS", "");
    } else if !request.gpus.is_empty() {
        // Expose only the rank's own GPUs, regardless of CUDA's device order. Every rank then sees
        // its GPU at index 0, so kernel caches keyed by device index work for all GPUs.
        let uuids = gpu_uuids(request.gpus, launch)?;
        // A MIG instance has no number.
        let number = |uuid| {
            Some(
                launch
                    .gpus_by_bus
                    .iter()
                    .position(|it| it == uuid)?
                    .to_string(),
            )
        };
        if let Some(numbers) = uuids.iter().map(number).collect::<Option<Vec<_>>>() {
            command.env("MUSTER_RANK_GPU_NUMBERS", numbers.join(","));
        }
        let uuids = uuids.join(",");
        command
            .env("CUDA_VISIBLE_DEVICES", &uuids)
            .env("MUSTER_RANK_GPUS", &uuids)
            .env("MUSTER_RANK_GPU_SET", &launch.gpu_set)
            .env("MUSTER_RANK_CUDA", "0");
    }
    if launch.shares_gpus {
        // NCCL rejects two ranks of one host on the same GPU, so give each rank its own host id.
        command
            .env("NCCL_HOSTID", format!("muster-{}-{}", key.job, key.process))
            .env("NCCL_NET", "Socket")
            .env("NCCL_SOCKET_IFNAME", "lo");
    }
    if launch.inherits_stdin {
        command.env("MUSTER_TREE", "1");
    }
    Ok(command)
}

fn gpu_uuids(indices: &[u32], launch: &LaunchOptions) -> io::Result<Vec<String>> {
    let uuid = |index: &u32| {
        launch.gpus.get(*index as usize).cloned().ok_or_else(|| {
            let num_gpus = launch.gpus.len();
            io::Error::other(format!(
                "it was assigned GPU {index}, but this worker sees {num_gpus} (indices start \
                 at 0)"
            ))
        })
    };
    indices.iter().map(uuid).collect()
}
