//! Runs the NCCL self-check with one local process per rank. Its last phase kills a rank.

use std::net::SocketAddr;
use std::process::{Command, ExitCode};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use muster_cluster::{RankId, error_chain};
use muster_rank::nccl::{CheckOptions, Options, check, check_rank};
use muster_runs::process::CURRENT_EXE;

use super::finding::{Finding, Status};
use crate::failure::{Failure, Outcome};
use crate::render::output::print_lines;

/// The time limit for the whole check, with a margin for a slow network.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Run one rank of the NCCL self-check (started by `muster doctor --nccl`)
#[derive(Debug, Args)]
pub(crate) struct NcclRank {
    rank: u32,
    size: u32,
    address: SocketAddr,
    device: u32,
}

impl NcclRank {
    pub(crate) fn run(&self) -> Outcome {
        let options = Options {
            ordinal: self.device,
            ..Options::default()
        };
        let rank = RankId(self.rank);
        let size = self.size;
        let report = check_rank(rank, size, self.address, &options, &CheckOptions::default());
        let report = report.map_err(|error| {
            Failure::failed(format!("check rank {rank}: {}", error_chain(&error)))
        })?;
        print_lines([report.to_string().trim_end().to_owned()]);
        Ok(ExitCode::SUCCESS)
    }
}

/// Runs the self-check with `size` ranks, assigned to `devices` round-robin.
pub(super) fn findings(size: u32, devices: &[u32]) -> Vec<Finding> {
    let result = run(size, devices);
    let finding = |status, summary: String, suggestion: &str| Finding {
        check: "nccl",
        status,
        summary,
        suggestion: suggestion.to_owned(),
    };
    match result {
        Ok(lines) => lines
            .into_iter()
            .map(|line| finding(Status::Ok, line, ""))
            .collect(),
        Err(error) => vec![finding(
            Status::Fail,
            format!("{error:#}"),
            "rerun with NCCL_DEBUG=INFO to see what NCCL tried",
        )],
    }
}

fn run(size: u32, devices: &[u32]) -> anyhow::Result<Vec<String>> {
    if devices.is_empty() {
        bail!("no GPU is available for the ranks");
    }
    let shares_gpus = devices.len() < size as usize;
    let command = |rank: RankId, address: SocketAddr| {
        let device = devices[rank.0 as usize % devices.len()];
        let numbers = [rank.0, size].map(|number| number.to_string());
        let mut command = Command::new(CURRENT_EXE);
        command.arg("nccl-rank").args(numbers);
        command.arg(address.to_string()).arg(device.to_string());
        command
    };
    let exited_ranks = check(size, shares_gpus, TIMEOUT, command).context("run the ranks")?;
    let mut lines = Vec::new();
    let mut errors = Vec::new();
    for rank in exited_ranks {
        lines.extend(rank.output.lines().map(str::to_owned));
        // The self-check kills the last rank.
        let is_victim = size > 1 && rank.rank.0 == size - 1 && rank.status.code().is_none();
        if !rank.status.success() && !is_victim {
            errors.push(format!("rank {} failed with {}", rank.rank, rank.status));
        }
    }
    if errors.is_empty() {
        Ok(lines)
    } else {
        lines.extend(errors);
        bail!(lines.join("; "))
    }
}
