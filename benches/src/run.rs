//! A run of `muster train --json` in a temporary state directory. Provides the run's events and the
//! process ids of its ranks, so that a benchmark can kill them.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use serde_json::Value;

/// A run in progress.
pub(crate) struct Run {
    child: Child,
    lines: Receiver<String>,
    state: PathBuf,
    /// The process id of each rank in the latest world, once an event has reported it.
    pids: Vec<Option<u32>>,
    /// All events so far.
    pub(crate) events: Vec<Value>,
}

/// The result of waiting for an event.
pub(crate) enum WaitOutcome {
    Event(Value),
    TimedOut,
    Exited,
}

impl Run {
    /// Starts a job with extra `arguments`. A relative `job` path is resolved in `examples/digits`.
    pub(crate) fn start(muster: &Path, job: &str, arguments: &[String]) -> Result<Self, String> {
        Self::start_command(Command::new(muster), job, arguments)
    }

    /// Like [`Self::start`], for a `muster` command whose environment is already set.
    pub(crate) fn start_command(
        mut muster: Command,
        job: &str,
        arguments: &[String],
    ) -> Result<Self, String> {
        static NEXT_RUN_ID: AtomicU32 = AtomicU32::new(0);
        let number = NEXT_RUN_ID.fetch_add(1, Ordering::Relaxed);
        let name = format!("muster-bench-{}-{number}", std::process::id());
        let state = std::env::temp_dir().join(name);
        let job = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/digits")).join(job);
        let mut child = muster
            .arg("train")
            .arg(job)
            .args(["--json", "--threads", "1", "--state"])
            .arg(&state)
            .args(arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .map_err(|error| format!("{}: {error}", muster.get_program().display()))?;
        let stdout = child
            .stdout
            .take()
            .ok_or("cannot read the output of `muster train`")?;
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Ok(Self {
            child,
            lines,
            state,
            pids: Vec::new(),
            events: Vec::new(),
        })
    }

    /// Waits for the next event, at most until `deadline`.
    pub(crate) fn wait(&mut self, deadline: Option<Instant>) -> Result<WaitOutcome, String> {
        let line = match deadline {
            None => self
                .lines
                .recv()
                .map_err(|_| RecvTimeoutError::Disconnected),
            Some(deadline) => {
                let remaining = deadline.saturating_duration_since(Instant::now());
                self.lines.recv_timeout(remaining)
            }
        };
        let line = match line {
            Ok(line) => line,
            Err(RecvTimeoutError::Timeout) => return Ok(WaitOutcome::TimedOut),
            Err(RecvTimeoutError::Disconnected) => return Ok(WaitOutcome::Exited),
        };
        let event: Value =
            serde_json::from_str(&line).map_err(|error| format!("{line}: {error}"))?;
        let index = |name: &str| {
            event[name]
                .as_u64()
                .and_then(|value| usize::try_from(value).ok())
        };
        match event["event"].as_str() {
            Some("generation") => {
                let size = index("world_size").unwrap_or_default();
                self.pids.resize(size, None);
            }
            Some("rank") => {
                let pid = event["pid"]
                    .as_u64()
                    .and_then(|pid| u32::try_from(pid).ok());
                if let Some(slot) = index("rank").and_then(|rank| self.pids.get_mut(rank)) {
                    *slot = pid;
                }
            }
            _ => {}
        }
        self.events.push(event.clone());
        Ok(WaitOutcome::Event(event))
    }

    /// Returns the rank process ids reported so far for the latest world.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.pids.iter().flatten().copied().collect()
    }

    /// Waits for the run to finish and returns all events. Removes the state directory on success.
    pub(crate) fn finish(mut self) -> Result<Vec<Value>, String> {
        while let WaitOutcome::Event(_) = self.wait(None)? {}
        let status = self.child.wait().map_err(|error| error.to_string())?;
        let state = self.state.display();
        // Keep the state directory of a failed run for debugging.
        if !status.success() {
            return Err(format!(
                "the run failed with {status}; its state is in {state}"
            ));
        }
        std::fs::remove_dir_all(&self.state).map_err(|error| format!("{state}: {error}"))?;
        Ok(self.events)
    }
}

impl Run {
    /// Sends SIGINT, and returns the time that the run takes to save a checkpoint and exit.
    pub(crate) fn interrupt(mut self) -> Result<Duration, String> {
        let pid = rustix::process::Pid::from_child(&self.child);
        let start = Instant::now();
        rustix::process::kill_process(pid, rustix::process::Signal::INT)
            .map_err(|error| error.to_string())?;
        while let WaitOutcome::Event(_) = self.wait(None)? {}
        self.child.wait().map_err(|error| error.to_string())?;
        let elapsed = start.elapsed();
        let events = std::mem::take(&mut self.events);
        self.abort();
        if events.iter().any(|event| event["state"] == "interrupted") {
            Ok(elapsed)
        } else {
            Err(format!("the run did not stop cleanly: {:?}", events.last()))
        }
    }

    /// Kills a run that would not finish by itself.
    pub(crate) fn abort(mut self) {
        // The run's other processes exit with the root process.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = std::fs::remove_dir_all(&self.state);
    }
}

/// A seeded linear congruential generator (Knuth's MMIX constants) that uses only the high bits.
pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    /// Returns a uniform sample from `0.0..1.0`.
    pub(crate) fn uniform(&mut self) -> f64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 11) as f64 / (1u64 << 53) as f64
    }

    /// Samples a duration from an exponential distribution with this mean.
    pub(crate) fn exponential(&mut self, mean: Duration) -> Duration {
        mean.mul_f64(-(1.0 - self.uniform()).ln())
    }

    /// Picks an element of `items` uniformly at random.
    pub(crate) fn pick<T: Copy>(&mut self, items: &[T]) -> Option<T> {
        let index = (self.uniform() * items.len() as f64) as usize;
        items.get(index).copied()
    }
}

/// Returns a numeric field of an event.
pub(crate) fn number(event: &Value, name: &str) -> Result<f64, String> {
    event[name]
        .as_f64()
        .ok_or_else(|| format!("missing numeric field {name} in {event}"))
}

/// Returns the median. For an even count, returns the greater of the two middle values.
pub(crate) fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

/// Returns the path of the `muster` binary, which must be in the same directory as this one.
pub(crate) fn muster() -> Result<PathBuf, String> {
    let bench_exe = std::env::current_exe().map_err(|error| error.to_string())?;
    let muster = bench_exe.with_file_name("muster");
    if muster.exists() {
        Ok(muster)
    } else {
        Err(format!(
            "{} does not exist; build it first: cargo build --release -p muster",
            muster.display()
        ))
    }
}
