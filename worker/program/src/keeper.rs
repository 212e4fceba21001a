//! The keeper of a program: a process between a rank and what it runs. It ends everything that a program leaves
//! behind, also where its rank was killed and could not: the rank holds its standard input open, and nobody else
//! does.
//!
//! ```text
//! rank ══ orders, news ══ keeper ── program ── its data loaders
//!                           └── prepared interpreter ── program, as a fork of it
//! ```
//!
//! A Python program is a fork of an interpreter that has imported what takes long, where that is worth it: a start
//! takes a tenth of a second then, and not seconds (`prepared`).

mod handle;
mod prepared;

use std::io::{self, BufRead as _, Write as _};
use std::os::fd::AsFd as _;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::path::PathBuf;
use std::process::{Command, ExitCode, ExitStatus, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;

use rustix::process::{
    Pid, Signal, WaitId, WaitIdOptions, WaitOptions, getpid, kill_process, kill_process_group,
    set_child_subreaper, waitid, waitpid,
};
use serde::{Deserialize, Serialize};

pub use handle::Program;
use prepared::Interpreter;

/// What a rank asks of its keeper, a line of JSON each.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Order {
    /// Have an interpreter ready that has imported these modules.
    Prepare {
        launch: Launch,
        modules: Vec<String>,
    },
    /// Start the program; the one before has ended.
    Run(Launch),
    /// Send a signal to the program and to all that it has started.
    Signal(i32),
}

/// What is to be started, and where.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launch {
    /// The program and its arguments; not empty.
    pub command: Vec<String>,
    /// The folder that it runs in.
    pub folder: PathBuf,
    /// Environment variables beside those of the keeper.
    pub variables: Vec<(String, String)>,
}

/// How a program ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ending {
    /// By itself, with this code.
    Code(i32),
    /// By a signal.
    Signal(i32),
    /// It did not begin; with the reason.
    NotStarted(String),
}

impl Ending {
    /// Returns the exit code as a shell reports it: 128 plus the number for a signal. Returns 0 if
    /// the program did not start.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        let code = match self {
            Ending::Code(code) => *code,
            Ending::Signal(signal) => signal.saturating_add(128),
            Ending::NotStarted(_) => 0,
        };
        u8::try_from(code).unwrap_or(1)
    }
}

impl From<ExitStatus> for Ending {
    fn from(status: ExitStatus) -> Self {
        match status.code() {
            Some(code) => Ending::Code(code),
            None => Ending::Signal(status.signal().unwrap_or_default()),
        }
    }
}

/// A keeper's process, as its threads share it.
#[derive(Default)]
struct Keeper(Mutex<State>);

#[derive(Default)]
struct State {
    /// The program that runs; it leads a group of processes.
    program: Option<Pid>,
    interpreter: Option<Interpreter>,
    /// What the interpreter was prepared for, and how many there were.
    prepared: Option<(Launch, Vec<String>)>,
    num_interpreters: u64,
    /// Whether the interpreter has started a program.
    has_forked: bool,
    /// What the interpreter was asked to start, and has not yet.
    starting: Option<Launch>,
}

/// Runs the process of a keeper until its rank is gone.
#[must_use]
pub fn keep() -> ExitCode {
    // What a program leaves behind becomes a child of this process, whichever way it left its group.
    if let Err(error) = set_child_subreaper(Some(getpid())) {
        tracing::warn!(%error, "processes that a program leaves behind may stay");
    }
    let keeper = Arc::new(Keeper::default());
    for line in io::stdin().lock().lines() {
        let order = line.ok().and_then(|line| serde_json::from_str(&line).ok());
        match order {
            Some(Order::Prepare { launch, modules }) => keeper.prepare(launch, modules),
            Some(Order::Run(launch)) => keeper.run(launch),
            Some(Order::Signal(signal)) => keeper.signal(signal),
            None => break,
        }
    }
    let mut state = keeper.lock();
    state.signal(Signal::KILL);
    // No other one is to take its place.
    state.num_interpreters += 1;
    state.interpreter = None;
    sweep(&[]);
    ExitCode::SUCCESS
}

impl State {
    fn signal(&self, signal: Signal) {
        if let Some(program) = self.program {
            // The group may have just ended.
            let _ = kill_process_group(program, signal);
        }
    }

    fn ended(&mut self, ending: &Ending) {
        self.program = None;
        let interpreter = self.interpreter.as_ref().map(Interpreter::pid);
        sweep(interpreter.as_slice());
        say(ending);
    }
}

impl Keeper {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn prepare(self: &Arc<Self>, launch: Launch, modules: Vec<String>) {
        let mut state = self.lock();
        state.num_interpreters += 1;
        let (keeper, number) = (Arc::clone(self), state.num_interpreters);
        let started = Interpreter::start(&launch, &modules, move |news| keeper.hear(number, news));
        match started {
            Ok(interpreter) => state.interpreter = Some(interpreter),
            // The program itself will say what is wrong.
            Err(error) => tracing::debug!(%error, "no interpreter is prepared"),
        }
        state.prepared = Some((launch, modules));
    }

