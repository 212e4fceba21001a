//! The keeper: a supervisor process between a rank and the user's program. The keeper kills every
//! process that the program leaves behind, even if the rank itself was killed. Only the rank holds
//! the keeper's standard input open, so end of input means that the rank has exited. If the
//! keeper is killed instead, the rank inherits the processes and kills them (see `handle`).
//!
//! ```text
//! rank ══ requests, exits ══ keeper ── program ── its data loaders
//!                              └── prepared interpreter ── program (forked)
//! ```
//!
//! If a Python program has slow imports, it is forked from an interpreter that has already imported
//! them. A start then takes a tenth of a second instead of several seconds (see `fork_server`).

mod boot;
mod exit;
mod fork_server;
mod handle;
mod processes;
mod published;

use std::ffi::OsString;
use std::io::{self, BufRead as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use muster_training::log_warning;
use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, getpid, kill_process_group,
    set_child_subreaper, waitid, waitpid,
};
use serde::{Deserialize, Serialize};

use boot::{Boot, Role};
pub use exit::ExitReason;
pub(crate) use exit::UNKNOWN_SIGNAL;
use fork_server::{Interpreter, Preload};
pub use handle::Program;
pub use processes::{children, is_python, kill_children_except};
use processes::{group_handles, signal_group_except_filters};
pub use published::PublishedLaunch;

use crate::input;
use crate::launch::Launch;
use crate::signals::{catch_stop_signals, is_stop_signal};
use crate::snapshot::SharedSnapshot;

/// The grace period after a stop signal kills a wrapper such as a shell script. It applies to the
/// wrapped processes that handle the signal. The rank normally terminates them much earlier.
const WRAPPED_GRACE: Duration = Duration::from_hours(1);

/// The interval for checking whether those processes have exited.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The interval for reaping the orphans of a running program.
const REAP_INTERVAL: Duration = Duration::from_millis(250);

/// A request from a rank to its keeper, sent as one line of JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Request {
    /// Start an interpreter and import modules in it.
    Prepare { launch: Launch, preload: Preload },
    /// Start the program. The previous one must have exited.
    Run(Launch),
    /// Send a signal to the program's process group.
    Signal(i32),
    /// Remove this folder at the exit, instead of the one from the previous request.
    RemoveAtExit(OsString),
    /// Kill the program and exit, as at the end of input.
    Exit,
}

/// A report from a keeper to its rank, sent as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
enum Report {
    /// The program is running, as the leader of this process group.
    Started(i32),
    /// This exception has ended the training process. The exit is reported next.
    Raised(String),
    Exited(ExitReason),
}

/// The keeper's state, shared between its threads.
#[derive(Default)]
struct Keeper(Mutex<State>);

#[derive(Default)]
struct State {
    /// The running program, which leads a process group.
    program: Option<Pid>,
    /// The working directory of the last program.
    folder: PathBuf,
    interpreter: Option<Interpreter>,
    /// The launch and modules that the interpreter was prepared for.
    prepared: Option<(Launch, Preload)>,
    interpreter_id: u64,
    /// Whether the interpreter has started a program.
    has_forked: bool,
    /// A launch that was sent to the interpreter but has not started yet.
    pending_launch: Option<Launch>,
    boot: Boot,
}

/// Runs the keeper until its rank exits.
pub fn keep() -> ExitCode {
    if let Err(error) = catch_stop_signals() {
        tracing::error!(%error, "cannot install signal handlers");
        return ExitCode::FAILURE;
    }
    // Orphans of the program are reparented to this process, even if they left its process group.
    if let Err(error) = set_child_subreaper(Some(getpid())) {
        log_warning!(Service, %error, "cannot become a subreaper; processes that a program leaves behind may keep running");
    }
    input::release_controlling_terminal();
    if let Err(error) = crate::container::join_as_keeper() {
        tracing::error!(%error, "cannot join the container of the job's image");
        return ExitCode::FAILURE;
    }
    let keeper = Arc::new(Keeper::default());
    let reaper = Arc::clone(&keeper);
    let reaper = thread::Builder::new()
        .name("reaper".to_owned())
        .spawn(move || {
            loop {
                thread::sleep(REAP_INTERVAL);
                reaper.lock().reap_orphans();
            }
        });
    if let Err(error) = reaper {
        log_warning!(Service, %error, "cannot spawn a thread to reap the orphans of a program");
    }
    let mut temporary_folder = None;
    for line in io::stdin().lock().lines() {
        let request = line.ok().and_then(|line| serde_json::from_str(&line).ok());
        match request {
            Some(Request::Prepare { launch, preload }) => keeper.prepare(launch, preload),
            Some(Request::Run(launch)) => keeper.run(launch),
            Some(Request::Signal(signal)) => keeper.signal(signal),
            Some(Request::RemoveAtExit(folder)) => temporary_folder = Some(folder),
            Some(Request::Exit) | None => break,
        }
    }
    let mut state = keeper.lock();
    state.signal(Signal::KILL);
    // Prevent the interpreter from being replaced.
    state.interpreter_id += 1;
    state.interpreter = None;
    kill_children_except(&[]);
    state.boot = Boot::default();
    if let Some(folder) = temporary_folder {
        // The rank has usually removed it already.
        muster_storage::deletion::delete_or_warn(folder.as_ref());
    }
    ExitCode::SUCCESS
}

