//! The range of seeds that a randomized test runs.

use std::ops::Range;

/// Returns the range in an environment variable, such as `30..44`, or `default` if it is unset.
///
/// # Panics
/// Panics if the range is malformed or empty.
#[must_use]
pub fn seed_range(variable: &str, default: Range<u64>) -> Range<u64> {
    let Ok(text) = std::env::var(variable) else {
        return default;
    };
    parse(&text)
        .unwrap_or_else(|| panic!("{variable}={text} is not a non-empty range such as 30..44"))
}

fn parse(text: &str) -> Option<Range<u64>> {
    let (from, to) = text.split_once("..")?;
    let seeds: Range<u64> = from.parse().ok()?..to.parse().ok()?;
    (!seeds.is_empty()).then_some(seeds)
}