    /// What an interpreter says of a program, or that it is gone itself (`None`).
    fn hear(self: &Arc<Self>, number: u64, news: Option<prepared::News>) {
        let mut state = self.lock();
        if number != state.num_interpreters {
            return;
        }
        match news {
            Some(prepared::News::Started(pid)) => {
                state.program = Pid::from_raw(pid);
                state.starting = None;
                state.has_forked = true;
            }
            Some(prepared::News::Ended(ending)) => state.ended(&ending),
            None => {
                state.interpreter = None;
                let starting = state.starting.take();
                if starting.is_none() && state.program.is_some() {
                    state.signal(Signal::KILL);
                    state.ended(&Ending::Signal(Signal::KILL.as_raw()));
                }
                // One that was killed is replaced; one that has never worked would end again.
                let has_forked = std::mem::take(&mut state.has_forked);
                let again = state.prepared.take().filter(|_| has_forked);
                drop(state);
                if let Some((launch, modules)) = again {
                    self.prepare(launch, modules);
                }
                if let Some(launch) = starting {
                    self.run(launch);
                }
            }
        }
    }

    fn run(self: &Arc<Self>, launch: Launch) {
        let mut state = self.lock();
        let interpreter = state.interpreter.as_mut();
        if interpreter.is_some_and(|interpreter| interpreter.run(&launch).is_ok()) {
            state.starting = Some(launch);
            return;
        }
        if let Err(error) = self.spawn(&mut state, &launch) {
            let (program, folder) = (&launch.command[0], launch.folder.display());
            let reason = format!("{program} cannot be started in {folder}: {error}");
            say(&Ending::NotStarted(reason));
        }
    }

    fn spawn(self: &Arc<Self>, state: &mut State, launch: &Launch) -> io::Result<()> {
        let (program, arguments) = launch
            .command
            .split_first()
            .ok_or(io::ErrorKind::NotFound)?;
        let program = match program.contains('/') {
            true => launch.folder.join(program),
            false => program.into(),
        };
        let variables = launch.variables.iter().map(|(name, value)| (name, value));
        let mut child = Command::new(program)
            .args(arguments)
            .current_dir(&launch.folder)
            .envs(variables)
            .stdin(Stdio::null())
            .stdout(log()?)
            .process_group(0)
            .spawn()?;
        let pid = Pid::from_child(&child);
        state.program = Some(pid);
        let keeper = Arc::clone(self);
        thread::Builder::new()
            .name("program".to_owned())
            .spawn(move || {
                // Its number is its own until it is waited for.
                let options = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
                let _ = waitid(WaitId::Pid(pid), options);
                let mut state = keeper.lock();
                state.signal(Signal::KILL);
                let ending = child.wait().map_or(Ending::Signal(0), Ending::from);
                state.ended(&ending);
            })?;
        Ok(())
    }

    fn signal(self: &Arc<Self>, number: i32) {
        let Some(signal) = Signal::from_named_raw(number) else {
            return;
        };
        let mut state = self.lock();
        state.signal(signal);
        if state.starting.take().is_none() {
            return;
        }
        // The interpreter still imports, and would start the program afterwards: another one takes its place.
        state.num_interpreters += 1;
        state.interpreter = None;
        state.ended(&Ending::Signal(number));
        let prepared = state.prepared.take();
        drop(state);
        if let Some((launch, modules)) = prepared {
            self.prepare(launch, modules);
        }
    }
}

/// The log, as standard output for others: the keeper's own is for news.
fn log() -> io::Result<Stdio> {
    Ok(io::stderr().as_fd().try_clone_to_owned()?.into())
}

fn say(ending: &Ending) {
    if let Ok(line) = serde_json::to_string(ending) {
        // Where nobody reads any more, the end of standard input comes next.
        let _ = writeln!(io::stdout(), "{line}");
    }
}

/// Ends all children of this process but `kept`. The children of one that ends become its own, so that none is left
/// at last.
fn sweep(kept: &[Pid]) {
    loop {
        let children = children();
        let mut others = children
            .iter()
            .filter(|child| !kept.contains(child))
            .peekable();
        if others.peek().is_none() {
            return;
        }
        for child in others {
            let _ = kill_process(*child, Signal::KILL);
            let _ = waitpid(Some(*child), WaitOptions::empty());
        }
    }
}

/// The children of this process, as its threads have them.
fn children() -> Vec<Pid> {
    let tasks = std::fs::read_dir("/proc/self/task").into_iter().flatten();
    let lists =
        tasks.filter_map(|task| std::fs::read_to_string(task.ok()?.path().join("children")).ok());
    let children = lists.flat_map(|list| {
        let numbers = list
            .split_whitespace()
            .filter_map(|number| number.parse().ok());
        numbers.filter_map(Pid::from_raw).collect::<Vec<_>>()
    });
    children.collect()
}
