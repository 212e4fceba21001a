//! The first two messages: a program's hello, and its rank's welcome.

use std::io::{self, Read, Write};
use std::ops::Range;

use muster_training::flat_params::{Group, Layout};
use muster_training::spike::SkipPolicy;
use serde::{Deserialize, Serialize};

use super::{append_sized, parse_json, read_sized};
use crate::attached::commands::ResidentSettings;

/// This limit is large because a hello lists every parameter of the model.
const MAX_HELLO_BYTES: u32 = 64 << 20;

/// The first message from a program. The package of 0.6.0 omits the fields that have a default.
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(in crate::attached) struct Hello {
    version: u32,
    /// The name and shape of each state tensor, in order; parameters and buffers come first.
    pub(in crate::attached) tensors: Vec<(String, Vec<usize>)>,
    /// The number of tensors that are parameters or buffers. Each shard produces a gradient or a
    /// new value for these.
    pub(in crate::attached) num_of_model: usize,
    /// The upper limit on the number of steps, or at least 2^63 if it is unknown.
    pub(in crate::attached) total_steps: u64,
    /// The number of samples in a typical step.
    pub(in crate::attached) batch_size: u32,
    /// The number of model tensors that have a gradient; these come first.
    pub(in crate::attached) num_with_gradient: usize,
    /// The positions in `tensors` of the tables, in ascending order. The program announces its
    /// writes to them, and their gradients or new values are in the shards' payloads.
    #[serde(default)]
    pub(in crate::attached) tables: Vec<usize>,
    /// The number of training samples.
    pub(in crate::attached) num_samples: u64,
    /// The compute library, with a fingerprint of its results.
    pub(in crate::attached) numerics: String,
    /// The validation settings, or `None` if the program has no validation set.
    pub(in crate::attached) evaluation: Option<Evaluation>,
    /// Whether the model is on a GPU.
    pub(in crate::attached) is_on_device: bool,
    /// The reason why the program cannot keep its state on its device, if there is one.
    pub(in crate::attached) resident_problem: Option<String>,
    /// The number of shards that the program would use on its own.
    pub(in crate::attached) num_shards: Option<u32>,
    /// Whether the user's code specifies that number.
    pub(in crate::attached) has_explicit_shards: bool,
    /// The seed of the run, unless it has a `seed` argument.
    pub(in crate::attached) seed: Option<u32>,
    /// The timeout that the script has chosen for collectives, such as `ddp_timeout`; otherwise 0.
    pub(in crate::attached) collective_timeout_s: u32,
    /// Whether the program may remember that it has not started as the first rank.
    #[serde(default)]
    pub(in crate::attached) keeps_rank: bool,
}

/// A program's validation set and schedule.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
pub(in crate::attached) struct Evaluation {
    /// The number of steps between evaluations. The last step is evaluated too. With 0, evaluations
    /// run only when the program requests them.
    pub(in crate::attached) every: u64,
    pub(in crate::attached) num_chunks: u32,
    pub(in crate::attached) num_samples: u64,
}

/// The reply to a hello.
#[derive(Debug, Serialize)]
pub(in crate::attached) struct Welcome {
    pub(in crate::attached) version: u32,
    /// Always true. Without it, the package of 0.6.0 would skip its all-gathers.
    pub(in crate::attached) can_gather: bool,
    /// The job's `train.not_finite`, for the package of 0.6.0.
    pub(in crate::attached) not_finite: Option<String>,
    pub(in crate::attached) skip_policy: SkipPolicy,
    /// The path of the shared memory.
    pub(in crate::attached) memory: String,
    pub(in crate::attached) num_shards: u32,
    /// The step of the state in shared memory, or `None` if the program must write its initial
    /// state.
    pub(in crate::attached) step: Option<u64>,
    /// Set if the program keeps its state on its device.
    pub(in crate::attached) resident: Option<ResidentSettings>,
}

impl Hello {
    pub(in crate::attached) fn read(stream: &mut impl Read) -> io::Result<Self> {
        parse_json(&read_sized(stream, MAX_HELLO_BYTES)?)
    }

    /// Whether the program remembers the payloads that it has sent, unlike the package of 0.6.0.
    pub(in crate::attached) fn keeps_payloads(&self) -> bool {
        self.version >= 3
    }

    /// Describes the program's data. The description must be the same on every rank.
    pub(in crate::attached) fn samples(&self) -> String {
        let training_set = format!("{} training samples", self.num_samples);
        match self.evaluation {
            None => training_set,
            Some(Evaluation {
                every,
                num_chunks,
                num_samples,
            }) => format!(
                "{training_set} and {num_samples} validation samples, evaluated in {num_chunks} chunks every {every} steps"
            ),
        }
    }

    pub(in crate::attached) fn layout(&self) -> Layout {
        let mut layout = Layout::default();
        for (name, shape) in &self.tensors {
            layout.push(name.clone(), shape.clone(), Group::Weight);
        }
        layout
    }

    /// Returns the number of values that one shard produces: gradients and new buffer values.
    pub(in crate::attached) fn num_elements(&self) -> usize {
        self.num_values(self.num_of_model)
    }

    /// Returns the number of gradient values that one shard produces.
    pub(in crate::attached) fn num_gradients(&self) -> usize {
        self.num_values(self.num_with_gradient)
    }

    /// Returns the number of values of the parameters and buffers, which begin the state.
    pub(in crate::attached) fn num_model_values(&self) -> usize {
        let ranges = self.ranges().take(self.num_of_model);
        ranges.last().map_or(0, |range| range.end)
    }

    /// Returns the ranges of the state that the tables cover.
    pub(in crate::attached) fn table_ranges(&self) -> impl Iterator<Item = Range<usize>> {
        let ranges = self.ranges().enumerate();
        ranges.filter_map(|(index, range)| self.is_table(index).then_some(range))
    }

    /// Returns the number of values in the first `num_tensors` tensors, without the tables.
    fn num_values(&self, num_tensors: usize) -> usize {
        let ranges = self.ranges().enumerate().take(num_tensors);
        ranges
            .filter(|(index, _)| !self.is_table(*index))
            .map(|(_, range)| range.len())
            .sum()
    }

    fn is_table(&self, index: usize) -> bool {
        self.tables.binary_search(&index).is_ok()
    }

    fn ranges(&self) -> impl Iterator<Item = Range<usize>> {
        self.tensors.iter().scan(0, |end, (_, shape)| {
            let start = *end;
            *end += shape.iter().product::<usize>();
            Some(start..*end)
        })
    }
}

impl Welcome {
    pub(in crate::attached) fn write(&self, stream: &mut impl Write) -> io::Result<()> {
        let mut bytes = Vec::new();
        append_sized(&serde_json::to_vec(self)?, &mut bytes)?;
        stream.write_all(&bytes)
    }
}
