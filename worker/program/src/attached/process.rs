//! Starts a user's training program, accepts its connection to the rank, and handles its exit.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::thread;
use std::time::Duration;

use muster_cluster::device::GpuError;
use muster_cluster::job::JobSpec;
use muster_training::{DeviceError, Error};
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Signal, getuid};

use super::allocator::HeapUse;
use super::errors::unavailable;
use super::run_launch::RunLaunch;
use super::wire::Hello;
use crate::failure::{FailedBatch, describe_run, gpu_error, is_crash, log_length, log_since};
use crate::jobs::{Numerics, ProgramSpec};
use crate::keeper::{ExitReason, Program};

/// A program that is killed this many times without responding in between is not restarted.
const MAX_KILLS: u32 = 5;

/// The same limit for crashes. Unlike a kill, a crash usually recurs.
const MAX_CRASHES: u32 = 2;

/// The maximum time to wait for a killed program to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);
const UNDO_TIMEOUT: Duration = Duration::from_secs(30);

/// A program that starts in less than this time is always restarted in place, because replacing its
/// rank requires a state transfer.
const MIN_SLOW_STARTUP: Duration = Duration::from_secs(2);

/// A connection from the program, or its exit.
#[derive(Debug)]
enum Event {
    Connected(UnixStream),
    Exited(io::Result<ExitReason>),
}

/// An exit that does not fail the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Exit {
    /// The program was killed by a signal, and may be restarted.
    Killed,
    Succeeded,
}

#[derive(Debug)]
pub(super) struct Process {
    /// The job's settings in it may change after the first launch.
    pub(super) launch: RunLaunch,
    program: Program,
    events: Receiver<Event>,
    stream: UnixStream,
    num_kills: u32,
    /// The number of those kills that were crashes.
    num_crashes: u32,
    /// The signal that ended the program, until it is launched again.
    pub(super) last_signal: Option<i32>,
    /// The micro-batch in which the program has left its loop, until it is launched again.
    pub(super) failed_batch: Option<FailedBatch>,
    numerics: Numerics,
    log_start: u64,
    /// The time from the program's last start to its hello.
    startup_time: Duration,
}

/// Listens for programs on an abstract Unix socket, which has no file system path.
pub(crate) fn listen() -> io::Result<(UnixListener, String)> {
    // A replay runs all members of a replica group from one process.
    static NUM_LISTENERS: AtomicU32 = AtomicU32::new(0);
    let number = NUM_LISTENERS.fetch_add(1, Ordering::Relaxed);
    let name = format!("muster-program-{}-{number}", std::process::id());
    let address = SocketAddr::from_abstract_name(&name)?;
    crate::shared_files::serve(&name)?;
    Ok((UnixListener::bind_addr(&address)?, name))
}

/// Returns the error for a program that has exited successfully before its training loop.
#[must_use]
pub fn no_step_error() -> Error {
    Error::Incompatible(
        "the program exited without running a step: with shards, it must train in `for step \
         in muster.Run(...).steps(...)`; otherwise run it without --shards, and with --torchrun"
            .to_owned(),
    )
}

impl Process {
    /// Starts the keeper, and preloads the program's modules.
    pub(super) fn new(job: &JobSpec, spec: &ProgramSpec, binary: &Path) -> Result<Self, Error> {
        let (events, receiver) = channel();
        let (listener, name) = listen().map_err(unavailable)?;
        let thread_events = events.clone();
        thread::Builder::new()
            .name("attach".to_owned())
            .spawn(move || {
                let own_uid = getuid();
                for stream in listener.incoming().flatten() {
                    // Any user on this machine can connect to an abstract socket.
                    let is_same_user =
                        socket_peercred(&stream).is_ok_and(|peer| peer.uid == own_uid);
                    if is_same_user && thread_events.send(Event::Connected(stream)).is_err() {
                        return;
                    }
                }
            })
            .map_err(unavailable)?;
        let mut program = Program::new(binary, spec.container.as_ref(), move |exit_reason| {
            let _ = events.send(Event::Exited(exit_reason));
        })
        .map_err(unavailable)?;
        let launch = RunLaunch::new(job, spec, &name, HeapUse::General);
        program
            .prepare(&launch.of_replica(true), spec.preload.as_deref())
            .map_err(unavailable)?;
        let (stream, _) = UnixStream::pair().map_err(unavailable)?;
        Ok(Self {
            launch,
            program,
            events: receiver,
            stream,
            num_kills: 0,
            num_crashes: 0,
            last_signal: None,
            failed_batch: None,
            numerics: spec.numerics,
            log_start: 0,
            startup_time: Duration::ZERO,
        })
    }

