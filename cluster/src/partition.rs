//! Distributes the work of a step over the ranks of a partitioned model (sharded parameters or
//! pipeline parallelism). A step is a grid of logical shards by model sections (groups of layers).
//! Each rank computes one rectangle of that grid, called its [`Workload`]. The workloads of all
//! ranks form an [`Arrangement`], the job's parallel layout.
//!
//! ```text
//!                 sections 0..3     3..7     7..9
//!   shards 0..5   rank 0 -------> rank 2 -> rank 4      a pipeline of three stages
//!   shards 5..8   rank 1 ------------> rank 3           and one of two
//! ```
//!
//! The training state is sharded separately, into 32 fixed [segments](crate::segments), regardless
//! of which rank computes with it. The results therefore do not depend on the arrangement, which
//! can change whenever the job's set of ranks does (ADR 25).
//!
//! 1. [`Model`], [`Timings`] and [`WorldResources`] are the inputs from which [`choose`] selects an
//!    [`Arrangement`].
//! 2. [`order()`] builds a stage's schedule. [`simulate()`] runs it to check that it terminates
//!    and to estimate its duration.
//! 3. `pipelines` assigns workloads to ranks. `memory` and `time` estimate the cost.

mod choice;
mod memory;
mod order;
mod pipelines;
mod simulate;
#[cfg(test)]
mod tests;
mod time;

use std::fmt;
use std::ops::Range;

pub use choice::{
    Candidate, Choice, choose, explain_memory_shortage, format_bytes, format_duration,
};
pub use memory::MemoryEstimate;
pub use order::{Op, order};
pub use simulate::{ScheduleError, SimulationResult, StageCost, simulate};

use crate::ids::RankId;
use crate::job::spec::{Partition, Redundancy};
use crate::segment_assignment;
use crate::segments::Holders;
use crate::tree::{self, IndexRange};

/// The sizes of a job's model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Model {
    /// The sections in execution order, which is also their order in the flat parameter buffer.
    /// Never empty.
    pub sections: Vec<SectionSize>,
    /// The size of the tied weights, which the first and last sections share. They are stored at
    /// the start of the first section.
    pub tied_bytes: u64,
    /// The number of state vectors that the optimizer keeps.
    pub num_optimizer_vectors: u64,
    /// The number of logical shards per step.
    pub num_shards: u32,
}

/// The sizes of one section of a model. Activation sizes are per shard.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SectionSize {
    /// The section's display name.
    pub name: String,
    /// The size of the section's parameters, excluding those tied to an earlier section.
    pub parameter_bytes: u64,
    /// The size of the section's input activations.
    pub input_bytes: u64,
    /// The size of the activations saved for the backward pass.
    pub saved_bytes: u64,
    /// The additional memory that the section holds during the backward pass of its stage.
    pub autograd_bytes: u64,
    /// The temporary memory needed while this section is computed, in addition to `saved_bytes` and
    /// `autograd_bytes`.
    pub temporary_bytes: u64,
    /// The memory needed to evaluate one chunk of samples.
    pub evaluation_bytes: u64,
}

/// The compute times of a rank of average speed, in seconds.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Timings {
    /// The time for one shard, by section.
    pub sections: Vec<SectionTime>,
    /// The time to update all parameters.
    pub update_s: f64,
    /// The time to copy all parameters once.
    pub copy_s: f64,
}

/// The time for one shard in one section, in seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct SectionTime {
    /// The forward pass.
    pub forward_s: f64,
    /// The backward pass, including accumulating its gradients with those of other shards.
    pub backward_s: f64,
    /// Both passes in the last stage, which computes the loss and runs them together.
    pub forward_backward_s: f64,
}

/// The ranks of a world and the network between them.
#[derive(Clone, Debug, PartialEq)]
pub struct WorldResources {
    /// The ranks in order. Never empty.
    pub ranks: Vec<Rank>,
    /// The ranks that hold each segment.
    pub holders: Vec<Holders>,
    /// The slowest link between any two ranks.
    pub link: Link,
}

