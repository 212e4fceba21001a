//! Further machines of a run that no batch system starts on them: each is told over ssh to lend itself.

use std::process::Stdio;

use tokio::process::{Child, Command};
use tokio::task::JoinSet;

use super::task::{Task, ports};
use crate::failure::Failure;
use crate::startup::{name_of_this_machine, secret};

/// What decides which programs are found: the same as here.
const PASSED_ON: [&str; 5] = [
    "PATH",
    "PYTHONPATH",
    "LD_LIBRARY_PATH",
    "VIRTUAL_ENV",
    "MUSTER_STATE",
];

/// Tells a process on another machine which task it is.
const TASK: &str = "MUSTER_TASK";

/// Of a machine that is reached over ssh, the address from which it is.
const CONNECTION: &str = "SSH_CONNECTION";

/// The first task of a run with these further machines.
pub(super) fn first_task(hosts: &[String]) -> Result<Task, Failure> {
    if let Some(host) = hosts.iter().find(|host| {
        host.starts_with('-') || host.chars().any(char::is_whitespace) || host.is_empty()
    }) {
        return Err(Failure::bad_input(format!(
            "--hosts: {host:?} is no machine; give names as ssh takes them, such as --hosts gpu2,gpu3"
        )));
    }
    // Nobody else may join by chance, nor by guessing.
    let step = secret()?;
    Ok(Task {
        number: 0,
        num_tasks: u32::try_from(hosts.len()).map_or(u32::MAX, |number| number.saturating_add(1)),
        number_here: 0,
        ports: ports(u64::from(std::process::id())),
        step,
        // Beside the address from which ssh comes, which may be that of a machine between.
        hosts: vec![name_of_this_machine()],
    })
}

/// The task that this process was told to be, if it was.
pub(super) fn told() -> Result<Option<Task>, String> {
    let Ok(text) = std::env::var(TASK) else {
        return Ok(None);
    };
    let task = serde_json::from_str(&text);
    let mut task: Task = task.map_err(|error| format!("{TASK} is {text:?}: {error}"))?;
    let connection = std::env::var(CONNECTION).unwrap_or_default();
    task.hosts
        .extend(connection.split(' ').next().map(str::to_owned));
    Ok(Some(task))
}

/// A text as one word of a shell.
fn word(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Starts the other tasks, each on its machine.
pub(super) fn start(hosts: &[String], first: &Task) -> Result<JoinSet<Failure>, Failure> {
    let program = std::env::current_exe()?;
    let program = word(&program.display().to_string());
    let variables = PASSED_ON.iter().filter_map(|name| {
        let value = std::env::var(name).ok()?;
        Some(format!("{name}={}", word(&value)))
    });
    let variables = variables.collect::<Vec<_>>().join(" ");
    let mut others = JoinSet::new();
    for (host, number) in hosts.iter().zip(1..) {
        let task = Task {
            number,
            // Of two names of one machine both may lend it.
            number_here: number - 1,
            ..first.clone()
        };
        let task = word(&serde_json::json!(task).to_string());
        let command = format!("{variables} {TASK}={task} exec {program} run -- true");
        let ssh = Command::new("ssh")
            // The tasks meet over IPv4.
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
            // Ctrl-C is for the run, which tells the others.
            .process_group(0)
            .kill_on_drop(true)
            .spawn();
        let ssh = ssh.map_err(|error| {
            Failure::failed(format!(
                "--hosts needs the program ssh, which cannot be started: {error}"
            ))
        })?;
        others.spawn(ended(host.clone(), ssh));
    }
    Ok(others)
}

/// Why a machine lends itself no more.
async fn ended(host: String, mut ssh: Child) -> Failure {
    let how = match ssh.wait().await {
        Ok(status) => status.to_string(),
        Err(error) => error.to_string(),
    };
    Failure::failed(format!(
        "--hosts: {host} does not take part (ssh: {how}); `ssh {host}` must work without a question, and {} must be there, \
         too",
        std::env::current_exe().unwrap_or_default().display()
    ))
}
