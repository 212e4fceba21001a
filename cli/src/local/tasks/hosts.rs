//! Launches a multi-machine run over ssh, for use without a batch system. This process is the first
//! task of the run, and starts one more task (a `muster` process) on each host.

use std::process::Stdio;

use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use super::task::{Task, ports};
use crate::failure::Failure;
use crate::startup::{machine_name, secret};

/// The variables forwarded to remote tasks, so that they find the same programs and state.
const FORWARDED_VARIABLES: [&str; 5] = [
    "PATH",
    "PYTHONPATH",
    "LD_LIBRARY_PATH",
    "VIRTUAL_ENV",
    "MUSTER_STATE",
];

/// The environment variable that holds a remote process's [`Task`], as JSON.
const TASK_ENV_VAR: &str = "MUSTER_TASK";

/// The variable in which sshd provides the client's address.
const SSH_CONNECTION_ENV_VAR: &str = "SSH_CONNECTION";

/// Returns the first task of a run with these additional hosts.
pub(super) fn first_task(hosts: &[String]) -> Result<Task, Failure> {
    if let Some(host) = hosts.iter().find(|host| {
        host.starts_with('-') || host.chars().any(char::is_whitespace) || host.is_empty()
    }) {
        return Err(Failure::bad_input(format!(
            "--hosts: {host:?} is not a valid host; use ssh host names, such as --hosts \
             gpu2,gpu3"
        )));
    }
    // The step name identifies the run in the handshake. A random name prevents other processes
    // from joining by accident or by guessing.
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

/// Quotes a string as a single shell word.
fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Starts one task on each host.
pub(super) fn start(hosts: &[String], first: &Task) -> Result<JoinSet<Failure>, Failure> {
    let program = std::env::current_exe()?;
    let program = shell_quote(&program.display().to_string());
    let variables = FORWARDED_VARIABLES.iter().filter_map(|name| {
        let value = std::env::var(name).ok()?;
        Some(format!("{name}={}", shell_quote(&value)))
    });
    let variables = variables.collect::<Vec<_>>().join(" ");
    let mut remote_tasks = JoinSet::new();
    for (host, number) in hosts.iter().zip(1..) {
        let task = Task {
            number,
            // Two host names may refer to the same machine, so keep the worker names distinct.
            local_index: number - 1,
            ..first.clone()
        };
        let task = shell_quote(&serde_json::json!(task).to_string());
        let command = format!("{variables} {TASK_ENV_VAR}={task} exec {program} run -- true");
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
                &command,
            ])
            .stdin(Stdio::null())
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
        remote_tasks.spawn(wait_for_ssh_exit(host.clone(), ssh));
    }
    Ok(remote_tasks)
}

/// Waits for a host's ssh session to exit, and describes that as a failure.
async fn wait_for_ssh_exit(host: String, mut ssh: Child) -> Failure {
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
