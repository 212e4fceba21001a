//! Runs a command with the environment and directory of a rank's program, on pipes or a terminal.
//! Every process that the command starts ends with it.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use muster_program::hang::Observer;
use muster_program::keeper::{Launch, kill_children_except};
use muster_proto::v1;
use rustix::fs::{Mode, OFlags};
use rustix::io::retry_on_intr;
use rustix::process::{self, Pid, Signal, WaitOptions};
use rustix::pty::{self, OpenptFlags};
use rustix::termios::{self, InputModes, OptionalActions, Winsize};
use v1::exec_input::Input;
use v1::exec_output::Output;

use super::link::{self, Event, Hangup, Link};

/// The time limit for the program to start. Its rank may have to install packages first.
const START_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time between SIGHUP and SIGKILL.
const HANGUP_GRACE: Duration = Duration::from_secs(2);

/// The signals that a client may send.
const SIGNALS: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];

/// The variables that connect a program to its rank and its peers. With them, a command would join
/// the job's process group, and would load the submitted code instead of edited files. A trailing
/// `*` matches any suffix.
const WITHHELD: &[&str] = &[
    "MUSTER_PROGRAM*",
    "MUSTER_GROUP",
    "MUSTER_IS_FIRST",
    "MUSTER_NODE",
    // These would apply to the ranks of a local run that the command starts.
    "MUSTER_RANK_CHECKPOINT_SERVER",
    "MUSTER_RANK_CUDA",
    "MUSTER_RANK_PRIVATE",
    "MUSTER_SHARDS_FILE",
    "MUSTER_TREE*",
    "RANK",
    "WORLD_SIZE",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "MASTER_ADDR",
    "MASTER_PORT",
    "TORCHELASTIC_*",
    "JAX_COORDINATOR_ADDRESS",
    "OMPI_MCA_orte_hnp_uri",
    "OMPI_COMM_WORLD_*",
    "TF_CONFIG",
    "PMI_*",
    "DMLC_*",
];

pub(super) fn run(
    link: &Link,
    request: &v1::ExecRequest,
    rank: Pid,
    is_program: bool,
) -> anyhow::Result<()> {
    let launch = is_program
        .then(|| wait_for_launch(link, rank))
        .transpose()?;
    let mut command = prepare(&request.command, rank, launch)?;
    // The process may have had another rank when it started.
    command.env("MUSTER_RANK_RANK", request.rank.to_string());
    let terminal = request
        .terminal
        .map(|size| open_terminal(&mut command, size));
    let terminal = terminal.transpose().context("cannot open a terminal")?;
    if terminal.is_some() && !request.term.is_empty() {
        command.env("TERM", &request.term);
    }
    start_session(&mut command, terminal.is_some());
    process::set_child_subreaper(Some(process::getpid()))?;
    link::send(Output::Started(v1::ExecStarted::default()))?;
    let code = match command.spawn() {
        Ok(child) => {
            // The terminal's output ends only once these copies of it are closed.
            drop(command);
            supervise(link, child, terminal).inspect_err(|_| kill_children_except(&[]))?
        }
        Err(error) => {
            let newline = if terminal.is_some() { "\r\n" } else { "\n" };
            let text = format!(
                "error: cannot run {:?}: {error}{newline}",
                command.get_program()
            );
            link::copy(text.as_bytes(), Output::Stderr)?;
            match error.kind() {
                io::ErrorKind::NotFound => 127,
                _ => 126,
            }
        }
    };
    Ok(link::send(Output::ExitCode(code))?)
}

fn wait_for_launch(link: &Link, rank: Pid) -> anyhow::Result<Launch> {
    let start = Instant::now();
    while start.elapsed() < START_TIMEOUT {
        if let Some(launch) = Launch::of_rank(rank) {
            return Ok(launch);
        }
        if link.events.recv_timeout(START_POLL_INTERVAL).is_ok() {
            return Err(Hangup.into());
        }
    }
    bail!("the job's program has not started yet; see `muster logs`")
}

/// Returns the command for `words`, or for a shell if there are none. Its streams are pipes.
fn prepare(words: &[String], rank: Pid, launch: Option<Launch>) -> anyhow::Result<Command> {
    let proc = PathBuf::from(format!("/proc/{}", rank.as_raw_pid()));
    let inherited = fs::read(proc.join("environ")).context("cannot read the rank's environment")?;
    let inherited = inherited.split(|byte| *byte == 0).filter_map(|variable| {
        let mut parts = variable
            .splitn(2, |byte| *byte == b'=')
            .map(OsStr::from_bytes);
        Some((parts.next()?.to_owned(), parts.next()?.to_owned()))
    });
    let mut variables: Vec<(OsString, OsString)> = inherited.collect();
    let mut folder = proc.join("cwd");
    if let Some(mut launch) = launch {
        Observer::uninstall(&mut launch);
        variables.extend(
            launch
                .environment()
                .map(|(name, value)| (name.into(), value.into())),
        );
        folder = launch.folder;
    }
    ensure!(
        folder.is_dir(),
        "the job's directory {} no longer exists",
        folder.display()
    );
    variables.retain(|(name, _)| !name.to_str().is_some_and(is_withheld));
    let shell = variables.iter().rfind(|(name, _)| name == "SHELL");
    // A service account's shell often only refuses logins.
    let shell = shell.map(|(_, path)| Path::new(path));
    let shell =
        shell.filter(|it| it.is_file() && !it.ends_with("nologin") && !it.ends_with("false"));
    let mut command = match (words.first(), shell) {
        (Some(program), _) => Command::new(program),
        (None, Some(shell)) => Command::new(shell),
        (None, None) if Path::new("/bin/bash").exists() => Command::new("/bin/bash"),
        (None, None) => Command::new("/bin/sh"),
    };
    command.args(words.iter().skip(1)).current_dir(folder);
    command.env_clear().envs(variables).stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    Ok(command)
}

