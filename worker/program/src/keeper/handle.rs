//! The rank's handle to a keeper, the process that supervises a user's program. The handle starts
//! the keeper, sends it requests and receives the program's exit status.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use muster_training::log_warning;
use rustix::process::{Pid, Signal, getpid, set_child_subreaper};

use super::processes::{group_handles, kill_children_except};
use super::{ExitReason, PublishedLaunch, Report, Request};
use crate::container::{self, Container};
use crate::launch::Launch;
use crate::signals::with_stop_signals_blocked;

/// A rank's program. Dropping it kills the program and all of its descendants.
#[derive(Debug)]
pub struct Program {
    keeper: Pid,
    /// The thread that reads the reports, and ends once it has reaped the keeper.
    reader: JoinHandle<()>,
    requests: ChildStdin,
    /// The process group of the running program, or 0.
    group: Arc<AtomicI32>,
    /// The time at which the last program started.
    started_at: Arc<Mutex<Option<Instant>>>,
    /// The exception that has ended the last program.
    exception: Arc<Mutex<Option<String>>>,
    /// The file in which `muster exec` finds the last launch.
    published: Option<File>,
    container: Option<Container>,
}

impl Program {
    /// Starts a keeper by running `binary` with the argument `keep`, which calls
    /// [`keep`](super::keep). `on_exit` is called with each program's exit status, or with an error
    /// if the keeper itself exits. The keeper and its programs run in `container`.
    ///
    /// If the keeper dies, this process inherits its descendants, and kills all of its own children
    /// before it calls `on_exit`. It must therefore have only one keeper at a time.
    ///
    /// # Errors
    /// Returns an error if the process or its reader thread cannot be spawned.
    pub fn new(
        binary: &Path,
        container: Option<&Container>,
        on_exit: impl Fn(io::Result<ExitReason>) + Send + 'static,
    ) -> io::Result<Self> {
        // The keeper reports it if the system does not allow this.
        let _ = set_child_subreaper(Some(getpid()));
        let mut command = Command::new(binary);
        command
            .arg0("muster")
            .arg("keep")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0);
        if let Some(container) = container {
            container::pass_to_keeper(container, &mut command)?;
        }
        let mut keeper = with_stop_signals_blocked(|| command.spawn())?;
        let requests = keeper.stdin.take();
        let events = keeper.stdout.take();
        let (requests, events) = requests.zip(events).ok_or(io::ErrorKind::BrokenPipe)?;
        let group = Arc::new(AtomicI32::new(0));
        let thread_group = Arc::clone(&group);
        let started_at = Arc::new(Mutex::new(None));
        let thread_started_at = Arc::clone(&started_at);
        let exception = Arc::new(Mutex::new(None));
        let thread_exception = Arc::clone(&exception);
        let keeper_pid = Pid::from_child(&keeper);
        let reader = thread::Builder::new()
            .name("keeper".to_owned())
            .spawn(move || {
                for line in BufReader::new(events).lines() {
                    match line.and_then(|line| Ok(serde_json::from_str(&line)?)) {
                        Ok(Report::Started(pid)) => {
                            *lock(&thread_started_at) = Some(Instant::now());
                            *lock(&thread_exception) = None;
                            thread_group.store(pid, Ordering::SeqCst);
                        }
                        Ok(Report::Raised(text)) => *lock(&thread_exception) = Some(text),
                        Ok(Report::Exited(exit_reason)) => {
                            thread_group.store(0, Ordering::SeqCst);
                            on_exit(Ok(exit_reason));
                        }
                        Err(error) => return on_exit(Err(error)),
                    }
                }
                if !keeper.wait().is_ok_and(|status| status.success()) {
                    kill_children_except(&[]);
                }
                on_exit(Err(io::ErrorKind::UnexpectedEof.into()));
            })?;
        Ok(Self {
            keeper: keeper_pid,
            reader,
            requests,
            group,
            started_at,
            exception,
            published: None,
            container: container.cloned(),
        })
    }

    fn send(&mut self, request: &Request) -> io::Result<()> {
        let line = serde_json::to_string(request)?;
        writeln!(self.requests, "{line}")
    }

    /// Starts a Python interpreter that imports `modules` in advance. If `modules` is `None`, the
    /// program's slow imports are detected automatically. Does nothing for non-Python programs.
    ///
    /// # Errors
    /// Returns an error if the keeper has exited.
    pub fn prepare(&mut self, launch: &Launch, modules: Option<&[String]>) -> io::Result<()> {
        let Some(preload) = launch.preload(modules) else {
            return Ok(());
        };
        let launch = launch.clone();
        self.send(&Request::Prepare { launch, preload })
    }

    /// Starts the program. The previous one must have exited.
    ///
    /// # Errors
    /// Returns an error if the keeper has exited.
    pub fn run(&mut self, launch: Launch) -> io::Result<()> {
        let published = PublishedLaunch {
            launch,
            container: self.container.clone(),
        };
        match published.publish() {
            Ok(file) => drop(self.published.replace(file)),
            Err(error) => {
                log_warning!(Service, %error, "cannot publish the environment for muster exec");
            }
        }
        self.run_setup(published.launch)
    }

    /// Like [`Self::run`], for a tool such as an installer, whose environment is not the job's.
    ///
    /// # Errors
    /// Returns an error if the keeper has exited.
    pub fn run_setup(&mut self, launch: Launch) -> io::Result<()> {
        self.send(&Request::Run(launch))
    }

    /// Has the keeper remove the next program's temporary folder if this process is killed.
    pub fn remove_at_exit(&mut self, folder: &Path) {
        // If the keeper has exited, starting the program reports that.
        let _ = self.send(&Request::RemoveAtExit(folder.as_os_str().to_owned()));
    }

    /// Returns the time since the last program started, excluding the time spent preloading
    /// modules.
    #[must_use]
    pub fn age(&self) -> Duration {
        lock(&self.started_at).map_or(Duration::ZERO, |time| time.elapsed())
    }

    /// Returns the exception that has ended the last program, followed by those that led to it.
    pub(crate) fn uncaught_exception(&self) -> Option<String> {
        lock(&self.exception).clone()
    }

    /// Returns the running program's process, which leads its process group.
    pub(crate) fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.group.load(Ordering::SeqCst))
    }

    /// Whether the program is running and has installed a handler for a signal.
    #[must_use]
    pub fn handles(&self, signal: Signal) -> bool {
        self.pid()
            .is_some_and(|group| group_handles(self.keeper, group, signal.as_raw()))
    }

    /// Sends a signal to the program's process group. Does nothing if the program has exited.
    ///
    /// # Errors
    /// Returns an error if the keeper has exited.
    pub fn signal(&mut self, signal: Signal) -> io::Result<()> {
        self.send(&Request::Signal(signal.as_raw()))
    }

    /// Kills the program, and waits for the keeper to exit so that it does not remain as a zombie.
    pub fn finish(mut self) {
        // An error means that the keeper has exited already.
        let _ = self.send(&Request::Exit);
        let _ = self.reader.join();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
