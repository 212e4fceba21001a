//! An immutable view of the training state at a step boundary ([`Snapshot`]), and the progress of
//! its run ([`Progress`]).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use muster_cluster::Step;
use serde::{Deserialize, Serialize};

use crate::best::Score;
use crate::checkpoint::StateSlice;
use crate::flat_params::Layout;
use crate::optimizer_state::State;
use crate::shared_values::SharedValues;
use crate::spike::SkipState;
use crate::{segments, trace};

const _: () = assert!(
    cfg!(target_endian = "little"),
    "hashes and checkpoint files use in-memory values directly and require little-endian"
);

/// All or part of the parameters, buffers and optimizer state after `step()` updates.
#[derive(Debug, PartialEq)]
pub struct Snapshot {
    pub step: Step,
    pub trace: [u8; 32],
    pub layout: Layout,
    /// The parameters; `None` if only optimizer state was copied.
    pub flat_params: Option<SharedValues>,
    /// For a sliced checkpoint: the ranges of the state that `flat_params` has, in order.
    pub slices: Vec<StateSlice>,
    /// For a partitioned model: the parameters of the copied segments. In that case,
    /// `parameter_hash` holds the hash of the whole model's parameters.
    pub partitioned: BTreeMap<u32, Vec<f32>>,
    pub parameter_hash: Option<String>,
    /// The values of `flat_params` that their hash covers, if not all.
    pub hash_scope: Option<HashScope>,
    pub optimizer: State,
    /// The class names and the feature means and deviations, needed to preprocess new samples for
    /// the model.
    pub table_stats: StoredTableStats,
    /// The model card of a built-in model, as JSON.
    pub card: Option<String>,
    /// The best evaluation before this step, with its parameters for the copied segments.
    pub best: Option<(Score, BTreeMap<u32, Vec<f32>>)>,
    pub skips: Option<SkipState>,
}

impl Snapshot {
    /// Creates a snapshot of state that is stored as a single vector, which may be borrowed from
    /// its trainer. With `flat_params = None`, the snapshot records only the progress.
    #[must_use]
    pub fn from_shared_values(
        progress: Progress,
        layout: Layout,
        flat_params: Option<SharedValues>,
    ) -> Self {
        let segments = segments::all().map(|segment| (segment, Arc::default()));
        Self {
            step: progress.step,
            trace: progress.trace,
            layout,
            flat_params,
            partitioned: BTreeMap::new(),
            parameter_hash: None,
            hash_scope: None,
            slices: Vec::new(),
            optimizer: State {
                vector_names: &[],
                segments: segments.collect(),
            },
            table_stats: StoredTableStats::default(),
            card: None,
            best: None,
            skips: None,
        }
    }

    /// Sets the hash of all parameters, which the ranks of a partitioned model compute together.
    #[must_use]
    pub fn with_parameter_hash(self, parameter_hash: Option<String>) -> Self {
        Self {
            parameter_hash,
            ..self
        }
    }

    /// Adds the parameters of the copied segments, as the snapshot of a partitioned model has them.
    #[must_use]
    pub fn with_segment_parameters(self, partitioned: BTreeMap<u32, Vec<f32>>) -> Self {
        Self {
            partitioned,
            ..self
        }
    }

    /// Limits the hash to `scope`, because the other values may differ between ranks.
    #[must_use]
    pub fn with_hash_scope(self, scope: HashScope) -> Self {
        Self {
            hash_scope: Some(scope),
            ..self
        }
    }

    /// Declares that the values are not the whole state, but the concatenation of `slices`.
    #[must_use]
    pub fn with_slices(self, slices: Vec<StateSlice>) -> Self {
        Self { slices, ..self }
    }

    /// Whether the snapshot belongs to a sliced checkpoint.
    #[must_use]
    pub fn is_sliced(&self) -> bool {
        !self.slices.is_empty()
    }

    /// Returns the number of completed steps.
    #[must_use]
    pub fn step(&self) -> Step {
        self.step
    }

    /// Returns the running hash of the samples read, in hex.
    #[must_use]
    pub fn sample_hash(&self) -> String {
        hex(self.trace)
    }

    /// Returns the BLAKE3 hash of the parameter buffer in hex, or `None` if the parameter buffer
    /// was not copied and no hash was set.
    #[must_use]
    pub fn parameter_hash(&self) -> Option<String> {
        self.flat_params
            .as_deref()
            .map(|values| match &self.hash_scope {
                Some(scope) => scope.hash(values),
                None => parameter_hash(values),
            })
            .or_else(|| self.parameter_hash.clone())
    }

    /// Returns the copied optimizer state.
    #[must_use]
    pub fn optimizer(&self) -> &State {
        &self.optimizer
    }
}

/// The class names and feature statistics of a table, as a checkpoint stores them. The fields
/// are those of `muster_data::table::TableStats`, and each is omitted if it is empty.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StoredTableStats {
    /// The class names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub classes: Vec<String>,
    /// The names of the regression targets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub targets: Vec<String>,
    /// The mean subtracted from each feature.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub means: Vec<f64>,
    /// The standard deviation that each feature was divided by.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deviations: Vec<f64>,
}

impl StoredTableStats {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// The progress of a training run: its step and the samples read so far, without any tensors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The number of completed steps.
    pub step: Step,
    /// The running hash of the samples read.
    pub trace: [u8; 32],
    /// The best evaluation before this step, if the job keeps its best parameters.
    pub best: Option<Score>,
    /// Set if a built-in model skips spikes, or has skipped steps.
    pub skips: Option<SkipState>,
}

impl Progress {
    /// Returns the progress before the first step.
    #[must_use]
    pub fn start() -> Self {
        Self {
            step: Step(0),
            trace: trace::start(),
            best: None,
            skips: None,
        }
    }

    /// Returns the progress after the next step, given that step's sample digests, one per slice of
    /// the global batch, in order.
    #[must_use]
    pub fn next(&self, digests: impl IntoIterator<Item = [u8; 32]>) -> Self {
        Self {
            step: self.step.next(),
            trace: trace::after_step(self.trace, self.step, digests),
            best: self.best,
            skips: self.skips,
        }
    }

    /// Returns the running hash of the samples read, in hex.
    #[must_use]
    pub fn sample_hash(&self) -> String {
        hex(self.trace)
    }
}

/// Formats 32 bytes as hex.
fn hex(bytes: [u8; 32]) -> String {
    blake3::Hash::from(bytes).to_hex().to_string()
}

/// The values that a hash covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HashScope {
    /// The number of values, from the first.
    pub len: usize,
    /// The values among them that count as zeros.
    pub blank: Range<usize>,
}

impl HashScope {
    /// Returns the BLAKE3 hash of this part of `values`, in hex.
    #[must_use]
    pub fn hash(&self, values: &[f32]) -> String {
        let mut hasher = blake3::Hasher::new();
        hasher.update(bytemuck::cast_slice(&values[..self.blank.start]));
        hasher.update(&vec![0; self.blank.len() * size_of::<f32>()]);
        hasher.update(bytemuck::cast_slice(&values[self.blank.end..self.len]));
        hasher.finalize().to_string()
    }

    /// Returns the same scope in a vector that has `count` more values before it.
    #[must_use]
    pub fn after(self, count: usize) -> Self {
        Self {
            len: count + self.len,
            blank: count + self.blank.start..count + self.blank.end,
        }
    }
}

/// Returns the BLAKE3 hash of a parameter buffer's little-endian values, in hex.
fn parameter_hash(values: &[f32]) -> String {
    blake3::hash(bytemuck::cast_slice(values))
        .to_hex()
        .to_string()
}
