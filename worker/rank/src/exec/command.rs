//! Runs a command with the environment and directory of a rank's program, on pipes or a terminal.
//! Every process that the command starts ends with it.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use muster_program::keeper::{PublishedLaunch, kill_children_except};
use muster_proto::v1;
use rustix::fs::{Mode, OFlags};
use rustix::io::retry_on_intr;
use rustix::process::{self, Pid, Signal, WaitOptions};
use rustix::pty::{self, OpenptFlags};
use rustix::termios::{self, InputModes, OptionalActions, Winsize};
use v1::exec_input::Input;
use v1::exec_output::Output;

use super::environment::prepare;
use super::link::{self, Event, Hangup, Link};

/// The time limit for the program to start. Its rank may have to install packages first.
const START_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The time between SIGHUP and SIGKILL.
const HANGUP_GRACE: Duration = Duration::from_secs(2);

/// The signals that a client may send.
const SIGNALS: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];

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

fn wait_for_launch(link: &Link, rank: Pid) -> anyhow::Result<PublishedLaunch> {
    let start = Instant::now();
    while start.elapsed() < START_TIMEOUT {
        if let Some(launch) = PublishedLaunch::of_rank(rank) {
            return Ok(launch);
        }
        if link.events.recv_timeout(START_POLL_INTERVAL).is_ok() {
            return Err(Hangup.into());
        }
    }
    bail!("the job's program has not started yet; see `muster logs`")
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
