//! Comparisons with other frameworks (Open MPI, PyTorch), if they are installed. Runs alternate,
//! and each reported ratio is the median of the per-round ratios.

mod hosts;
mod measurements;
mod reductions;
mod steps;

pub(crate) use self::hosts::{ON_HOST, WITH_HOSTS, run_on_host};
pub(crate) use self::reductions::{RANK, rank};
use crate::run::muster;

/// Returns the tables for small worlds, or the one named `filter`. Returns `None` if that name is
/// unknown.
pub(crate) fn run(num_rounds: usize, filter: Option<&str>) -> Option<Result<String, String>> {
    let steps = |family| steps::run(&muster()?, num_rounds, family);
    match filter {
        None => Some(
            reductions::run(num_rounds)
                .and_then(|first| Ok(format!("{first}\n\n{}", steps(None)?))),
        ),
        Some("reductions") => Some(reductions::run(num_rounds)),
        Some("steps") => Some(steps(None)),
        Some("mlp" | "cnn" | "gpt") => Some(steps(filter)),
        Some("large") => Some(reductions::large_worlds(num_rounds)),
        Some("encryption") => Some(reductions::encryption(num_rounds)),
        Some("hosts") => Some(hosts::measure(num_rounds)),
        Some(_) => None,
    }
}

/// Creates the emulated hosts, and compares an all-reduce across them.
pub(crate) fn with_hosts(num_rounds: usize) -> Result<String, String> {
    hosts::create()?;
    reductions::across_hosts(num_rounds)
}
