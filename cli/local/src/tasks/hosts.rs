//! Launches a multi-machine run over ssh, for use without a batch system. This process is the first
//! task (task 0) of the run, and starts one more task (a `muster` process) on each host.

use std::process::Stdio;
use std::time::Duration;

use muster_runs::failure::Failure;
use muster_runs::text::shell_quote;
use muster_security::logins::LOGIN_ENV_VAR;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use super::task::{Task, ports};
use crate::identity::{TOKEN_ENV_VAR, machine_name, secret};

/// The variables forwarded to remote tasks, so that they find the same programs and state.
const FORWARDED_VARIABLES: [&str; 5] = [
    "PATH",
    "LD_LIBRARY_PATH",
    "VIRTUAL_ENV",
    "CUDA_PATH",
    "CUDA_HOME",
];

/// The prefixes of further forwarded variables, which configure libraries. `CUDA_` is excluded
/// because `CUDA_VISIBLE_DEVICES` describes one machine.
const FORWARDED_PREFIXES: [&str; 11] = [
    "MUSTER_", "PYTHON", "TORCH_", "PYTORCH_", "NCCL_", "GLOO_", "CUBLAS_", "OMP_", "MKL_",
    "OTEL_", "HF_",
];

/// The prefixes of the variables that Muster sets for its own child processes, or that hold the
/// user's credentials for a cluster.
const INTERNAL_PREFIXES: [&str; 7] = [
    LOGIN_ENV_VAR,
    TOKEN_ENV_VAR,
    TASK_ENV_VAR,
    "MUSTER_RANK_",
    "MUSTER_TREE",
    "MUSTER_NODE",
    "MUSTER_PROGRAM",
];

/// The environment variable that holds a remote process's [`Task`], as JSON.
const TASK_ENV_VAR: &str = "MUSTER_TASK";

/// The variable in which sshd provides the client's address.
const SSH_CONNECTION_ENV_VAR: &str = "SSH_CONNECTION";

/// Returns the description of task 0 for a run with these additional hosts.
pub(super) fn first_task(hosts: &[String]) -> Result<Task, Failure> {
    if let Some(host) = hosts.iter().find(|host| {
        host.starts_with('-') || host.chars().any(char::is_whitespace) || host.is_empty()
    }) {
        return Err(Failure::bad_input(format!(
            "--hosts: {host:?} is not a valid host; use ssh host names, such as --hosts \
             gpu2,gpu3"
        )));
    }
    // The step name tells this run from others that use the same ports.
    let step = secret()?;
    Ok(Task {
        number: 0,
        num_tasks: u32::try_from(hosts.len()).map_or(u32::MAX, |number| number.saturating_add(1)),
        local_index: 0,
        ports: ports(u64::from(std::process::id())),
        step,
        // Remote tasks also try the ssh client's address, but that may belong to a jump host.
        hosts: vec![machine_name()],
    })
}

/// Returns the task passed to this process in its environment, if any.
pub(super) fn task_from_env() -> Result<Option<Task>, String> {
    let Ok(text) = std::env::var(TASK_ENV_VAR) else {
        return Ok(None);
    };
    let task = serde_json::from_str(&text);
    let mut task: Task = task.map_err(|error| format!("{TASK_ENV_VAR} is {text:?}: {error}"))?;
    let connection = std::env::var(SSH_CONNECTION_ENV_VAR).unwrap_or_default();
    task.hosts
        .extend(connection.split(' ').next().map(str::to_owned));
    Ok(Some(task))
}

/// Whether a shell accepts this variable name.
fn is_variable_name(name: &str) -> bool {
    let is_valid = |c: char| c.is_ascii_alphanumeric() || c == '_';
    name.starts_with(|c: char| !c.is_ascii_digit()) && name.chars().all(is_valid)
}

/// Returns the shell commands that export the forwarded part of `environment`.
fn export_commands(
    environment: &[(String, String)],
    exports: &[String],
) -> Result<String, Failure> {
    for name in exports {
        if !is_variable_name(name) || environment.iter().all(|(other, _)| other != name) {
            return Err(Failure::bad_input(format!(
                "--export: {name:?} is not the name of a variable in this environment"
            )));
        }
    }
    let forwarded = environment.iter().filter(|(name, _)| {
        let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| name.starts_with(prefix));
        let is_default = FORWARDED_VARIABLES.contains(&name.as_str())
            || has_prefix(&FORWARDED_PREFIXES) && !has_prefix(&INTERNAL_PREFIXES);
        is_variable_name(name) && (is_default || exports.contains(name))
    });
    let commands = forwarded.map(|(name, value)| format!("export {name}={}\n", shell_quote(value)));
    Ok(commands.collect())
}

/// Starts one task on each host. `exports` names additional variables to forward. `token` is the
/// run's secret, in hex.
pub(super) fn start(
    hosts: &[String],
    exports: &[String],
    first: &Task,
    token: &str,
    join_timeout: Duration,
) -> Result<JoinSet<Failure>, Failure> {
    let program = std::env::current_exe()?;
    let program = shell_quote(&program.display().to_string());
    let environment = std::env::vars_os()
        .filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
    let variables = export_commands(&environment.collect::<Vec<_>>(), exports)?;
    let mut remote_tasks = JoinSet::new();
    for (host, number) in hosts.iter().zip(1..) {
        let task = Task {
            number,
            // Two host names may refer to the same machine, so keep the worker names distinct.
            local_index: number - 1,
            ..first.clone()
        };
        let task = shell_quote(&serde_json::json!(task).to_string());
        // Send the script on standard input. The variables may contain access tokens, and other
        // users can read a command line.
        let script = format!(
            "{variables}export {TASK_ENV_VAR}={task} {TOKEN_ENV_VAR}={token}\n\
             exec {program} run --rdzv-conf join_timeout={} -- true\n",
            join_timeout.as_secs()
        );
        let ssh = Command::new("ssh")
            // The rendezvous uses IPv4.
            .args([
                "-4",
                "-T",
                "-o",
                "BatchMode=yes",
                "-o",
                "ConnectTimeout=10",
                "--",
                host,
                "sh",
            ])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            // Only the first task handles Ctrl-C. It then notifies the others.
            .process_group(0)
            .kill_on_drop(true)
            .spawn();
        let ssh = ssh.map_err(|error| {
            Failure::failed(format!(
                "--hosts requires ssh, which cannot be started: {error}"
            ))
        })?;
        remote_tasks.spawn(wait_for_ssh_exit(host.clone(), ssh, script));
    }
    Ok(remote_tasks)
}

/// Sends a host its script, waits for the ssh session to exit, and returns a failure that describes
/// the exit.
async fn wait_for_ssh_exit(host: String, mut ssh: Child, script: String) -> Failure {
    if let Some(mut input) = ssh.stdin.take() {
        // Ignore a write error, because the exit status of ssh describes the failure.
        let _ = input.write_all(script.as_bytes()).await;
    }
    let status = match ssh.wait().await {
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    Failure::failed(format!(
        "--hosts: {host} did not join (ssh: {status}); `ssh {host}` must work without a \
         prompt, and {} must exist on that host",
        std::env::current_exe().unwrap_or_default().display()
    ))
}
