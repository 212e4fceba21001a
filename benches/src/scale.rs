//! Benchmarks scaling to 1,024 ranks on one machine. The model is tiny and all traffic uses TCP, so
//! the times measure the overhead of Muster's protocols.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::faults::{kill, now_s};
use crate::run::{Rng, Run, WaitOutcome, median, number};

const WORLD_SIZES: [usize; 6] = [8, 16, 32, 64, 256, 1024];
const NUM_TIMED_STEPS: usize = 60;
/// The timeout for each event.
const TIMEOUT: Duration = Duration::from_mins(10);

/// Starts a 610-parameter MLP on exactly `num_ranks` ranks, with one sample per shard.
fn start(
    muster: &Path,
    num_ranks: usize,
    num_shards: usize,
    num_steps: u64,
) -> Result<Run, String> {
    let settings = format!(
        "model.hidden=[8] train.logical_shards={num_shards} train.global_batch_size={num_shards} \
         workers.min={num_ranks} workers.max={num_ranks} train.steps={num_steps} \
         schedule.kind=constant"
    );
    let settings = settings.split(' ').flat_map(|setting| ["--set", setting]);
    let mut arguments = vec!["--nproc".to_owned(), num_ranks.to_string()];
    arguments.extend(settings.map(str::to_owned));
    let mut command = Command::new(muster);
    command.env("MUSTER_SHARED_MEMORY", "off");
    Run::start_command(command, "mlp.toml", &arguments)
}

/// Waits for the next event of this kind.
fn next(run: &mut Run, kind: &str) -> Result<Value, String> {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match run.wait(Some(deadline))? {
            WaitOutcome::Event(event) if event["event"] == kind => return Ok(event),
            WaitOutcome::Event(_) => {}
            _ => return Err(format!("no {kind} event after {:?}", run.events.last())),
        }
    }
}

/// Kills a random rank, and returns the seconds until the new process group completes a step.
fn kill_and_recover(run: &mut Run, rng: &mut Rng) -> Result<f64, String> {
    let pid = rng.pick(&run.pids()).ok_or("no rank is running")?;
    let killed_at = now_s();
    if !kill(pid) {
        return Err(format!("cannot kill process {pid}"));
    }
    let generation = next(run, "generation")?["generation"].as_u64();
    loop {
        let step = next(run, "step")?;
        // On a busy machine, a missed heartbeat may end that world before its first step.
        if step["generation"].as_u64() >= generation {
            return Ok(number(&step, "time")? - killed_at);
        }
    }
}

/// Returns the median step time in milliseconds, and the start-up, recovery and shutdown times in
/// seconds.
fn measure(muster: &Path, num_ranks: usize, rng: &mut Rng) -> Result<[f64; 4], String> {
    let started_at = now_s();
    let mut run = start(muster, num_ranks, num_ranks, 1_000_000)?;
    let start_up = number(&next(&mut run, "step")?, "time")? - started_at;
    let steps = (0..NUM_TIMED_STEPS).map(|_| number(&next(&mut run, "step")?, "wall_ms"));
    let step_ms = median(steps.collect::<Result<Vec<_>, _>>()?.into_iter());
    let recovery = kill_and_recover(&mut run, rng)?;
    Ok([step_ms, start_up, recovery, run.interrupt()?.as_secs_f64()])
}

/// Measures every world size in each round.
pub(crate) fn run(muster: &Path, num_rounds: usize) -> Result<String, String> {
    let mut rounds = WORLD_SIZES.map(|_| Vec::new());
    let mut rng = Rng(1);
    for _ in 0..num_rounds {
        for (num_ranks, rounds) in WORLD_SIZES.iter().zip(&mut rounds) {
            rounds.push(measure(muster, *num_ranks, &mut rng)?);
        }
    }
    let mut table = "| ranks | step, ms | per rank, ms | first step, s | kill to next step, s \
                     | Ctrl-C, s |\n|---|---|---|---|---|---|"
        .to_owned();
    for (num_ranks, rounds) in WORLD_SIZES.iter().zip(rounds) {
        let [step, start_up, recovery, stop] =
            std::array::from_fn(|column| median(rounds.iter().map(|round| round[column])));
        let per_rank = step / *num_ranks as f64;
        table += &format!(
            "\n| {num_ranks} | {step:.1} | {per_rank:.2} | {start_up:.2} | {recovery:.2} \
             | {stop:.2} |"
        );
    }
    Ok(table)
}

/// Kills ranks of a job. Fails unless every step is applied exactly once, and runs on 1, 3, 17
/// and 64 ranks end in the same state.
pub(crate) fn kills(muster: &Path, num_kills: usize, num_ranks: usize) -> Result<String, String> {
    // The job must outlast the kills. A small world takes many steps before its events are read.
    let steps_per_kill = if num_ranks > 256 { 3 } else { 20 };
    let num_steps = steps_per_kill * (num_kills as u64 + 5);
    let num_shards = num_ranks.max(64);
    let started_at = now_s();
    let mut run = start(muster, num_ranks, num_shards, num_steps)?;
    let mut rng = Rng(1);
    let start_up = number(&next(&mut run, "step")?, "time")? - started_at;
    let pauses = (0..num_kills).map(|_| kill_and_recover(&mut run, &mut rng));
    let pauses = pauses.collect::<Result<Vec<_>, _>>()?;
    let events = run.finish()?;
    let steps = events.iter().filter(|event| event["event"] == "step");
    let step_ms = median(steps.clone().filter_map(|event| event["wall_ms"].as_f64()));
    if !steps
        .map(|event| event["step"].as_u64())
        .eq((1..=num_steps).map(Some))
    {
        return Err("a step was lost or repeated".to_owned());
    }
    // The hashes of the parameters, the optimizer state and the samples read.
    let hashes = |events: &[Value]| {
        let end = events.iter().rfind(|event| event["event"] == "finished");
        let end = end.ok_or("the run has no finished event")?;
        Ok::<_, String>(["arena_hash", "optimizer_hash", "trace"].map(|name| end[name].clone()))
    };
    for num_ranks in [1, 3, 17, 64] {
        if hashes(&start(muster, num_ranks, num_shards, num_steps)?.finish()?)? != hashes(&events)?
        {
            return Err(format!("the result on {num_ranks} ranks is different"));
        }
    }
    Ok(format!(
        "{num_kills} kills at {num_ranks} ranks: all {num_steps} steps applied once, with the \
         same result as on 1, 3, 17 and 64 ranks. First step after {start_up:.1} s; median step \
         {step_ms:.0} ms. Kill to next step: median {:.2} s, worst {:.2} s.",
        median(pauses.iter().copied()),
        pauses.iter().copied().fold(0.0, f64::max),
    ))
}
