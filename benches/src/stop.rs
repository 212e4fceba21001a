//! Graceful shutdown: the time from Ctrl-C to the exit of a job with a large state, compared with a
//! plain write of the same number of bytes.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::large_state;
use crate::run::{Rng, Run, WaitOutcome, median, number};

/// The number of steps before the stop. The first steps are slower because they allocate memory.
const NUM_STEPS: usize = 4;
const NUM_ROUNDS: usize = 3;

/// Stops a two-rank job at a random point of a step. Returns the step time and the shutdown time,
/// in seconds.
fn measure(muster: &Path, megabytes: u64, rng: &mut Rng) -> Result<[f64; 2], String> {
    let mut arguments = large_state::arguments(megabytes);
    arguments.extend(["--nproc", "2", "--set", "workers.min=2"].map(str::to_owned));
    let mut run = Run::start(muster, "mlp.toml", &arguments)?;
    let mut steps_s = Vec::new();
    while steps_s.len() < NUM_STEPS {
        match run.wait(None)? {
            WaitOutcome::Event(event) if event["event"] == "step" => {
                steps_s.push(number(&event, "wall_ms")? / 1e3);
            }
            WaitOutcome::Event(_) | WaitOutcome::TimedOut => {}
            WaitOutcome::Exited => return Err("the run ended before it was stopped".to_owned()),
        }
    }
    let step_s = steps_s[NUM_STEPS - 1];
    let stop_at = Instant::now() + Duration::from_secs_f64(step_s * rng.uniform());
    while let WaitOutcome::Event(_) = run.wait(Some(stop_at))? {}
    Ok([step_s, run.interrupt()?.as_secs_f64()])
}

/// Alternates between stopping a job that has `megabytes` of state, and writing that many bytes.
pub(crate) fn run(muster: &Path, megabytes: u64) -> Result<String, String> {
    let mut rng = Rng(1);
    let mut rounds = Vec::new();
    for _ in 0..NUM_ROUNDS {
        let write_s = large_state::time_write(megabytes).map_err(|error| error.to_string())?;
        let [step_s, stop_s] = measure(muster, megabytes, &mut rng)?;
        rounds.push([stop_s, step_s, write_s, (stop_s - step_s) / write_s]);
    }
    let cells = [0, 1, 2, 3].map(|column| {
        let values = || rounds.iter().map(|round| round[column]);
        let min = values().fold(f64::MAX, f64::min);
        let max = values().fold(f64::MIN, f64::max);
        format!("{:.2} ({min:.2} to {max:.2})", median(values()))
    });
    Ok(format!(
        "| stop, s | step, s | plain write and fsync, s | (stop - step) / write |\n\
         |---|---|---|---|\n| {} |",
        cells.join(" | ")
    ))
}
