//! Muster beside the peers that are installed, in turns. A ratio is the median of the rounds' ratios.

mod reductions;
mod steps;

use std::process::{Command, Stdio};

pub(crate) use self::reductions::{RANK, rank};
use crate::run::median;

/// The programs of the peers.
const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/peers");

/// Both tables, or the one that is named; `None` where there is no such table.
pub(crate) fn run(num_rounds: usize, only: Option<&str>) -> Option<Result<String, String>> {
    let steps = || steps::run(&crate::muster()?, num_rounds);
    match only {
        None => Some(
            reductions::run(num_rounds).and_then(|first| Ok(format!("{first}\n\n{}", steps()?))),
        ),
        Some("reductions") => Some(reductions::run(num_rounds)),
        Some("steps") => Some(steps()),
        Some(_) => None,
    }
}

fn text(error: impl std::fmt::Display) -> String {
    format!("{error}")
}

fn numbers(printed: &str) -> Result<Vec<f64>, String> {
    printed
        .split_whitespace()
        .map(|word| {
            word.parse()
                .map_err(|_| format!("{printed:?} are no numbers"))
        })
        .collect()
}

/// The numbers that a program prints.
fn printed(command: &mut Command) -> Result<Vec<f64>, String> {
    let output = command
        .stdin(Stdio::null())
        .output()
        .map_err(|error| format!("{command:?}: {error}"))?;
    match output.status.success() {
        true => numbers(&String::from_utf8_lossy(&output.stdout)),
        false => Err(format!(
            "{command:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        )),
    }
}

/// The median of some milliseconds, in three digits.
fn time(rounds: &[f64]) -> String {
    let ms = median(rounds.iter().copied());
    format!(
        "{ms:.digits$}",
        digits = (2.0 - ms.log10().floor()).max(0.0) as usize
    )
}

/// A peer's time, and how many times as fast Muster is.
fn beside(ours: &[f64], theirs: &[f64]) -> String {
    match theirs {
        [] => "not installed".to_owned(),
        _ => format!(
            "{} ({:.2})",
            time(theirs),
            median(theirs.iter().zip(ours).map(|(theirs, ours)| theirs / ours))
        ),
    }
}