/// The resources of a rank.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Rank {
    /// The memory that the rank may use.
    pub memory_limit: MemoryLimit,
    /// The shards that the rank would compute for an unpartitioned model. A faster rank has more.
    pub shards: IndexRange,
    /// The number of segments that the rank currently holds, including those it is about to
    /// release.
    pub num_segments: u32,
    /// The oversubscription factor: the number of ranks of the world that share this rank's CPU
    /// cores. At least 1.
    pub oversubscription: f64,
}

/// The memory that a rank may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryLimit {
    pub host_bytes: u64,
    /// The GPU memory, if the rank computes on a GPU.
    pub device_bytes: Option<u64>,
}

/// A link between two ranks, measured while all ranks are sending.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Link {
    /// The transfer time of an empty message.
    pub latency_s: f64,
    /// The bandwidth for large messages.
    pub bytes_per_s: f64,
}

/// The work of a rank in each step.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Workload {
    /// The sections that the rank computes.
    pub sections: Range<usize>,
    /// The shards that the rank passes through those sections.
    pub shards: IndexRange,
}

/// The strategy by which ranks fetch the parameters of their workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchStrategy {
    /// Fetch one section at a time, for the forward pass and again for the backward pass. Every
    /// workload covers all sections.
    PerSection,
    /// Fetch all parameters at the start of a step.
    Resident {
        /// The number of shards by which a stage runs ahead of the next. A lookahead of 2 hides the
        /// link's transfer time.
        lookahead: u32,
    },
}

/// The assignment of work to the ranks of a world.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Arrangement {
    /// The strategy for fetching parameters.
    pub strategy: FetchStrategy,
    /// The workload of each rank.
    pub workloads: Vec<Workload>,
    /// The pipelines: groups of ranks that process the same shards, each ordered by section.
    pub pipelines: Vec<Vec<RankId>>,
}

impl Model {
    /// Returns the total size of the parameters.
    #[must_use]
    pub fn parameter_bytes(&self) -> u64 {
        self.sections
            .iter()
            .map(|section| section.parameter_bytes)
            .sum()
    }

    /// Describes a range of sections, such as `embedding to h3`.
    #[must_use]
    pub fn names(&self, sections: &Range<usize>) -> String {
        match &self.sections[sections.clone()] {
            [] => String::new(),
            [section] => section.name.clone(),
            [first, .., last] => format!("{} to {}", first.name, last.name),
        }
    }

    /// Returns the size of the tied weights if `sections` includes the last section but not the
    /// first, which stores them. Returns 0 otherwise.
    fn extra_tied_bytes(&self, sections: &Range<usize>) -> u64 {
        let needs_tied = sections.start > 0 && sections.end == self.sections.len();
        self.tied_bytes * u64::from(needs_tied)
    }
}

impl Timings {
    /// Estimates timings in proportion to each section's parameter count, for use without
    /// measurements. The result is good enough to split a model, but does not predict the step
    /// time.
    #[must_use]
    pub fn estimate_from_size(model: &Model) -> Self {
        let time = |section: &SectionSize| {
            let forward_s = (section.parameter_bytes + 1) as f64 * 1e-9;
            SectionTime {
                forward_s,
                backward_s: 2.0 * forward_s,
                forward_backward_s: 3.0 * forward_s,
            }
        };
        Self {
            sections: model.sections.iter().map(time).collect(),
            ..Self::default()
        }
    }

    /// Returns the forward and backward time of one shard in a stage with these sections.
    fn stage_times(&self, sections: &Range<usize>) -> [f64; 2] {
        let sum =
            |part: fn(&SectionTime) -> f64| self.sections[sections.clone()].iter().map(part).sum();
        if sections.end == self.sections.len() {
            [0.0, sum(|time| time.forward_backward_s)]
        } else {
            [sum(|time| time.forward_s), sum(|time| time.backward_s)]
        }
    }

