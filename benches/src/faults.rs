//! The cost of failures: a job whose ranks are killed repeatedly, compared with the same job
//! without kills.
//!
//! For reference, the authors of torchft report 30.2 % of steps committed and 13.4 % training
//! efficiency on 300 L40S GPUs, with a kill every 15 s on average and steps of 11 to 15 s.
//!
//! A new world starts whenever the job's ranks change.

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::run::{Rng, Run, WaitOutcome, median, number};

/// The mean time between kills, in multiples of the baseline step time.
const STEPS_PER_KILL: f64 = 1.5;

/// A workload, named after its step time on four ranks and two cores.
pub(crate) struct Workload {
    name: &'static str,
    channels: &'static str,
    hidden: &'static str,
    batch: u32,
}

pub(crate) const WORKLOADS: [Workload; 2] = [
    Workload {
        name: "0.3 s",
        channels: "[64, 128]",
        hidden: "512",
        batch: 1600,
    },
    Workload {
        name: "2 s",
        channels: "[208, 416]",
        hidden: "512",
        batch: 1600,
    },
];

fn arguments(workload: &Workload, steps: u64) -> Vec<String> {
    let mut arguments = vec!["--nproc".to_owned(), "4".to_owned()];
    let settings = [
        format!("train.steps={steps}"),
        format!("train.global_batch_size={}", workload.batch),
        "train.logical_shards=64".to_owned(),
        format!("train.evaluate_every_steps={}", steps.max(1)),
        format!("model.channels={}", workload.channels),
        format!("model.hidden={}", workload.hidden),
        "workers.min=1".to_owned(),
        "workers.spares=2".to_owned(),
        "checkpoint.every_steps=100".to_owned(),
    ];
    for setting in settings {
        arguments.extend(["--set".to_owned(), setting]);
    }
    arguments
}

/// The result of one run.
struct Outcome {
    /// The time from the first applied step to the last, in seconds.
    wall_s: f64,
    /// The median step time, in seconds.
    step_s: f64,
    num_kills: u32,
    num_worlds: usize,
    steps_run: u64,
    hashes: [String; 3],
}

/// Measures every workload, or only the one named `filter`, with and without kills. Returns the
/// table.
pub(crate) fn run(muster: &Path, steps: u64, filter: Option<&str>) -> Result<String, String> {
    let mut lines = vec![
        "| step time | baseline | with kills | kills | worlds | steps run | efficiency | \
         bitwise identical |"
            .to_owned(),
        "|---|---|---|---|---|---|---|---|".to_owned(),
    ];
    let workloads = WORKLOADS
        .iter()
        .filter(|workload| filter.is_none_or(|name| name == workload.name));
    let workloads: Vec<&Workload> = workloads.collect();
    if workloads.is_empty() {
        let names: Vec<&str> = WORKLOADS.iter().map(|workload| workload.name).collect();
        let names = names.join("\" or \"");
        return Err(format!("unknown step time; expected \"{names}\""));
    }
    for workload in workloads {
        let baseline = train(muster, workload, steps, None)?;
        eprintln!("baseline: {:.3} s per step", baseline.step_s);
        let mean = Duration::from_secs_f64(STEPS_PER_KILL * baseline.step_s);
        let with_kills = train(muster, workload, steps, Some(mean))?;
        // Run the baseline both before and after the kills, so that background load affects both
        // sides equally.
        let baseline_after = train(muster, workload, steps, None)?;
        eprintln!("baseline: {:.3} s per step", baseline_after.step_s);
        let baseline_s = f64::midpoint(baseline.wall_s, baseline_after.wall_s);
        lines.push(format!(
            "| {:.2} s | {:.1} s | {:.1} s | {} | {} | {} of {steps} | **{:.3}** | {} |",
            baseline.step_s,
            baseline_s,
            with_kills.wall_s,
            with_kills.num_kills,
            with_kills.num_worlds,
            with_kills.steps_run,
            baseline_s / with_kills.wall_s,
            if baseline.hashes == with_kills.hashes && baseline_after.hashes == with_kills.hashes {
                "yes"
            } else {
                "NO"
            },
        ));
    }
    lines.push(String::new());
    lines.push(format!(
        "Four ranks and two spares share {} CPUs, with one thread per rank. A rank of the \
         current world is killed every {STEPS_PER_KILL} baseline step times on average \
         (exponential distribution, seed 1). Efficiency is the baseline wall time divided by \
         the wall time with kills, from the first applied step to the last. The baseline is \
         the mean of one run before and one after the run with kills.",
        std::thread::available_parallelism().map_or(0, std::num::NonZero::get)
    ));
    lines.push(
        "Published torchft results: with 300 GPUs, a kill every 15 s and steps of 11 to 15 \
         s, 30.2 % of steps were committed and training efficiency was 0.134."
            .to_owned(),
    );
    Ok(lines.join("\n"))
}

