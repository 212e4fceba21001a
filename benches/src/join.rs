//! Elastic scale-up: the time from `muster worker --join` to the first step with the new rank, and
//! how long the other ranks stall during the state transfer and the switch to the new world.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant, SystemTime};

use serde_json::Value;

use crate::large_state;
use crate::run::{median, number};

const JOB: &str = "digits-mlp";

/// The number of steps measured before the worker joins, and again after it has joined.
const NUM_MEASURED_STEPS: usize = 8;

/// The timeout of each wait.
const TIMEOUT: Duration = Duration::from_secs(300);

/// A coordinator and its workers, which are terminated on drop.
struct Cluster {
    muster: PathBuf,
    state: PathBuf,
    address: String,
    children: Vec<Child>,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for child in self.children.iter_mut().rev() {
            // Ranks exit with their worker.
            let pid = rustix::process::Pid::from_child(child);
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::TERM);
            let _ = child.wait();
        }
        let _ = std::fs::remove_dir_all(&self.state);
    }
}

impl Cluster {
    fn start(muster: &Path) -> Result<Self, String> {
        let state = std::env::temp_dir().join(format!("muster-join-{}", std::process::id()));
        let mut coordinator = Command::new(muster)
            .args(["coordinator", "--ready-json", "--listen", "127.0.0.1:0"])
            .arg("--data")
            .arg(state.join("data"))
            .env("MUSTER_STATE", &state)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| error.to_string())?;
        let stdout = coordinator.stdout.take();
        let mut cluster = Self {
            muster: muster.to_owned(),
            state,
            address: String::new(),
            children: vec![coordinator],
        };
        let mut line = String::new();
        BufReader::new(stdout.ok_or("cannot read the coordinator's output")?)
            .read_line(&mut line)
            .map_err(|error| error.to_string())?;
        let ready: Value = serde_json::from_str(&line).map_err(|error| error.to_string())?;
        cluster.address = ready["addr"].as_str().unwrap_or_default().to_owned();
        Ok(cluster)
    }

    /// Starts a worker with one device. Returns the start time in seconds since the Unix epoch.
    fn join(&mut self, name: &str) -> Result<f64, String> {
        let start_s = now_s()?;
        let worker = Command::new(&self.muster)
            .args(["worker", "--join", &self.address, "--name", name])
            .args(["--devices", "1", "--state"])
            .arg(self.state.join(name))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| error.to_string())?;
        self.children.push(worker);
        Ok(start_s)
    }

    fn run_cli(&self, arguments: &[&str]) -> Result<String, String> {
        let output = Command::new(&self.muster)
            .args(arguments)
            .args(["--coordinator", &self.address])
            .env("MUSTER_STATE", &self.state)
            .output()
            .map_err(|error| error.to_string())?;
        if output.status.success() {
            Ok(String::from_utf8_lossy(&output.stdout).into_owned())
        } else {
            let error_output = String::from_utf8_lossy(&output.stderr);
            Err(format!("{arguments:?}: {error_output}"))
        }
    }

    /// Streams the job's events until the cluster stops.
    fn follow(&mut self) -> Result<EventStream, String> {
        let mut child = Command::new(&self.muster)
            .args([
                "logs",
                JOB,
                "--events",
                "--follow",
                "--coordinator",
                &self.address,
            ])
            .env("MUSTER_STATE", &self.state)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .map_err(|error| error.to_string())?;
        let lines = child
            .stdout
            .take()
            .ok_or("cannot read the output of `muster logs`")?;
        self.children.push(child);
        let (sender, events) = channel();
        std::thread::spawn(move || {
            let lines = BufReader::new(lines).lines().map_while(Result::ok);
            let mut events = lines.filter_map(|line| serde_json::from_str(&line).ok());
            events.try_for_each(|event| sender.send(event).ok())
        });
        Ok(EventStream {
            events,
            received: Vec::new(),
        })
    }
}

/// A job's events: those received so far, and a channel for the rest.
struct EventStream {
    events: Receiver<Value>,
    received: Vec<Value>,
}