    /// Returns the time of one shard in a stage with these sections, as a fraction of its time in
    /// the whole model.
    #[must_use]
    pub fn share(&self, sections: &Range<usize>) -> f64 {
        let time = |sections| self.stage_times(sections).iter().sum::<f64>();
        let all_sections = 0..self.sections.len();
        time(sections) / time(&all_sections)
    }
}

impl WorldResources {
    /// Describes a new world of `num_ranks` identical ranks. Returns `None` if there are fewer
    /// shards than ranks.
    #[must_use]
    pub fn uniform(
        num_ranks: u32,
        memory_limit: MemoryLimit,
        num_shards: u32,
        redundancy: Redundancy,
    ) -> Option<Self> {
        let ranges = tree::split_evenly(num_shards, num_ranks)?;
        let holders = segment_assignment::initial(redundancy, Partition::Auto, ranges.len());
        let ranks = (0u32..).map(RankId).zip(ranges).map(|(rank, shards)| Rank {
            memory_limit,
            shards,
            num_segments: holders
                .iter()
                .map(|holders| u32::from(holders.has(rank)))
                .sum(),
            oversubscription: 1.0,
        });
        Some(Self {
            ranks: ranks.collect(),
            holders,
            link: Link::FREE,
        })
    }

    /// Returns the minimum memory over all ranks.
    #[must_use]
    pub fn min_memory(&self) -> MemoryLimit {
        let limits = || self.ranks.iter().map(|rank| rank.memory_limit);
        MemoryLimit {
            host_bytes: limits()
                .map(|limit| limit.host_bytes)
                .min()
                .unwrap_or_default(),
            device_bytes: limits().filter_map(|limit| limit.device_bytes).min(),
        }
    }

    /// Returns each rank's speed relative to the mean. A difference of one shard is attributed to
    /// rounding, not to speed.
    fn speeds(&self) -> Vec<f64> {
        let counts = || self.ranks.iter().map(|rank| rank.shards.num_shards());
        let is_even = counts().max() <= counts().min().map(|min| min + 1);
        let mean = counts().map(f64::from).sum::<f64>() / self.ranks.len() as f64;
        let speed = |count| {
            if is_even {
                1.0
            } else {
                f64::from(count) / mean
            }
        };
        counts().map(speed).collect()
    }
}

impl Link {
    /// A link with zero transfer time, as in a single-rank world.
    pub const FREE: Self = Self {
        latency_s: 0.0,
        bytes_per_s: f64::INFINITY,
    };
}

impl Arrangement {
    /// Returns the workload of a rank.
    #[must_use]
    pub fn workload(&self, rank: RankId) -> &Workload {
        &self.workloads[rank.0 as usize]
    }

    /// Returns a rank's pipeline and its stage index in that pipeline.
    ///
    /// # Panics
    /// Panics if the world has no such rank.
    #[must_use]
    pub fn stage_of(&self, rank: RankId) -> (&[RankId], usize) {
        let found = self.pipelines.iter().find_map(|ranks| {
            let stage = ranks.iter().position(|member| *member == rank)?;
            Some((&ranks[..], stage))
        });
        found.expect("invariant: each rank is a stage of one pipeline")
    }
}

impl fmt::Display for Arrangement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let depths = || self.pipelines.iter().map(Vec::len);
        let min = depths().min().unwrap_or(1);
        let max = depths().max().unwrap_or(1);
        match (self.strategy, self.pipelines.len()) {
            (FetchStrategy::PerSection, _) => f.write_str("segments"),
            _ if max == 1 => f.write_str("1 stage"),
            (_, 1) => write!(f, "{max} stages"),
            (_, num_pipelines) if min == max => {
                write!(f, "{num_pipelines} pipelines of {max} stages")
            }
            (_, num_pipelines) => write!(f, "{num_pipelines} pipelines of {min} or {max} stages"),
        }
    }
}
