//! Runs `muster train --json`: starts it, collects its events, sends it signals and waits for it to
//! exit.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::Signal;
use crate::failpoints::{Failpoints, Point};
use crate::outcome::TrainOutcome;
use crate::sandbox::{Sandbox, list_processes};
use crate::wait::eventually;

/// The timeout of [`TrainProcess::finish`].
const FINISH_TIMEOUT: Duration = Duration::from_secs(120);

/// The timeout for a rank to reach the point at which a test pauses it.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(60);

/// The default failure detection timeout. A machine that is busy with other tests can stall a
/// process for a second, which must not count as a failure.
const DEFAULT_DETECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The time that the output pipes may stay open after the root process exits.
const PIPE_CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

/// A builder for `muster train <job> --json`.
#[derive(Debug)]
pub struct TrainCommand<'a> {
    sandbox: &'a Sandbox,
    command: Command,
    detect: Duration,
}

impl<'a> TrainCommand<'a> {
    pub(crate) fn new(sandbox: &'a Sandbox, job: &str) -> Self {
        let mut command = sandbox.muster();
        command.args(["train", job, "--json"]);
        Self {
            sandbox,
            command,
            detect: DEFAULT_DETECT_TIMEOUT,
        }
    }

    /// Sets `--detect-ms`, the time after which an unresponsive rank is declared lost.
    #[must_use]
    pub fn detect_timeout(mut self, detect: Duration) -> Self {
        self.detect = detect;
        self
    }

    /// Adds `--nproc`.
    #[must_use]
    pub fn workers(self, num_workers: u32) -> Self {
        self.arg("--nproc").arg(&num_workers.to_string())
    }

    /// Adds `--set key=value`.
    #[must_use]
    pub fn set(self, key_value: &str) -> Self {
        self.arg("--set").arg(key_value)
    }

    /// Adds any other argument.
    #[must_use]
    pub fn arg(mut self, arg: &str) -> Self {
        self.command.arg(arg);
        self
    }

    /// Adds an environment variable.
    #[must_use]
    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.command.env(name, value);
        self
    }

    /// Starts the program with a signal ignored, such as `HUP`, as `nohup` does.
    #[must_use]
    pub fn ignore_signal(mut self, signal: &str) -> Self {
        let mut shell = Command::new("sh");
        let script = format!("trap '' {signal}; exec \"$0\" \"$@\"");
        shell.arg("-c").arg(script);
        shell.arg(self.command.get_program());
        shell.args(self.command.get_args());
        for (name, value) in self.command.get_envs() {
            match value {
                Some(value) => shell.env(name, value),
                None => shell.env_remove(name),
            };
        }
        shell.current_dir(self.sandbox.path());
        self.command = shell;
        self
    }

    /// Enables these failpoints for the run's ranks.
    #[must_use]
    pub fn use_failpoints(self, failpoints: &Failpoints) -> Self {
        let (name, value) = failpoints.env_var();
        self.env(name, &value)
    }

    /// Starts the program, and pauses `rank` once it has applied `step` steps and computed its
    /// gradients for the next step. Then calls `while_paused`. Waiting for an event would be
    /// imprecise, because events can lag many steps behind training.
    ///
    /// # Panics
    /// Panics if the program cannot be started, or the rank does not get there within a minute.
    #[must_use]
    #[track_caller]
    pub fn start_and_pause(
        self,
        rank: u64,
        step: u64,
        while_paused: impl FnOnce(&TrainProcess<'a>, &Point),
    ) -> TrainProcess<'a> {
        let failpoints = Failpoints::new();
        let pause = failpoints.pause_at(rank, step);
        let train = self.use_failpoints(&failpoints).start();
        let paused_rank = pause.wait(&format!("rank {rank} to finish step {step}"), PAUSE_TIMEOUT);
        while_paused(&train, &paused_rank.point);
        train
    }

    /// Starts the program, and kills `rank` with SIGKILL after `step` steps.
    ///
    /// # Panics
    /// As for [`start_and_pause`](Self::start_and_pause).
    #[must_use]
    #[track_caller]
    pub fn start_and_kill(self, rank: u64, step: u64) -> TrainProcess<'a> {
        self.start_and_pause(rank, step, |train, rank| train.kill(rank.pid, Signal::KILL))
    }

    /// Starts the program, and sends Ctrl-C after `step` steps. Rank 0 is paused until it receives
    /// the stop request.
    ///
    /// # Panics
    /// As for [`start_and_pause`](Self::start_and_pause).
    #[must_use]
    #[track_caller]
    pub fn start_and_interrupt(self, step: u64) -> TrainProcess<'a> {
        self.start_and_stop(step, TrainProcess::interrupt)
    }

    /// Like [`start_and_interrupt`](Self::start_and_interrupt), with a custom way to request the
    /// stop.
    ///
    /// # Panics
    /// As for [`start_and_pause`](Self::start_and_pause).
    #[must_use]
    #[track_caller]
    pub fn start_and_stop(
        self,
        step: u64,
        request_stop: impl FnOnce(&TrainProcess<'a>),
    ) -> TrainProcess<'a> {
        let failpoints = Failpoints::new();
        let pause = failpoints.pause_at(0, step);
        let train = self.use_failpoints(&failpoints).start();
        let paused_rank = pause.wait(&format!("rank 0 to finish step {step}"), PAUSE_TIMEOUT);
        request_stop(&train);
        failpoints.wait_for(
            "rank 0 to receive the stop request",
            PAUSE_TIMEOUT,
            |point| point.rank == 0 && point.name == "stop requested",
        );
        drop(paused_rank);
        train
    }

    /// Starts the program.
    ///
    /// # Panics
    /// Panics if the program cannot be started.
    #[must_use]
    pub fn start(mut self) -> TrainProcess<'a> {
        use std::os::unix::process::CommandExt;
        let detect_ms = self.detect.as_millis().to_string();
        self.command.args(["--detect-ms", &detect_ms]);
        // Use a separate process group, so that signals the program sends to its group do not reach
        // the test.
        self.command
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut child = self
            .command
            .spawn()
            .unwrap_or_else(|error| panic!("start {:?}: {error}", self.command));
        let output = Arc::new(Output::default());
        let stdout = child.stdout.take().expect("stdout is piped");
        let stderr = child.stderr.take().expect("stderr is piped");
        let stdout_sink = Arc::clone(&output);
        let stderr_sink = Arc::clone(&output);
        // The readers exit when the pipes close. They are not joined, because a stray process may
        // keep a pipe open.
        thread::spawn(move || stdout_sink.read_events(stdout));
        thread::spawn(move || stderr_sink.read_stderr(stderr));
        TrainProcess {
            sandbox: self.sandbox,
            child,
            output,
            is_finished: false,
        }
    }
}