    /// Launches a program that has reached its loop before, and waits for its hello.
    pub(super) fn relaunch(&mut self, is_rank_zero: bool) -> Result<Hello, Error> {
        self.launch_and_wait_for_hello(is_rank_zero)?
            .ok_or_else(no_step_error)
    }

    /// Launches the program and waits for its hello, or returns `None` if it exits successfully
    /// instead. If the program is killed before sending the hello, launches it again.
    pub(super) fn launch_and_wait_for_hello(
        &mut self,
        is_rank_zero: bool,
    ) -> Result<Option<Hello>, Error> {
        let launch = self.launch.of_replica(is_rank_zero);
        loop {
            self.log_start = log_length();
            self.last_signal = None;
            self.failed_batch = None;
            self.program.run(launch.clone()).map_err(unavailable)?;
            match self.events.recv() {
                Ok(Event::Connected(mut stream)) => {
                    let hello = Hello::read(&mut stream);
                    self.stream = stream;
                    self.startup_time = self.program.age();
                    match hello {
                        Ok(hello) => return Ok(Some(hello)),
                        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                            if self.classify_exit()? == Exit::Succeeded {
                                return Ok(None);
                            }
                        }
                        Err(error) => {
                            let message =
                                format!("the program's first message is invalid: {error}");
                            return Err(Error::Incompatible(message));
                        }
                    }
                }
                Ok(Event::Exited(Ok(ExitReason::Code(0)))) => return Ok(None),
                Ok(Event::Exited(Ok(ExitReason::Signal(signal))))
                    if self.try_count_restart(signal) => {}
                Ok(Event::Exited(exit_reason)) => return Err(self.to_error(exit_reason)),
                Err(error) => return Err(unavailable(error)),
            }
        }
    }

    /// Counts a kill and returns whether the program may be restarted.
    fn try_count_restart(&mut self, signal: i32) -> bool {
        self.last_signal = Some(signal);
        self.num_kills += 1;
        self.num_crashes += u32::from(is_crash(signal));
        let log = log_since(self.log_start).unwrap_or_default();
        // A restart would use the same GPU.
        let has_gpu_error = gpu_error(&ExitReason::Signal(signal), &log).is_some();
        self.num_kills < MAX_KILLS && self.num_crashes < MAX_CRASHES && !has_gpu_error
    }

    /// Whether the program has crashed since it last responded.
    pub(super) fn has_crashed(&self) -> bool {
        self.num_crashes > 0
    }

    /// Whether restarting the program would delay the other ranks more than taking over its shards,
    /// which takes `compute_time`.
    pub(super) fn is_restart_slow(&self, compute_time: Duration) -> bool {
        self.startup_time > compute_time.max(MIN_SLOW_STARTUP)
    }

    pub(super) fn stream(&mut self) -> &mut UnixStream {
        &mut self.stream
    }

    /// Resets the kill count after the program has responded.
    pub(super) fn reset_kill_count(&mut self) {
        self.num_kills = 0;
        self.num_crashes = 0;
    }

    fn to_error(&self, exit_reason: io::Result<ExitReason>) -> Error {
        let exit_reason = match exit_reason {
            Ok(exit_reason) => exit_reason,
            Err(error) => {
                return unavailable(format!(
                    "the process that supervises its program has exited: {error}"
                ));
            }
        };
        let log = log_since(self.log_start).unwrap_or_default();
        let gpu_error = gpu_error(&exit_reason, &log);
        if let Some((GpuError::Hardware | GpuError::Ambiguous, line)) = gpu_error {
            return Error::Device(DeviceError(line));
        }
        let was_killed = match exit_reason {
            // Every other GPU would run out of memory too.
            _ if gpu_error.is_some() => false,
            // Repeated segmentation faults and arithmetic errors are bugs in the program. Other
            // crashes, such as an illegal instruction or an abort after a device error, may not
            // occur on another machine.
            ExitReason::Signal(signal) if self.num_crashes >= MAX_CRASHES => {
                signal != Signal::SEGV.as_raw() && signal != Signal::FPE.as_raw()
            }
            ExitReason::Signal(_) => true,
            ExitReason::Code(_) | ExitReason::NotStarted(_) => false,
        };
        let batch = self.failed_batch.as_ref();
        Error::Program {
            message: describe_run(&exit_reason, &log, self.numerics, batch),
            exit_code: exit_reason.exit_code(),
            was_killed,
        }
    }

    fn wait_for_exit(&mut self) -> io::Result<ExitReason> {
        loop {
            match self.events.recv() {
                Ok(Event::Exited(exit_reason)) => return exit_reason,
                // A second connection does not come from the supervised program.
                Ok(Event::Connected(_)) => {}
                Err(_) => return Err(io::ErrorKind::BrokenPipe.into()),
            }
        }
    }

    /// Returns the reason for the exit of a program that has just closed its connection.
    pub(super) fn exit_error(&mut self) -> Error {
        let exit_reason = self.wait_for_exit();
        self.to_error(exit_reason)
    }

    /// Waits for the exit of a program that has closed its connection.
    ///
    /// # Errors
    /// Returns an error if the program exited with an error, which a restart would repeat, or if it
    /// has been killed too often.
    pub(super) fn classify_exit(&mut self) -> Result<Exit, Error> {
        let exit_reason = match self.events.recv() {
            Ok(Event::Exited(exit_reason)) => exit_reason,
            // A wrapper with a retry loop has started the program again. That is this rank's task.
            Ok(Event::Connected(_)) => self
                .program
                .signal(Signal::KILL)
                .and_then(|()| self.wait_for_exit()),
            Err(_) => Err(io::ErrorKind::BrokenPipe.into()),
        };
        self.classify(exit_reason)
    }

    /// Like [`Self::classify_exit`], for a program that has reported leaving its loop. Its wrapper
    /// may then run other commands.
    pub(super) fn classify_exit_after_loop(&mut self) -> Result<Exit, Error> {
        let exit_reason = self.wait_for_exit();
        self.classify(exit_reason)
    }

    fn classify(&mut self, exit_reason: io::Result<ExitReason>) -> Result<Exit, Error> {
        match exit_reason {
            Ok(ExitReason::Signal(signal)) if self.try_count_restart(signal) => Ok(Exit::Killed),
            Ok(ExitReason::Code(0)) => Ok(Exit::Succeeded),
            exit_reason => Err(self.to_error(exit_reason)),
        }
    }

    /// Waits for the program to exit on its own.
    pub(super) fn wait(&mut self) -> Result<(), Error> {
        match self.wait_for_exit() {
            Ok(ExitReason::Code(0)) => Ok(()),
            exit_reason => Err(self.to_error(exit_reason)),
        }
    }

    /// Gives a refused program the time to undo its changes to files. It is killed with the rank.
    pub(super) fn await_exit_after_refusal(&mut self) {
        let _ = self.events.recv_timeout(UNDO_TIMEOUT);
    }

    /// Kills the program once it is no longer needed.
    pub(super) fn kill(&mut self) -> Result<(), Error> {
        self.program.signal(Signal::KILL).map_err(unavailable)?;
        let event = self.events.recv_timeout(KILL_TIMEOUT);
        event
            .map(drop)
            .map_err(|_| unavailable("the program did not exit after it was killed"))
    }
}