impl EventStream {
    /// Waits until the latest world has `world_size` ranks and has run `num_steps` steps.
    fn wait_for(&mut self, world_size: u64, num_steps: usize) -> Result<(), String> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let mut worlds = self.received.iter();
            let last = worlds.rfind(|event| event["event"] == "generation");
            if let Some(last) = last.filter(|last| last["world_size"] == world_size)
                && step_times(&self.received, &last["generation"])?.len() >= num_steps
            {
                return Ok(());
            }
            let remaining = deadline.saturating_duration_since(Instant::now());
            let event = self.events.recv_timeout(remaining);
            let event = event.map_err(|_| {
                format!("timed out waiting for {num_steps} steps with {world_size} ranks")
            });
            self.received.push(event?);
        }
    }
}

fn now_s() -> Result<f64, String> {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since
        .map(|since| since.as_secs_f64())
        .map_err(|error| error.to_string())
}

/// Returns the time at which each step of a generation was applied, in seconds since the Unix
/// epoch.
fn step_times(events: &[Value], generation: &Value) -> Result<Vec<f64>, String> {
    let steps = events
        .iter()
        .filter(|event| event["event"] == "step" && event["generation"] == *generation);
    steps.map(|step| number(step, "time")).collect()
}

fn gaps(times: &[f64]) -> impl Iterator<Item = f64> {
    times.windows(2).map(|pair| pair[1] - pair[0])
}

fn longest(gaps: impl Iterator<Item = f64>) -> f64 {
    gaps.fold(0.0, f64::max)
}

/// Measures one worker joining a two-rank job that has `megabytes` of training state.
pub(crate) fn run(muster: &Path, megabytes: u64) -> Result<String, String> {
    let copy_s = large_state::time_tcp_copy(megabytes).map_err(|error| error.to_string())?;
    let mut cluster = Cluster::start(muster)?;
    cluster.join("a")?;
    cluster.join("b")?;
    let job = format!("{}/../examples/digits/mlp.toml", env!("CARGO_MANIFEST_DIR"));
    let settings = large_state::arguments(megabytes);
    let mut arguments = vec!["submit", &job];
    arguments.extend(["--set", "workers.min=2", "--set", "workers.max=3"]);
    arguments.extend(settings.iter().map(String::as_str));
    cluster.run_cli(&arguments)?;
    let mut stream = cluster.follow()?;
    stream.wait_for(2, NUM_MEASURED_STEPS)?;
    let join_time = cluster.join("c")?;
    stream.wait_for(3, NUM_MEASURED_STEPS)?;
    let events = stream.received;
    let world = |size: u64| {
        let mut worlds = events.iter().filter(|event| event["event"] == "generation");
        let last = worlds.rfind(|world| world["world_size"] == size);
        last.map(|world| world["generation"].clone())
    };
    let old_world = step_times(
        &events,
        &world(2).ok_or("the job never ran with two ranks")?,
    )?;
    let new_world = step_times(
        &events,
        &world(3).ok_or("the job never ran with three ranks")?,
    )?;
    let num_before = old_world.partition_point(|time| *time < join_time);
    // The step in which the worker starts counts as part of the join.
    let before = &old_world[..num_before];
    let during_join = &old_world[num_before.saturating_sub(1)..];
    let (Some(last), Some(first)) = (old_world.last(), new_world.first()) else {
        return Err("no steps were recorded before or after the join".to_owned());
    };
    Ok([
        format!("A third rank joins two, with {megabytes} MB of state. Times in seconds."),
        "| | |".to_owned(),
        "|---|---|".to_owned(),
        format!(
            "| median step with two ranks | {:.3} |",
            median(gaps(before))
        ),
        format!(
            "| median step while the third rank starts and catches up | {:.3} |",
            median(gaps(during_join))
        ),
        format!(
            "| longest step in that period | {:.3} |",
            longest(gaps(during_join))
        ),
        format!(
            "| from the last step with two ranks to the first with three | {:.3} |",
            first - last
        ),
        format!(
            "| median step with three ranks | {:.3} |",
            median(gaps(&new_world))
        ),
        format!(
            "| from `muster worker --join` to the first step with three ranks | {:.3} |",
            first - join_time
        ),
        format!("| a plain TCP copy of the state | {copy_s:.3} |"),
    ]
    .join("\n"))
}