/// The program's output so far.
#[derive(Debug, Default)]
struct Output {
    inner: Mutex<Inner>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct Inner {
    events: Vec<Value>,
    /// The first line of stdout that is not valid JSON, if any.
    malformed: Option<String>,
    stderr: String,
    stdout_closed: bool,
    stderr_closed: bool,
}

impl Output {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update(&self, update: impl FnOnce(&mut Inner)) {
        update(&mut self.lock());
        self.changed.notify_all();
    }

    fn read_events(&self, stdout: impl Read) {
        for line in BufReader::new(stdout).split(b'\n').map_while(Result::ok) {
            self.update(|captured| match serde_json::from_slice(&line) {
                Ok(event) => captured.events.push(event),
                Err(_) => drop(
                    captured
                        .malformed
                        .get_or_insert(String::from_utf8_lossy(&line).into_owned()),
                ),
            });
        }
        self.update(|captured| captured.stdout_closed = true);
    }

    fn read_stderr(&self, stderr: impl Read) {
        for line in BufReader::new(stderr).split(b'\n').map_while(Result::ok) {
            self.update(|captured| {
                captured.stderr += &String::from_utf8_lossy(&line);
                captured.stderr.push('\n');
            });
        }
        self.update(|captured| captured.stderr_closed = true);
    }
}

/// A running `muster train --json`. Dropping it kills every process of its sandbox, unless
/// [`finish`](TrainProcess::finish) saw it exit.
#[derive(Debug)]
pub struct TrainProcess<'a> {
    sandbox: &'a Sandbox,
    child: Child,
    output: Arc<Output>,
    is_finished: bool,
}

