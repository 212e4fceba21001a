//! Formats stack dumps of a job's processes for the job's log. Python frames come from `py-spy` if
//! it is installed, or else from the program's own `faulthandler`. For other processes, the dump
//! shows the thread states that the kernel reports.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use rustix::fs::{Mode, OFlags};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::AsyncRead;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::account::Account;
use crate::process_handle::process_tree;

/// The time limit for py-spy, which pauses the process while it runs.
const DUMP_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum size of each of py-spy's output streams.
const MAX_OUTPUT_BYTES: u64 = 1 << 20;

/// The maximum number of processes inspected per rank.
const MAX_PROCESSES: usize = 16;

/// The command line of the keeper, the process that supervises a rank's program. Dumps omit it.
const KEEPER_COMMAND: &str = "muster keep";

/// The start and the end of the command lines of the two processes that hold a container open.
const RUNTIME_COMMAND_PREFIX: &str = "Apptainer runtime parent";
const CONTAINER_COMMAND_SUFFIX: &str = " muster-container";

/// The end of the `-c` argument of a preloaded interpreter, and of the programs forked from it. A
/// preloaded interpreter imports slow modules once, and then forks the program at each start.
const PRELOAD_CODE_SUFFIX: &str = "{'__name__': 'muster'})";

/// The `/proc/PID/fd` link target of the file to which a Python program dumps its stacks on SIGURG.
const DUMP_FILE: &str = "/memfd:muster-stacks (deleted)";

/// The time limit for such a dump, and the interval for checking whether it is complete.
const SELF_DUMP_TIMEOUT: Duration = Duration::from_secs(1);
const SELF_DUMP_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The maximum size of such a dump.
const MAX_SELF_DUMP_BYTES: u64 = 4 << 20;

