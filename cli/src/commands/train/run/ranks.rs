//! The number of ranks that `muster run` starts, on this node and in the whole job.

use std::str::FromStr;

/// The requested number of ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NumRanks {
    Exact(u32),
    Range(u32, u32),
    /// One per core.
    Cores,
    /// One per GPU.
    Gpus,
    /// One per GPU, or one per core without GPUs.
    Auto,
}

/// Parses `N` or `MIN:MAX`, with positive numbers.
pub(super) fn parse_range(text: &str) -> Option<(u32, u32)> {
    let (min, max) = text.split_once(':').unwrap_or((text, text));
    let range = min.parse().ok().zip(max.parse().ok());
    range.filter(|(min, max)| 0 < *min && min <= max)
}

impl FromStr for NumRanks {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match (text, parse_range(text)) {
            ("cpu", _) => Ok(Self::Cores),
            ("gpu", _) => Ok(Self::Gpus),
            ("auto", _) => Ok(Self::Auto),
            (_, Some((min, max))) if text.contains(':') => Ok(Self::Range(min, max)),
            (_, Some((number, _))) => Ok(Self::Exact(number)),
            (_, None) => Err("expected a number such as 4, MIN:MAX, cpu, gpu or auto"),
        }
    }
}

/// A resolved number of ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ranks {
    pub(super) min: u32,
    pub(super) max: u32,
}

impl NumRanks {
    /// Resolves the request to a number of ranks. `gpu` and `auto` become `num_gpus`, unless that is
    /// 0.
    pub(super) fn resolve(self, num_gpus: u32) -> Ranks {
        let (min, max) = match self {
            Self::Exact(number) => (number, number),
            Self::Range(min, max) => (min, max),
            Self::Gpus | Self::Auto if num_gpus > 0 => (num_gpus, num_gpus),
            Self::Cores | Self::Gpus | Self::Auto => {
                let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
                let cores = u32::try_from(cores).unwrap_or(u32::MAX);
                (cores, cores)
            }
        };
        Ranks { min, max }
    }
}

impl Ranks {
    /// Returns the ranks that remain if `num_spares` of these processes are spares.
    pub(super) fn without_spares(self, num_spares: u32) -> Result<Self, String> {
        match self.max.saturating_sub(num_spares) {
            0 => Err(format!(
                "--spares {num_spares} leaves no rank, because the run has only {}; keep fewer \
                 spares, or give the number of ranks with --nproc",
                match self.max {
                    1 => "one process".to_owned(),
                    count => format!("{count} processes"),
                }
            )),
            max => Ok(Self {
                min: self.min.min(max),
                max,
            }),
        }
    }

    /// Returns the total number of ranks for `num_nodes` nodes that each have these ranks.
    pub(super) fn on_identical_nodes(self, num_nodes: u32) -> Self {
        Self {
            min: self.min.saturating_mul(num_nodes),
            max: self.max.saturating_mul(num_nodes),
        }
    }

    /// Returns the total number of ranks for a job on `min` to `max` nodes. `ranks_per_node` lists
    /// the number of ranks on each node that has joined, including this one. Each node that has not
    /// joined is assumed to have as many ranks as the largest one.
    pub(super) fn on_nodes(self, ranks_per_node: &[u32], (min, max): (u32, u32)) -> Self {
        let mut ranks_per_node = ranks_per_node.to_vec();
        ranks_per_node.sort_unstable();
        ranks_per_node.resize(
            max as usize,
            ranks_per_node.last().copied().unwrap_or(self.max),
        );
        let sum = |count: u32| {
            let ranks_per_node = ranks_per_node.iter().take(count as usize);
            ranks_per_node.fold(0u32, |sum, size| sum.saturating_add(*size))
        };
        Self {
            min: if self.min < self.max {
                self.on_identical_nodes(min).min.min(sum(min))
            } else {
                sum(min)
            },
            max: sum(max),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spares_lower_the_minimum_only_as_far_as_they_must() {
        let remaining = |min, max| Ranks { min, max }.without_spares(8);
        assert_eq!(remaining(40, 40), Ok(Ranks { min: 32, max: 32 }));
        assert_eq!(remaining(16, 40), Ok(Ranks { min: 16, max: 32 }));
        assert!(remaining(8, 8).unwrap_err().contains("leaves no rank"));
    }

    #[test]
    fn nodes_may_have_different_numbers_of_ranks() {
        let total = |request: NumRanks, ranks_per_node: &[u32], nodes| {
            let ranks = request.resolve(0).on_nodes(ranks_per_node, nodes);
            (ranks.min, ranks.max)
        };
        assert_eq!(total(NumRanks::Exact(4), &[4, 2], (2, 2)), (6, 6));
        assert_eq!(total(NumRanks::Exact(4), &[4, 2], (1, 3)), (2, 10));
        assert_eq!(total(NumRanks::Range(1, 4), &[4, 4], (2, 2)), (2, 8));
    }
}