impl State {
    fn signal(&self, signal: Signal) {
        let Some(program) = self.program else {
            return;
        };
        if is_stop_signal(signal.as_raw()) {
            signal_group_except_filters(program, signal);
        } else {
            // The process group may have just exited.
            let _ = kill_process_group(program, signal);
        }
    }

    /// Reaps the adopted processes that have exited. The keeper starts its own children under the
    /// lock, so both are known here, and keep their exit status.
    fn reap_orphans(&self) {
        let any_exit = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        if !matches!(waitid(WaitId::All, any_exit), Ok(Some(_))) {
            return;
        }
        let own = [
            self.program,
            self.interpreter.as_ref().map(Interpreter::pid),
        ];
        for child in children(getpid()) {
            if !own.contains(&Some(child)) {
                let _ = waitpid(Some(child), WaitOptions::NOHANG);
            }
        }
    }

    fn on_program_start(&mut self, pid: i32) {
        self.program = Pid::from_raw(pid);
        report(&Report::Started(pid));
    }

    fn on_program_exit(&mut self, exit_reason: &ExitReason) {
        let interpreter = self.interpreter.as_ref().map(Interpreter::pid);
        kill_children_except(interpreter.as_slice());
        let exit_reason = match self.program.take() {
            Some(program) => {
                let exit = self.boot.exit_of_training(program, exit_reason);
                if let Some(exception) = exit.exception {
                    report(&Report::Raised(exception));
                }
                exit.reason
            }
            None => exit_reason.clone(),
        };
        report(&Report::Exited(match exit_reason {
            ExitReason::Code(0) => self.sync_outputs(),
            other => other,
        }));
    }

    /// Syncs the files of a program that has succeeded, because its job is about to be recorded as
    /// completed. Returns the exit status to report.
    fn sync_outputs(&self) -> ExitReason {
        use io::ErrorKind::{NotFound, PermissionDenied};
        match muster_storage::durable::sync_tree(&self.folder) {
            Err(error) if !matches!(error.kind(), NotFound | PermissionDenied) => {
                let folder = self.folder.display();
                let message = format!("cannot write the files in {folder} to disk: {error}");
                let _ = writeln!(io::stderr(), "error: {message}");
                ExitReason::Code(1)
            }
            _ => ExitReason::Code(0),
        }
    }
}

impl Keeper {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn prepare(self: &Arc<Self>, launch: Launch, preload: Preload) {
        let mut state = self.lock();
        state.interpreter_id += 1;
        let keeper = Arc::clone(self);
        let interpreter_id = state.interpreter_id;
        let complete = state.boot.complete(&launch, Role::PreloadedInterpreter);
        let result = complete.map_err(io::Error::other).and_then(|complete| {
            let boot = state.boot.modules_folder().ok_or(io::ErrorKind::NotFound)?;
            Interpreter::start(&complete, &boot, &preload, move |event| {
                keeper.on_event(interpreter_id, event);
            })
        });
        match result {
            Ok(interpreter) => state.interpreter = Some(interpreter),
            // Starting the program directly will report the problem.
            Err(error) => tracing::debug!(%error, "cannot start an interpreter to preload modules"),
        }
        state.prepared = Some((launch, preload));
    }

    /// Handles an interpreter's event about a program, or the interpreter's own exit (`None`).
    fn on_event(self: &Arc<Self>, interpreter_id: u64, event: Option<fork_server::Event>) {
        let mut state = self.lock();
        if interpreter_id != state.interpreter_id {
            return;
        }
        match event {
            Some(fork_server::Event::Started(pid)) => {
                state.on_program_start(pid);
                state.pending_launch = None;
                state.has_forked = true;
            }
            Some(fork_server::Event::Exited(exit_reason)) => state.on_program_exit(&exit_reason),
            None => {
                state.interpreter = None;
                let pending_launch = state.pending_launch.take();
                if pending_launch.is_none() && state.program.is_some() {
                    state.signal(Signal::KILL);
                    state.on_program_exit(&ExitReason::Signal(Signal::KILL.as_raw()));
                }
                // Replace the interpreter only if it has started a program. Otherwise a new
                // interpreter would probably fail too.
                let has_forked = std::mem::take(&mut state.has_forked);
                let to_prepare = state.prepared.take().filter(|_| has_forked);
                drop(state);
                if let Some((launch, preload)) = to_prepare {
                    self.prepare(launch, preload);
                }
                if let Some(launch) = pending_launch {
                    self.run(launch);
                }
            }
        }
    }