/// Substrings of the kernel wait channels that indicate an idle thread.
const IDLE_WAIT_CHANNELS: [&str; 8] = [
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
const LINE_PREFIX: &str = "stack: ";
const END_MARKER: &str = "stack: end";

/// A snapshot of one process.
struct ProcessSnapshot {
    pid: u32,
    command: String,
    is_python: bool,
    is_preloaded: bool,
    /// The open files named [`DUMP_FILE`].
    dump_files: Vec<File>,
    threads: Vec<String>,
}

/// Returns the dump of a rank's process and its descendants.
pub(crate) async fn dump(pid: u32) -> Vec<String> {
    // Reading `/proc` can block if the process is stuck in the kernel.
    let scan = crate::task::spawn_blocking(move || {
        let account = Account::of_process(pid)?;
        let pids = process_tree(pid, MAX_PROCESSES).into_iter();
        let snapshots = pids.map(|pid| account.inspect(pid, || snapshot(pid, &account)));
        let process_tree: Vec<_> = snapshots.collect();
        Some((account, process_tree))
    });
    let mut lines = Vec::new();
    match timeout(DUMP_TIMEOUT, scan).await {
        Ok(Ok(Some((account, mut process_tree)))) => {
            // Omit the preloaded interpreter, which only waits for the program that it has forked.
            let mut preloaded = (0..)
                .zip(&process_tree)
                .filter(|(_, process)| process.is_preloaded);
            if let (Some((interpreter, _)), Some(_)) = (preloaded.next(), preloaded.next()) {
                process_tree.remove(interpreter);
            }
            for process in process_tree
                .into_iter()
                .filter(|process| !is_supervisor(&process.command))
            {
                lines.extend(describe_process(process, &account).await);
            }
        }
        _ => lines.push(format!(
            "process {pid}: no information available from the OS"
        )),
    }
    let lines = lines.into_iter().map(|line| format!("{LINE_PREFIX}{line}"));
    lines.chain([END_MARKER.to_owned()]).collect()
}

fn is_supervisor(command: &str) -> bool {
    command == KEEPER_COMMAND
        || command.starts_with(RUNTIME_COMMAND_PREFIX)
        || command.ends_with(CONTAINER_COMMAND_SUFFIX)
}

fn snapshot(pid: u32, account: &Account) -> ProcessSnapshot {
    let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let exe = fs::read_link(format!("/proc/{pid}/exe"));
    let mut words: Vec<&str> = command.split('\0').collect();
    let is_preloaded =
        matches!(words[..], [_, "-c", code, ..] if code.ends_with(PRELOAD_CODE_SUFFIX));
    if is_preloaded {
        words.drain(1..3);
    }
    let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten();
    let dump_files = (descriptors.flatten().map(|entry| entry.path()))
        .filter(|path| is_dump_file(path))
        .filter_map(|path| open_dump_file(&path, account));
    ProcessSnapshot {
        pid,
        command: words.join(" ").trim().to_owned(),
        is_preloaded,
        dump_files: dump_files.collect(),
        is_python: exe.is_ok_and(|exe| exe.to_string_lossy().contains("python")),
        threads: threads(pid),
    }
}

fn is_dump_file(descriptor: &Path) -> bool {
    fs::read_link(descriptor).is_ok_and(|target| target == Path::new(DUMP_FILE))
}

/// Opens a dump file through a job's descriptor. The job can redirect the descriptor at any time,
/// so the file is pinned and checked before the worker's privileges are used to read it.
fn open_dump_file(descriptor: &Path, account: &Account) -> Option<File> {
    let pinned =
        rustix::fs::open(descriptor, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let path = format!("/proc/self/fd/{}", pinned.as_raw_fd());
    let metadata = fs::metadata(&path).ok()?;
    let is_own = metadata.is_file() && (account.is_current() || metadata.uid() == account.uid);
    (is_own && is_dump_file(Path::new(&path))).then(|| File::open(&path).ok())?
}

async fn describe_process(process: ProcessSnapshot, account: &Account) -> Vec<String> {
    let mut lines = vec![format!("process {}: {}", process.pid, process.command)];
    if process.is_python {
        let frames = match python_frames(process.pid, &process.command, account).await {
            Err(reason) => self_dump(process.pid, &process.dump_files)
                .await
                .ok_or(reason),
            frames => frames,
        };
        match frames {
            Ok(frames) => return [lines, frames].concat(),
            Err(reason) => lines.push(format!("  no Python frames: {reason}")),
        }
    }
    [lines, process.threads].concat()
}

/// Returns a Python process's frames, using the py-spy next to its interpreter or else the one on
/// this worker's `PATH`. The job chooses the former, so py-spy runs under the job's account.
async fn python_frames(pid: u32, command: &str, account: &Account) -> Result<Vec<String>, String> {
    let interpreter = Path::new(command.split(' ').next().unwrap_or_default());
    let start = |program: &Path| {
        let mut command = Command::new(program);
        if !account.is_current() {
            account.configure(&mut command, None);
        }
        command
            .args(["dump", "--pid", &pid.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
    };
    let sibling = Some(interpreter.with_file_name("py-spy")).filter(|path| path.is_absolute());
    let child = sibling.and_then(|sibling| start(&sibling).ok());
    let child = child.map_or_else(|| start(Path::new("py-spy")), Ok);
    let output = match timeout(DUMP_TIMEOUT, async { bounded_output(child?).await }).await {
        Err(_) => return Err("py-spy timed out".to_owned()),
        Ok(Err(_)) => {
            return Err("py-spy is not installed on this machine (pip install py-spy)".to_owned());
        }
        Ok(Ok(output)) => output,
    };
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let last = stderr.lines().rev().find(|line| !line.trim().is_empty());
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

/// Waits for a process, and returns the start of its output.
async fn bounded_output(mut child: Child) -> io::Result<Output> {
    let stdout = child.stdout.take();
    let stderr = child.stderr.take();
    let (stdout, stderr) = tokio::join!(read_bounded(stdout), read_bounded(stderr));
    Ok(Output {
        status: child.wait().await?,
        stdout: stdout?,
        stderr: stderr?,
    })
}

/// Reads at most [`MAX_OUTPUT_BYTES`] from a pipe and closes it, so that further writes fail.
async fn read_bounded(pipe: Option<impl AsyncRead + Unpin>) -> io::Result<Vec<u8>> {
    use tokio::io::AsyncReadExt as _;
    let mut bytes = Vec::new();
    if let Some(pipe) = pipe {
        pipe.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).await?;
    }
    Ok(bytes)
}

/// Asks a Python process to write its stacks to one of `files`, and returns them. This works while
/// the process is blocked in native code, and needs no permission to trace it.
async fn self_dump(pid: u32, files: &[File]) -> Option<Vec<String>> {
    for mut file in files {
        file.seek(SeekFrom::End(0)).ok()?;
    }
    let pid = Pid::from_raw(pid.cast_signed()).filter(|_| !files.is_empty())?;
    kill_process(pid, Signal::URG).ok()?;
    let read = async {
        let mut bytes = Vec::new();
        // A dump has no end marker, so it is complete when it stops growing.
        loop {
            sleep(SELF_DUMP_POLL_INTERVAL).await;
            let length = bytes.len();
            for file in files {
                let room = MAX_SELF_DUMP_BYTES.saturating_sub(bytes.len() as u64);
                file.take(room).read_to_end(&mut bytes).ok()?;
            }
            if length > 0 && bytes.len() == length {
                return Some(bytes);
            }
        }
    };
    let bytes = timeout(SELF_DUMP_TIMEOUT, read).await.ok()??;
    let text = String::from_utf8_lossy(&bytes);
    // Omit the frames of the preloaded interpreter.
    let is_frame = |line: &&str| !line.is_empty() && !line.contains("File \"<string>\"");
    let frames = text.lines().filter(is_frame);
    Some(frames.map(|line| format!("  {line}")).collect())
}

/// Describes the threads of a process, omitting idle ones.
fn threads(pid: u32) -> Vec<String> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let thread = |task: fs::DirEntry| {
        let read = |file: &str| fs::read_to_string(task.path().join(file)).unwrap_or_default();
        let state = match muster_storage::ProcessStat::read(task.path()).ok()?.state {
            'R' => "running",
            'D' => "waiting for a disk or device",
            'T' | 't' => "stopped",
            'Z' => "exited",
            _ => "sleeping",
        };
        let wait_channel = read("wchan");
        // The `activity` thread is the rank's own monitor.
        if IDLE_WAIT_CHANNELS
            .iter()
            .any(|idle| wait_channel.contains(idle))
            || read("comm").trim() == "activity"
        {
            return None;
        }
        let wait_channel = if wait_channel.is_empty() || wait_channel == "0" {
            String::new()
        } else {
            format!(" in {wait_channel}")
        };
        Some(format!("  {}: {state}{wait_channel}", read("comm").trim()))
    };
    let threads: Vec<String> = tasks.filter_map(thread).collect();
    if threads.is_empty() {
        vec!["  all threads are idle".to_owned()]
    } else {
        threads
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
        let lines = dump(std::process::id()).await;
        child.kill().unwrap();
        child.wait().unwrap();
        let child = format!("stack: process {}: sleep 60", child.id());
        let index = lines.iter().position(|line| *line == child);
        let index = index.unwrap_or_else(|| panic!("{lines:#?}"));
        assert!(
            lines[index + 1].starts_with("stack:   sleep: "),
            "{lines:#?}"
        );
        assert_eq!(lines.last().unwrap(), END_MARKER);
    }

    #[tokio::test]
    async fn endless_output_is_truncated() {
        let bytes = read_bounded(Some(tokio::io::repeat(0))).await.unwrap();
        assert_eq!(bytes.len() as u64, MAX_OUTPUT_BYTES);
    }
}
