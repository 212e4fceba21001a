//! Tests NCCL on this machine with one process per rank, and prints each rank's measurements.
//!
//! ```text
//! cargo run --release -p muster-nccl --example nccl_check -- 2 0,1
//! ```
//!
//! The first argument is the number of ranks. The second lists the devices, which are assigned to
//! ranks round-robin. If there are fewer devices than ranks, each rank appears to NCCL as a
//! separate host and communicates over the loopback interface.

use std::net::SocketAddr;
use std::process::{Command, ExitCode};
use std::time::Duration;

use muster_cluster::RankId;
use muster_collective::device::check::CheckOptions;
use muster_nccl::{Options, check};

/// Time limit for the entire check, long enough for the slowest network.
const TIMEOUT: Duration = Duration::from_secs(300);

const USAGE: &str = "usage: nccl_check RANKS DEVICE[,DEVICE...]  (for example: nccl_check 2 0,1)";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let result = match arguments.as_slice() {
        ["rank", rank, size, address, device] => run_rank(rank, size, address, device),
        [size, devices] => spawn_ranks(size, devices),
        _ => Err(USAGE.to_owned()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn parse_number(text: &str) -> Result<u32, String> {
    text.parse()
        .map_err(|_| format!("\"{text}\" is not a number; {USAGE}"))
}

/// Runs one rank in this process.
fn run_rank(rank: &str, size: &str, address: &str, device: &str) -> Result<(), String> {
    let address: SocketAddr = address
        .parse()
        .map_err(|_| format!("\"{address}\" is not a socket address"))?;
    let options = Options {
        ordinal: parse_number(device)?,
        ..Options::default()
    };
    let rank = RankId(parse_number(rank)?);
    let size = parse_number(size)?;
    let result = check::check_rank(rank, size, address, &options, &CheckOptions::default());
    let report = result.map_err(|error| {
        let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}"));
        format!("rank {rank}: {error}{}", cause.unwrap_or_default())
    })?;
    print!("{report}");
    Ok(())
}

/// Spawns all ranks. The last rank is expected to be killed by a signal.
fn spawn_ranks(size: &str, devices: &str) -> Result<(), String> {
    let size = parse_number(size)?;
    let devices: Vec<u32> = devices
        .split(',')
        .map(parse_number)
        .collect::<Result<_, _>>()?;
    let program = std::env::current_exe()
        .map_err(|error| format!("could not locate this executable: {error}"))?;
    let shares_devices = (devices.len() as u64) < u64::from(size);
    let command = |rank: RankId, address: SocketAddr| {
        let device = devices[rank.0 as usize % devices.len()];
        let numbers = [rank.0.to_string(), size.to_string()];
        let mut command = Command::new(&program);
        command.arg("rank").args(numbers).arg(address.to_string());
        command.arg(device.to_string());
        command
    };
    let exits = check::check(size, shares_devices, TIMEOUT, command);
    let exits = exits.map_err(|error| format!("could not run the ranks: {error}"))?;
    let mut failed = Vec::new();
    for rank in exits {
        print!("{}", rank.output);
        let is_victim = size > 1 && rank.rank.0 == size - 1 && rank.status.code().is_none();
        if !rank.status.success() && !is_victim {
            failed.push(format!("rank {} exited with {}", rank.rank, rank.status));
        }
    }
    if failed.is_empty() {
        Ok(())
    } else {
        Err(failed.join("; "))
    }
}
