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
/// of the rounds and its [`median_interval`].
pub(super) fn format_comparison(ours: &[f64], theirs: &[f64]) -> String {
    if theirs.is_empty() {
        return "not installed | ".to_owned();
    }
    let speedups = || theirs.iter().zip(ours).map(|(theirs, ours)| theirs / ours);
    let (low, high) = median_interval(speedups().collect());
    format!(
        "{} | {:.2} ({low:.2} to {high:.2})",
        format_median_ms(theirs),
        median(speedups()),
    )
}

/// Returns a 95 % confidence interval for the median, by the sign test, which assumes no
/// distribution. Fewer than six values allow no such interval, and give their range.
fn median_interval(mut values: Vec<f64>) -> (f64, f64) {
    values.sort_by(f64::total_cmp);
    let count = values.len();
    // The number of values below the true median has a binomial distribution.
    let mut probability = 0.5_f64.powf(count as f64);
    let mut tail = probability;
    let mut num_dropped = 0;
    for num_below in 1..count / 2 {
        probability *= (count + 1 - num_below) as f64 / num_below as f64;
        tail += probability;
        if tail > 0.025 {
            break;
        }
        num_dropped = num_below;
    }
    (values[num_dropped], values[count - 1 - num_dropped])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_interval_has_the_ranks_of_the_sign_test() {
        let interval = |count: u32| median_interval((1..=count).rev().map(f64::from).collect());
        assert_eq!(interval(1), (1.0, 1.0));
        assert_eq!(interval(8), (1.0, 8.0));
        assert_eq!(interval(9), (2.0, 8.0));
        assert_eq!(interval(20), (6.0, 15.0));
        assert_eq!(interval(100), (40.0, 61.0));
    }
}