fn train(
    muster: &Path,
    workload: &Workload,
    steps: u64,
    kill_every: Option<Duration>,
) -> Result<Outcome, String> {
    let mut run = Run::start(muster, "job.toml", &arguments(workload, steps))?;
    let mut rng = Rng(1);
    let mut next_kill = None;
    let mut num_kills = 0;
    loop {
        match run.wait(next_kill)? {
            WaitOutcome::Exited => break,
            WaitOutcome::TimedOut => {
                if let Some(pid) = rng.pick(&run.pids())
                    && kill(pid)
                {
                    num_kills += 1;
                }
                next_kill = kill_every.map(|mean| Instant::now() + rng.exponential(mean));
            }
            WaitOutcome::Event(event) => {
                let is_last = event["step"].as_u64() >= Some(steps);
                if event["event"] == "step" && is_last {
                    next_kill = None;
                } else if event["event"] == "step" && next_kill.is_none() {
                    next_kill = kill_every.map(|mean| Instant::now() + rng.exponential(mean));
                }
            }
        }
    }
    let events = run.finish()?;
    outcome(&events, num_kills)
}

/// Kills a process. Returns `false` if it has already exited.
pub(crate) fn kill(pid: u32) -> bool {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
    pid.is_some_and(|pid| kill_process(pid, Signal::KILL).is_ok())
}

fn outcome(events: &[Value], num_kills: u32) -> Result<Outcome, String> {
    let events_of_kind =
        |kind: &'static str| events.iter().filter(move |event| event["event"] == kind);
    let mut times = Vec::new();
    for step in events_of_kind("step") {
        times.push(number(step, "time")?);
    }
    let finished = events_of_kind("finished")
        .next_back()
        .ok_or("the job has no `finished` event")?;
    let text = |name: &str| finished[name].as_str().unwrap_or_default().to_owned();
    let first = times.first().copied().unwrap_or(f64::NAN);
    let last = times.last().copied().unwrap_or(f64::NAN);
    Ok(Outcome {
        wall_s: last - first,
        step_s: median(times.windows(2).map(|pair| pair[1] - pair[0])),
        num_kills,
        num_worlds: events_of_kind("generation").count(),
        steps_run: finished["steps_run"].as_u64().unwrap_or_default(),
        hashes: ["arena_hash", "optimizer_hash", "trace"].map(text),
    })
}

/// Measures how long the surviving ranks stall after a failure. Repeatedly kills one of four ranks
/// in a job whose steps take milliseconds, so that recomputing the missing shards is negligible.
pub(crate) fn pause(muster: &Path, num_kills: usize) -> Result<String, String> {
    let mut arguments = vec!["--nproc".to_owned(), "4".to_owned()];
    for setting in ["train.steps=1000000", "workers.min=1", "workers.spares=1"] {
        arguments.extend(["--set".to_owned(), setting.to_owned()]);
    }
    let mut run = Run::start(muster, "mlp.toml", &arguments)?;
    let mut rng = Rng(1);
    let mut pauses: Vec<f64> = Vec::new();
    let mut baseline: Vec<f64> = Vec::new();
    let mut last_step = None;
    let mut next_kill = None;
    let mut size = 0;
    let mut killed_at = None;
    while pauses.len() < num_kills {
        match run.wait(next_kill)? {
            WaitOutcome::Exited => {
                return Err("the job finished before all kills were done".to_owned());
            }
            WaitOutcome::TimedOut => {
                next_kill = None;
                if let Some(pid) = rng.pick(&run.pids())
                    && kill(pid)
                {
                    killed_at = Some(now_s());
                }
            }
            WaitOutcome::Event(event) if event["event"] == "generation" => {
                size = event["world_size"].as_u64().unwrap_or_default();
            }
            WaitOutcome::Event(event) if event["event"] == "step" => {
                let time = number(&event, "time")?;
                let gap = last_step.replace(time).map_or(0.0, |last| time - last);
                match killed_at {
                    Some(kill_time) if time > kill_time => {
                        pauses.push(gap);
                        killed_at = None;
                    }
                    Some(_) => {}
                    None => baseline.push(gap),
                }
                // Schedule the next kill once the world is back at full size, after a delay that
                // lets it run some steps.
                if size == 4 && next_kill.is_none() && killed_at.is_none() {
                    let wait =
                        Duration::from_millis(300) + rng.exponential(Duration::from_millis(200));
                    next_kill = Some(Instant::now() + wait);
                }
            }
            WaitOutcome::Event(_) => {}
        }
    }
    run.abort();
    let step = median(baseline.iter().copied());
    let worst = pauses.iter().copied().fold(0.0, f64::max);
    Ok(format!(
        "{num_kills} kills of one of four ranks. Pause between the steps before and after a \
         kill: median {:.0} ms, worst {:.0} ms. A normal step of this job takes {:.1} ms.",
        1000.0 * median(pauses.iter().copied()),
        1000.0 * worst,
        1000.0 * step
    ))
}

pub(crate) fn now_s() -> f64 {
    std::time::SystemTime::now()
        .duration_since(std::time::SystemTime::UNIX_EPOCH)
        .map_or(0.0, |since| since.as_secs_f64())
}
