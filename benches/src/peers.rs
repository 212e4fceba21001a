//! Comparisons with other frameworks (Open MPI, PyTorch), if they are installed. Runs alternate,
//! and each reported ratio is the median of the per-round ratios.

mod hosts;
mod reductions;
mod steps;

use std::process::{Command, Stdio};

pub(crate) use self::hosts::{ON_HOST, WITH_HOSTS, run_on_host};
pub(crate) use self::reductions::{RANK, rank};
use crate::run::{median, muster};

/// The directory with the benchmark programs for the other frameworks.
const PEERS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/peers");

/// Returns the tables for small worlds, or the one named `filter`. Returns `None` if that name is unknown.
pub(crate) fn run(num_rounds: usize, filter: Option<&str>) -> Option<Result<String, String>> {
    let steps = || steps::run(&muster()?, num_rounds);
    match filter {
        None => Some(
            reductions::run(num_rounds).and_then(|first| Ok(format!("{first}\n\n{}", steps()?))),
        ),
        Some("reductions") => Some(reductions::run(num_rounds)),
        Some("steps") => Some(steps()),
        Some("large") => Some(reductions::large_worlds(num_rounds)),
        Some("hosts") => Some(hosts::measure(num_rounds)),
        Some(_) => None,
    }
}

/// Creates the emulated hosts, and compares an all-reduce across them.
pub(crate) fn with_hosts(num_rounds: usize) -> Result<String, String> {
    hosts::create()?;
    reductions::across_hosts(num_rounds)
}

fn error_string(error: impl std::fmt::Display) -> String {
    format!("{error}")
}

fn parse_numbers(output: &str) -> Result<Vec<f64>, String> {
    output
        .split_whitespace()
        .map(|word| {
            word.parse()
                .map_err(|_| format!("expected numbers, got {output:?}"))
        })
        .collect()
}

/// Runs a command and parses its output as numbers.
fn run_and_parse(command: &mut Command) -> Result<Vec<f64>, String> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("{command:?}: {error}"))?;
    match output.status.success() {
        true => parse_numbers(&String::from_utf8_lossy(&output.stdout)),
        false => Err(format!(
            "{command:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        )),
    }
}

/// Formats the median of times in milliseconds with three significant digits.
fn format_median_ms(rounds: &[f64]) -> String {
    let ms = median(rounds.iter().copied());
    format!(
        "{ms:.digits$}",
        digits = (2.0 - ms.log10().floor()).max(0.0) as usize
    )
}

/// Formats the other framework's time, followed by Muster's speedup over it.
fn format_comparison(ours: &[f64], theirs: &[f64]) -> String {
    match theirs {
        [] => "not installed".to_owned(),
        _ => format!(
            "{} ({:.2})",
            format_median_ms(theirs),
            median(theirs.iter().zip(ours).map(|(theirs, ours)| theirs / ours))
        ),
    }
}
