//! Runs the other frameworks' benchmark programs, and formats the times that they print.

use std::process::{Command, Stdio};

use crate::run::median;

/// The directory with the benchmark programs for the other frameworks.
pub(super) const PEERS_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/peers");

pub(super) fn error_string(error: impl std::fmt::Display) -> String {
    format!("{error}")
}

pub(super) fn parse_numbers(output: &str) -> Result<Vec<f64>, String> {
    output
        .split_whitespace()
        .map(|word| {
            word.parse()
                .map_err(|_| format!("expected numbers, got {output:?}"))
        })
        .collect()
}

/// Runs a command and parses its output as numbers.
pub(super) fn run_and_parse(command: &mut Command) -> Result<Vec<f64>, String> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("{command:?}: {error}"))?;
    if output.status.success() {
        parse_numbers(&String::from_utf8_lossy(&output.stdout))
    } else {
        Err(format!(
            "{command:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        ))
    }
}

/// Formats the median of times in milliseconds with three significant digits.
pub(super) fn format_median_ms(rounds: &[f64]) -> String {
    let ms = median(rounds.iter().copied());
    format!(
        "{ms:.digits$}",
        digits = (2.0 - ms.log10().floor()).max(0.0) as usize
    )
}

/// Formats two table cells: the other framework's time, and Muster's speedup over it as the median
/// and the range of the rounds.
pub(super) fn format_comparison(ours: &[f64], theirs: &[f64]) -> String {
    if theirs.is_empty() {
        return "not installed | ".to_owned();
    }
    let speedups = || theirs.iter().zip(ours).map(|(theirs, ours)| theirs / ours);
    format!(
        "{} | {:.2} ({:.2} to {:.2})",
        format_median_ms(theirs),
        median(speedups()),
        speedups().fold(f64::INFINITY, f64::min),
        speedups().fold(0.0, f64::max),
    )
}