fn is_withheld(name: &str) -> bool {
    WITHHELD
        .iter()
        .any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == *pattern,
        })
}

/// Connects a command to a new pseudoterminal, and returns the master side.
fn open_terminal(command: &mut Command, size: v1::TerminalSize) -> io::Result<File> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let master = File::from(pty::openpt(flags)?);
    pty::unlockpt(&master)?;
    resize(&master, size)?;
    let peer = pty::ioctl_tiocgptpeer(&master, flags)?;
    let mut settings = termios::tcgetattr(&peer)?;
    settings.input_modes |= InputModes::IUTF8;
    termios::tcsetattr(&peer, OptionalActions::Now, &settings)?;
    command.stdin(peer.try_clone()?).stdout(peer.try_clone()?);
    command.stderr(peer);
    Ok(master)
}

fn resize(terminal: &File, size: v1::TerminalSize) -> io::Result<()> {
    let size = Winsize {
        ws_row: u16::try_from(size.rows).unwrap_or(u16::MAX),
        ws_col: u16::try_from(size.columns).unwrap_or(u16::MAX),
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    Ok(termios::tcsetwinsize(terminal, size)?)
}

/// Makes a command lead a new session, with default signal actions.
#[allow(unsafe_code, reason = "runs between fork and exec")]
fn start_session(command: &mut Command, has_terminal: bool) {
    let enter = move || -> io::Result<()> {
        process::setsid()?;
        // If memory runs out, the kernel must kill this command before the job's own processes.
        let score = rustix::fs::open(c"/proc/self/oom_score_adj", OFlags::WRONLY, Mode::empty());
        let _ = score.and_then(|file| rustix::io::write(file, b"1000"));
        if has_terminal {
            process::ioctl_tiocsctty(rustix::stdio::stdin())?;
        }
        // A worker that was started in the background ignores some of these.
        for signal in SIGNALS {
            // SAFETY: the default action runs no code in this process.
            unsafe { libc::signal(signal.as_raw(), libc::SIG_DFL) };
        }
        Ok(process::set_parent_process_death_signal(Some(
            Signal::KILL,
        ))?)
    };
    // SAFETY: the closure only makes system calls. It does not allocate.
    unsafe { command.pre_exec(enter) };
}

/// Relays a command's streams, and returns its exit code once all of its output is sent.
fn supervise(link: &Link, mut child: Child, terminal: Option<File>) -> anyhow::Result<u32> {
    let pid = Pid::from_child(&child);
    let stdin = child.stdin.take().map(OwnedFd::from).map(File::from);
    let stdout = child.stdout.take().map(OwnedFd::from).map(File::from);
    let stdout = stdout.or(terminal.as_ref().map(File::try_clone).transpose()?);
    let stdout = stdout.context("the command has no output")?;
    link.spawn("stdout", move || link::copy(stdout, Output::Data))?;
    let mut num_open = 1;
    if let Some(stderr) = child.stderr.take() {
        link.spawn("stderr", move || link::copy(stderr, Output::Stderr))?;
        num_open += 1;
    }
    link.spawn("stdin", move || {
        Ok(apply_inputs(pid, stdin, terminal.as_ref()))
    })?;
    link.spawn("reaper", move || reap_until_exit(pid))?;
    let code = loop {
        match link.next().inspect_err(|_| hang_up(link, pid))? {
            Event::Exited(code) => break code,
            _ => num_open -= 1,
        }
    };
    kill_children_except(&[]);
    for _ in 0..num_open {
        link.next()?;
    }
    Ok(code)
}

/// Sends SIGHUP, and gives the command time to exit.
fn hang_up(link: &Link, command: Pid) {
    let _ = process::kill_process_group(command, Signal::HUP);
    let start = Instant::now();
    while let Ok(event) = link
        .events
        .recv_timeout(HANGUP_GRACE.saturating_sub(start.elapsed()))
        && !matches!(event, Event::Exited(_))
    {}
}

/// Applies the client's messages. Errors are ignored: the command may close its input, or exit.
fn apply_inputs(command: Pid, mut pipe: Option<File>, terminal: Option<&File>) -> Event {
    while let Some(input) = link::receive() {
        match input {
            Input::Data(data) => {
                let _ = terminal.or(pipe.as_ref()).map(|mut it| it.write_all(&data));
            }
            Input::EndOfData(_) => pipe = None,
            Input::Resize(size) => drop(terminal.map(|it| resize(it, size))),
            Input::Signal(number) => {
                let signal = SIGNALS
                    .iter()
                    .find(|it| it.as_raw().unsigned_abs() == number);
                let _ = signal.map(|signal| process::kill_process_group(command, *signal));
            }
            Input::Open(_) | Input::Resume(_) => {}
        }
    }
    // The command must not mistake a lost connection for the end of its input.
    std::mem::forget(pipe);
    Event::Hangup
}

/// Reaps the command's orphans until the command itself exits.
fn reap_until_exit(command: Pid) -> io::Result<Event> {
    loop {
        if let Some((pid, status)) = retry_on_intr(|| process::wait(WaitOptions::empty()))?
            && pid == command
        {
            let killed = status.terminating_signal().map(|signal| 128 + signal);
            let code = killed.or(status.exit_status()).unwrap_or(1);
            return Ok(Event::Exited(code.unsigned_abs()));
        }
    }
}
