//! Benchmarks of the `muster` binary, printed as Markdown tables.
//!
//! Run one with `cargo run --release -p muster-bench -- NAME`:
//!
//! - `overhead`: the breakdown of step time.
//! - `faults`: the cost of repeated rank failures.
//! - `pause`: how long the surviving ranks stall after a failure.
//! - `join`: how long a new rank takes to join.
//! - `stop`: how long a job with a large state takes to stop.
//! - `memory`: memory per rank with sharded optimizer state.
//! - `control`: the coordinator group, compared with etcd if it is installed. With `--secure`, a
//!   secure group compared with an open one.
//! - `peers`: all-reduce compared with Open MPI, and step time compared with PyTorch. Its table
//!   `encryption` shows the cost of `workers.encrypt`.
//! - `scale`: start-up, step time, recovery and shutdown on up to 1,024 ranks.
//! - `scale-kills`: repeated failures in a large world.
//! - `queue-replay`: a job trace under Muster's queue, FIFO, backfill and kill-based preemption.
//! - `queue-pass`: the time of one planning pass over 10,000 waiting jobs and 10,000 devices.
//! - `shards`: the number of shards that the planner gives each rank, for `benches/network`.
//!
//! Timings are reported as proportions and ratios. Short runs are interleaved, so that a temporary
//! slowdown of the machine affects all variants equally.

mod control;
mod faults;
mod join;
mod large_state;
mod memory;
mod overhead;
mod peers;
mod queue;
mod run;
mod scale;
mod stop;

use std::process::ExitCode;

use crate::run::muster;

// The planner runs in this process, so it gets the allocator of the `muster` binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const USAGE: &str = "usage: cargo run --release -p muster-bench -- overhead [ROUNDS=5] \
| faults [STEPS=200] [\"0.3 s\" | \"2 s\"] | pause [KILLS=50] \
| join [STATE_MB=100] | stop [STATE_MB=100] | memory | peers [ROUNDS=3] [reductions | steps | mlp | cnn | gpt | large | hosts | encryption] \
| scale [ROUNDS=3] | scale-kills [KILLS=100] [RANKS=32] \
| queue-replay TRACE.csv [GPUS...] | queue-pass [PASSES=21] | shards SHARDS RANKS_OF_MACHINE... \
| control [commits | failover | steps | submit | workers | jobs | pages] [NUMBER] \
| control --secure [commits | failover] [NUMBER]";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let Some(table) = measure(&arguments) else {
        eprintln!("{USAGE}");
        return ExitCode::from(2);
    };
    match table {
        Ok(table) => {
            println!("{table}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the benchmark that the arguments select. Returns `None` if they are invalid.
fn measure(arguments: &[&str]) -> Option<Result<String, String>> {
    let (name, rest) = arguments.split_first()?;
    let number = |default: u64| match rest.first() {
        None => Some(default),
        Some(text) => text.parse::<u64>().ok().filter(|number| *number > 0),
    };
    let size = |number: u64| usize::try_from(number).ok();
    Some(match *name {
        "overhead" => {
            let rounds = size(number(5)?)?;
            muster().and_then(|muster| overhead::run(&muster, rounds))
        }
        "faults" => {
            let steps = number(200)?;
            muster().and_then(|muster| faults::run(&muster, steps, rest.get(1).copied()))
        }
        "shards" => {
            let num_shards = u32::try_from(number(1)?).ok()?;
            let sizes = rest.iter().skip(1).map(|text| text.parse().ok());
            let sizes: Vec<usize> = sizes.collect::<Option<_>>()?;
            let num_ranks: usize = sizes.iter().sum();
            if sizes.contains(&0) || !(1..=num_shards as usize).contains(&num_ranks) {
                return None;
            }
            let counts = muster_planner::initial_shard_counts(num_shards, &sizes);
            Ok(format!("{counts:?}"))
        }
        "pause" => {
            let kills = size(number(50)?)?;
            muster().and_then(|muster| faults::pause(&muster, kills))
        }
        "peers" => peers::run(size(number(3)?)?, rest.get(1).copied())?,
        peers::RANK => peers::rank(rest),
        peers::WITH_HOSTS => peers::with_hosts(size(number(3)?)?),
        peers::ON_HOST => peers::run_on_host(rest),
        "scale" => {
            let rounds = size(number(3)?)?;
            muster().and_then(|muster| scale::run(&muster, rounds))
        }
        "scale-kills" => {
            let kills = size(number(100)?)?;
            let ranks = rest.get(1).map_or(Some(32), |text| text.parse().ok())?;
            muster().and_then(|muster| scale::kills(&muster, kills, ranks))
        }
        "queue-replay" => queue::replay_trace(rest)?,
        "queue-pass" => queue::time_passes(size(number(21)?)?),
        "memory" => muster().and_then(|muster| memory::run(&muster)),
        "join" => {
            let megabytes = number(100)?;
            muster().and_then(|muster| join::run(&muster, megabytes))
        }
        "stop" => {
            let megabytes = number(100)?;
            muster().and_then(|muster| stop::run(&muster, megabytes))
        }
        "control" => {
            let selection = control::Selection::parse(rest)?;
            muster().and_then(|muster| control::run(&muster, &selection))
        }
        _ => return None,
    })
}
