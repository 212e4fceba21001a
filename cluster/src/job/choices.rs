//! The types of the job keys that choose among a few names.

/// The number of ranks that hold each part of the optimizer state. It determines which failures a
/// job survives without a checkpoint and how much memory a rank needs, but does not affect the
/// results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Redundancy {
    /// Every rank holds the entire state, so any surviving rank can continue.
    Full,
    /// Two ranks hold each segment (one of 32 slices of the state). The job continues as long as
    /// one holder of each segment survives.
    Shadow,
    /// One rank holds each segment. After any rank failure, the job falls back to the last
    /// checkpoint.
    None,
}

/// The layout of a model's parameters across its ranks. It limits the model size, but does not
/// affect the results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Partition {
    /// Every rank holds all parameters (data parallelism).
    Unpartitioned,
    /// A rank holds only the parameters of its optimizer state segments, and fetches the others
    /// while it computes with them (like ZeRO-3 or FSDP).
    Segments,
    /// Parameters are sharded as in `Segments`, and ranks form pipelines with this many stages.
    /// `None` selects the fastest number of stages.
    Stages(Option<u32>),
    /// The fastest `Segments` or `Stages` layout that fits in memory, including single-stage
    /// pipelines.
    Auto,
}

/// The order in which a step's gradients are summed across ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reduction {
    /// Along a fixed binary tree over the logical shards. Results are bitwise identical for any
    /// number of ranks.
    Canonical,
    /// NCCL's all-reduce on GPUs, which transfers fewer bytes. Results depend on the number of
    /// ranks. Vectors exchanged through host memory still use the canonical order.
    Fast,
}

/// The place where a program keeps its training state and gradients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateLocation {
    /// On the device if the program puts its model on a GPU, and otherwise on the host.
    Auto,
    /// In the rank's shared memory.
    Host,
    /// In the program's own tensors.
    Device,
}

impl Redundancy {
    /// The names used in job files.
    pub const NAMES: [&'static str; 3] = ["full", "shadow", "none"];

    /// Returns the name used in job files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Redundancy::Full => "full",
            Redundancy::Shadow => "shadow",
            Redundancy::None => "none",
        }
    }

    /// Returns whether the optimizer state is sharded into segments instead of replicated.
    #[must_use]
    pub fn shards_optimizer_state(self) -> bool {
        self != Redundancy::Full
    }
}

impl Partition {
    /// The names used in job files.
    pub const NAMES: [&'static str; 4] = ["whole", "segments", "stages", "auto"];

    /// Returns the name used in job files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Partition::Unpartitioned => "whole",
            Partition::Segments => "segments",
            Partition::Stages(_) => "stages",
            Partition::Auto => "auto",
        }
    }

    /// Returns whether each rank holds only the parameters of its own segments.
    #[must_use]
    pub fn is_partitioned(self) -> bool {
        self != Partition::Unpartitioned
    }

    /// Returns the requested number of stages, if any.
    #[must_use]
    pub fn stages(self) -> Option<u32> {
        match self {
            Partition::Stages(stages) => stages,
            _ => None,
        }
    }

    /// Sets the number of stages. Has no effect on variants other than `Stages`.
    #[must_use]
    pub fn with_stages(self, stages: Option<u32>) -> Self {
        match self {
            Partition::Stages(_) => Partition::Stages(stages),
            other => other,
        }
    }
}

impl std::str::FromStr for Partition {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let variants = [
            Partition::Unpartitioned,
            Partition::Segments,
            Partition::Stages(None),
            Partition::Auto,
        ];
        variants
            .into_iter()
            .find(|variant| variant.name() == name)
            .ok_or(())
    }
}

impl std::str::FromStr for Redundancy {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        let variants = [Redundancy::Full, Redundancy::Shadow, Redundancy::None];
        variants
            .into_iter()
            .find(|variant| variant.name() == name)
            .ok_or(())
    }
}

impl std::str::FromStr for Reduction {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        match name {
            "canonical" => Ok(Self::Canonical),
            "fast" => Ok(Self::Fast),
            _ => Err(()),
        }
    }
}

impl std::str::FromStr for StateLocation {
    type Err = ();

    fn from_str(name: &str) -> Result<Self, Self::Err> {
        match name {
            "auto" => Ok(Self::Auto),
            "host" => Ok(Self::Host),
            "device" => Ok(Self::Device),
            _ => Err(()),
        }
    }
}
