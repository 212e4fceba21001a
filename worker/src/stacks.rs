//! Stack dumps of a job's processes, as lines for its log: Python frames from `py-spy` if it is
//! installed, and otherwise the thread states that the kernel reports.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

/// The time limit for py-spy, which pauses the process while it runs.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of processes inspected per rank.
const MAX_PROCESSES: usize = 16;

/// The command line of the keeper, which only supervises a rank's program and is omitted.
const KEEPER: &str = "muster keep";

/// Substrings of the kernel wait channels that indicate an idle thread.
const IDLE: [&str; 8] = [
    "futex",
    "epoll",
    "pipe_read",
    "wait_woken",
    "accept",
    "do_wait",
    "unix_stream",
    "more_packets",
];

/// The prefix of every line, and the last line of a rank's dump.
const HEAD: &str = "stack: ";
const END: &str = "stack: end";

/// A snapshot of one process.
struct Found {
    pid: u32,
    command: String,
    is_python: bool,
    threads: Vec<String>,
}

/// Returns the dump of a rank's process and its descendants.
pub(crate) async fn of(pid: u32) -> Vec<String> {
    // Reading `/proc` can block if the process is stuck in the kernel.
    let scan =
        tokio::task::spawn_blocking(move || family(pid).into_iter().map(found).collect::<Vec<_>>());
    let mut lines = Vec::new();
    match timeout(TIMEOUT, scan).await {
        Ok(Ok(family)) => {
            for process in family
                .into_iter()
                .filter(|process| process.command != KEEPER)
            {
                lines.extend(lines_of(process).await);
            }
        }
        _ => lines.push(format!(
            "process {pid}: no information available from the OS"
        )),
    }
    let lines = lines.into_iter().map(|line| format!("{HEAD}{line}"));
    lines.chain([END.to_owned()]).collect()
}

fn found(pid: u32) -> Found {
    let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let exe = fs::read_link(format!("/proc/{pid}/exe"));
    Found {
        pid,
        command: command.replace('\0', " ").trim().to_owned(),
        is_python: exe.is_ok_and(|exe| exe.to_string_lossy().contains("python")),
        threads: threads(pid),
    }
}

async fn lines_of(process: Found) -> Vec<String> {
    let mut lines = vec![format!("process {}: {}", process.pid, process.command)];
    if process.is_python {
        match frames(process.pid, &process.command).await {
            Ok(frames) => return [lines, frames].concat(),
            Err(why) => lines.push(format!("  no Python frames: {why}")),
        }
    }
    [lines, process.threads].concat()
}

/// Returns a process and its descendants.
fn family(pid: u32) -> Vec<u32> {
    let mut family = vec![pid];
    let mut next = 0;
    while let Some(pid) = family
        .get(next)
        .copied()
        .filter(|_| family.len() < MAX_PROCESSES)
    {
        next += 1;
        let tasks = fs::read_dir(format!("/proc/{pid}/task"))
            .into_iter()
            .flatten()
            .flatten();
        for task in tasks {
            let children = fs::read_to_string(task.path().join("children")).unwrap_or_default();
            family.extend(
                children
                    .split_whitespace()
                    .filter_map(|child| child.parse::<u32>().ok()),
            );
        }
    }
    family.truncate(MAX_PROCESSES);
    family
}

/// Returns a Python process's frames, using the py-spy next to its interpreter or else the one on
/// this worker's `PATH`.
async fn frames(pid: u32, command: &str) -> Result<Vec<String>, String> {
    let interpreter = Path::new(command.split(' ').next().unwrap_or_default());
    let sibling = interpreter.with_file_name("py-spy");
    let has_sibling = interpreter.is_absolute() && sibling.exists();
    let mut command = Command::new(if has_sibling {
        &sibling
    } else {
        Path::new("py-spy")
    });
    command
        .args(["dump", "--pid", &pid.to_string()])
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = match timeout(TIMEOUT, command.output()).await {
        Err(_) => return Err("py-spy timed out".to_owned()),
        Ok(Err(_)) => {
            return Err("py-spy is not installed on this machine (pip install py-spy)".to_owned());
        }
        Ok(Ok(output)) => output,
    };
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        let last = why.lines().rev().find(|line| !line.trim().is_empty());
        return Err(format!(
            "py-spy: {}",
            last.unwrap_or("unknown error").trim()
        ));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    // The first lines only repeat the process name.
    let frames = text.lines().skip_while(|line| !line.starts_with("Thread"));
    Ok(frames.map(|line| format!("  {line}")).collect())
}

/// Describes the threads of a process, omitting idle ones.
fn threads(pid: u32) -> Vec<String> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let thread = |task: fs::DirEntry| {
        let read = |file: &str| fs::read_to_string(task.path().join(file)).unwrap_or_default();
        let stat = read("stat");
        // The name, in parentheses, may contain any characters.
        let (_, fields) = stat.rsplit_once(") ")?;
        let state = match fields.chars().next()? {
            'R' => "running",
            'D' => "waiting for a disk or device",
            'T' | 't' => "stopped",
            'Z' => "exited",
            _ => "sleeping",
        };
        let wait = read("wchan");
        // The `activity` thread is the rank's own monitor.
        if IDLE.iter().any(|idle| wait.contains(idle)) || read("comm").trim() == "activity" {
            return None;
        }
        let wait = if wait.is_empty() || wait == "0" {
            String::new()
        } else {
            format!(" in {wait}")
        };
        Some(format!("  {}: {state}{wait}", read("comm").trim()))
    };
    let threads: Vec<String> = tasks.filter_map(thread).collect();
    match threads.is_empty() {
        true => vec!["  all threads are idle".to_owned()],
        false => threads,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn dump_includes_child_processes() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let lines = of(std::process::id()).await;
        child.kill().unwrap();
        child.wait().unwrap();
        let child = format!("stack: process {}: sleep 60", child.id());
        let at = lines.iter().position(|line| *line == child);
        let at = at.unwrap_or_else(|| panic!("{lines:#?}"));
        assert!(lines[at + 1].starts_with("stack:   sleep: "), "{lines:#?}");
        assert_eq!(lines.last().unwrap(), END);
    }
}