    fn run(self: &Arc<Self>, requested: Launch) {
        let launch = with_submitted_command(&requested);
        let mut state = self.lock();
        let launch = match launch.and_then(|launch| state.boot.complete(&launch, Role::Program)) {
            Ok(launch) => launch,
            Err(reason) => return report(&Report::Exited(ExitReason::NotStarted(reason))),
        };
        state.folder.clone_from(&launch.folder);
        if let Some(interpreter) = &mut state.interpreter {
            // If the interpreter has just exited, `on_event` starts the program.
            let _ = interpreter.run(&launch);
            state.pending_launch = Some(requested);
            return;
        }
        if let Err(error) = self.spawn(&mut state, &launch) {
            let program = &launch.command[0];
            let folder = launch.folder.display();
            let cause = match launch.folder.try_exists() {
                Ok(false) => "the folder does not exist on this machine".to_owned(),
                _ => error.to_string(),
            };
            let reason = format!("cannot start {program} in {folder}: {cause}");
            report(&Report::Exited(ExitReason::NotStarted(reason)));
        }
    }

    fn spawn(self: &Arc<Self>, state: &mut State, launch: &Launch) -> io::Result<()> {
        let (program, arguments) = launch
            .command
            .split_first()
            .ok_or(io::ErrorKind::NotFound)?;
        let may_be_wrapper = !is_python(Path::new(program));
        let program = if program.contains('/') {
            launch.folder.join(program)
        } else {
            program.into()
        };
        let is_first = launch.plan.as_ref().is_some_and(|plan| plan.is_first);
        let input = input::open_shared().filter(|_| is_first);
        let mut command = Command::new(program);
        for name in launch.removed_variables() {
            command.env_remove(name);
        }
        let mut child = command
            .args(arguments)
            .current_dir(&launch.folder)
            .envs(launch.environment())
            .stdin(input.map_or_else(Stdio::null, Stdio::from))
            .stdout(log_output()?)
            .process_group(0)
            .spawn()?;
        let pid = Pid::from_child(&child);
        state.on_program_start(pid.as_raw_pid());
        let keeper = Arc::clone(self);
        thread::Builder::new()
            .name("program".to_owned())
            .spawn(move || {
                // The pid cannot be reused until the process is reaped.
                let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
                let status = waitid(WaitId::Pid(pid), options).ok().flatten();
                let signal = status.and_then(|status| status.terminating_signal());
                if let Some(signal) =
                    signal.filter(|signal| may_be_wrapper && is_stop_signal(*signal))
                {
                    let deadline = Instant::now() + WRAPPED_GRACE;
                    while Instant::now() < deadline && group_handles(getpid(), pid, signal) {
                        thread::sleep(POLL_INTERVAL);
                    }
                }
                let mut state = keeper.lock();
                state.signal(Signal::KILL);
                let exit_reason = child
                    .wait()
                    .map_or(ExitReason::Signal(UNKNOWN_SIGNAL), ExitReason::from);
                state.on_program_exit(&exit_reason);
            })?;
        Ok(())
    }

    fn signal(self: &Arc<Self>, number: i32) {
        let Some(signal) = Signal::from_named_raw(number) else {
            return;
        };
        let mut state = self.lock();
        state.signal(signal);
        if state.pending_launch.take().is_none() {
            return;
        }
        // The interpreter is still importing and would start the program afterwards, so replace it.
        state.interpreter_id += 1;
        state.interpreter = None;
        state.on_program_exit(&ExitReason::Signal(number));
        let prepared = state.prepared.take();
        drop(state);
        if let Some((launch, preload)) = prepared {
            self.prepare(launch, preload);
        }
    }
}

/// Returns a launch whose command runs the submitted code. The folder may have been edited since the
/// last start.
fn with_submitted_command(launch: &Launch) -> Result<Launch, String> {
    let mut launch = launch.clone();
    if let Some(snapshot) = launch.plan.as_ref().and_then(|it| it.snapshot.as_ref()) {
        launch.command = SharedSnapshot::from_plan(snapshot)?.command(&launch.command)?;
    }
    Ok(launch)
}

/// Returns the log, for use as a child's output. The keeper's own stdout carries its reports.
fn log_output() -> io::Result<Stdio> {
    Ok(io::stderr().as_fd().try_clone_to_owned()?.into())
}

fn report(report: &Report) {
    if let Ok(line) = serde_json::to_string(report) {
        // If the rank has stopped reading, standard input is about to close too.
        let _ = writeln!(io::stdout(), "{line}");
    }
}