impl TrainProcess<'_> {
    /// Returns the id of the root process.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the events so far.
    #[must_use]
    pub fn events(&self) -> Vec<Value> {
        self.output.lock().events.clone()
    }

    /// Waits for the first event since the start of the run that `predicate` accepts.
    ///
    /// # Panics
    /// Panics with the program's output if no event matches before the timeout or the end of the
    /// output.
    #[track_caller]
    pub fn wait_for(&self, predicate: impl Fn(&Value) -> bool, timeout: Duration) -> Value {
        let find = |events: &[Value]| events.iter().find(|event| predicate(event)).cloned();
        self.wait(find, timeout)
    }

    #[track_caller]
    fn wait<T>(&self, find: impl Fn(&[Value]) -> Option<T>, timeout: Duration) -> T {
        let start = Instant::now();
        let mut captured = self.output.lock();
        loop {
            if let Some(found) = find(&captured.events) {
                return found;
            }
            if let Some(line) = &captured.malformed {
                panic!(
                    "an output line is not valid JSON: {line:?}\n{}",
                    format_output(&captured)
                );
            }
            assert!(
                !captured.stdout_closed,
                "the output ended before the expected event\n{}",
                format_output(&captured)
            );
            let remaining = timeout.saturating_sub(start.elapsed());
            assert!(
                !remaining.is_zero(),
                "the expected event did not arrive within {timeout:?}\n{}",
                format_output(&captured)
            );
            let waited = self.output.changed.wait_timeout(captured, remaining);
            captured = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    /// Waits until there are `num` events.
    ///
    /// # Panics
    /// As for [`wait_for`](Self::wait_for).
    #[track_caller]
    pub fn wait_for_events(&self, num: usize, timeout: Duration) {
        self.wait(|events| (events.len() >= num).then_some(()), timeout);
    }

    /// Waits for the event of this step, or of a later one.
    ///
    /// # Panics
    /// As for [`wait_for`](Self::wait_for).
    #[track_caller]
    pub fn wait_for_step(&self, step: u64, timeout: Duration) {
        self.wait_for(
            |event| event["event"] == "step" && event["step"].as_u64() >= Some(step),
            timeout,
        );
    }

    /// Returns the pid from a rank's newest `rank` event. That event precedes the rank's first
    /// step.
    ///
    /// # Panics
    /// Panics if there is no such event yet.
    #[must_use]
    #[track_caller]
    pub fn pid_of_rank(&self, rank: u64) -> u32 {
        let events = self.events();
        let is_rank_event = |event: &&Value| event["event"] == "rank" && event["rank"] == rank;
        let newest = events.iter().rev().find(is_rank_event);
        let pid = newest.and_then(|event| event["pid"].as_u64());
        let pid = pid.and_then(|pid| u32::try_from(pid).ok());
        pid.unwrap_or_else(|| panic!("no process of rank {rank}: {events:#?}"))
    }

    /// Sends a signal to a process of the sandbox.
    ///
    /// # Panics
    /// Panics if the process is not in the sandbox.
    #[track_caller]
    pub fn kill(&self, pid: u32, signal: Signal) {
        self.sandbox.kill(pid, signal);
    }

    /// Sends SIGINT to the root process, like Ctrl-C.
    ///
    /// # Panics
    /// Panics if the process has already exited.
    #[track_caller]
    pub fn interrupt(&self) {
        self.kill(self.pid(), Signal::INT);
    }

    /// Waits up to two minutes for the program to exit. Processes that outlive it are not killed,
    /// so that [`list_processes`] can find them.
    ///
    /// # Panics
    /// Panics on timeout, or if an output line is not valid JSON.
    #[track_caller]
    pub fn finish(self) -> TrainOutcome {
        self.finish_within(FINISH_TIMEOUT)
    }

    /// Like [`finish`](TrainProcess::finish), with a custom timeout.
    ///
    /// # Panics
    /// Panics on timeout, or if an output line is not valid JSON.
    #[track_caller]
    pub fn finish_within(mut self, timeout: Duration) -> TrainOutcome {
        let start = Instant::now();
        let status = loop {
            match self.child.try_wait().expect("wait for the program") {
                Some(status) => break status,
                None if start.elapsed() < timeout => thread::sleep(Duration::from_millis(10)),
                None => panic!(
                    "the program is still running after {timeout:?}\n{}",
                    format_output(&self.output.lock())
                ),
            }
        };
        let description = "the output pipes to close after the program exited";
        eventually(
            PIPE_CLOSE_TIMEOUT,
            &format!(
                "{description}; processes that may hold them: {:?}",
                list_processes(self.sandbox)
            ),
            || {
                let captured = self.output.lock();
                (captured.stdout_closed && captured.stderr_closed).then_some(())
            },
        );
        self.is_finished = true;
        let captured = self.output.lock();
        assert!(
            captured.malformed.is_none(),
            "an output line is not valid JSON: {:?}\n{}",
            captured.malformed,
            format_output(&captured)
        );
        TrainOutcome {
            status,
            events: captured.events.clone(),
            stderr: captured.stderr.clone(),
        }
    }
}

impl Drop for TrainProcess<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.sandbox.kill_all();
            // Reap the child, which would otherwise stay a zombie until the test process exits.
            let _ = self.child.wait();
        }
    }
}

/// Formats the program's output for a failure message.
fn format_output(captured: &Inner) -> String {
    let events: String = captured
        .events
        .iter()
        .map(|event| format!("{event}\n"))
        .collect();
    format!(
        "-- events:\n{events}-- standard error:\n{}",
        captured.stderr
    )
}
