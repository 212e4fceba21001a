//! The trait that a model implements to be trained by Muster.

use std::collections::BTreeMap;

use muster_cluster::job::TableError;
use muster_tensor::{Device, Tensor, Unreadable};

use crate::arena::{Arena, Layout};
use crate::chain::Chain;

/// A model as a function of logical shards: all that a rank needs to know of the model.
///
/// A learner has no state that outlives a call: its results depend, to the bit, only on the arena, the
/// samples and the random numbers.
pub trait Learner: Send + Sync {
    /// The names, shapes and groups of the arena, always the same for one job.
    fn layout(&self) -> Layout;

    /// The first values of the arena; each drawn from `seed` and the parameter's name.
    fn init(&self, seed: u64) -> Vec<f32>;

    /// The device on which the learner computes, and which must hold the arena; `None` for the host.
    fn device(&self) -> Option<Device> {
        None
    }

    /// The model as a chain of sections; `None` where it cannot be cut.
    fn chain(&self) -> Option<&dyn Chain> {
        None
    }

    /// Computes the contribution of one logical shard to a step, and writes it into `out`, which has the
    /// layout's length: for weights and biases the gradient of the mean loss over the shard's samples (of
    /// a model of tokens: over their tokens), for buffers their new value. The metrics are sums over the
    /// same samples or tokens.
    ///
    /// # Errors
    /// When the samples do not fit the model.
    fn contribute(
        &mut self,
        arena: &Arena,
        batch: &Batch,
        rng: &crate::rng::ShardRng,
        out: &mut [f32],
    ) -> Result<Metrics, LearnerError>;

    /// [`Self::contribute`] for a learner that has a [`Self::device`]: the contribution stays on it.
    ///
    /// # Errors
    /// When the samples do not fit the model, or the learner has no device.
    fn contribute_on_device(
        &mut self,
        arena: &Arena,
        batch: &Batch,
        rng: &crate::rng::ShardRng,
    ) -> Result<(Tensor<1>, Metrics), LearnerError> {
        let _ = (arena, batch, rng);
        Err(LearnerError("this model computes on the host".to_owned()))
    }

    /// The metrics of samples with the parameters as they are; nothing is recorded for a
    /// backward pass and nothing is dropped out.
    ///
    /// # Errors
    /// When the samples do not fit the model.
    fn evaluate(&mut self, arena: &Arena, batch: &Batch) -> Result<Metrics, LearnerError>;
}

/// Why a learner refused its input: the text says what was found, and what was expected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LearnerError(pub String);

impl LearnerError {
    /// For a shard that is empty.
    #[must_use]
    pub fn no_samples() -> Self {
        Self("a shard without samples has no mean loss".to_owned())
    }
}

impl From<Unreadable> for LearnerError {
    fn from(error: Unreadable) -> Self {
        Self(error.to_string())
    }
}

impl From<TableError> for LearnerError {
    fn from(error: TableError) -> Self {
        Self(error.to_string())
    }
}

/// Samples, in the order of the step's permutation.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Batch {
    /// The shape of one sample.
    pub shape: Vec<usize>,
    /// The samples back to back, `shape.product()` values each.
    pub inputs: Inputs,
    /// The targets of the prediction: the class of each sample, or, where the inputs are tokens, the
    /// token that follows each.
    pub labels: Vec<u32>,
}

impl Batch {
    /// How many samples it has.
    #[must_use]
    pub fn num_samples(&self) -> usize {
        self.inputs.len() / self.shape.iter().product::<usize>().max(1)
    }
}

/// The values of samples.
#[derive(Clone, Debug, PartialEq)]
pub enum Inputs {
    /// Numbers with which a model computes.
    Features(Vec<f32>),
    /// Tokens, by their numbers in the vocabulary.
    Tokens(Vec<u32>),
}

impl Default for Inputs {
    fn default() -> Self {
        Inputs::Features(Vec::new())
    }
}

impl Inputs {
    /// The number of values.
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Inputs::Features(values) => values.len(),
            Inputs::Tokens(values) => values.len(),
        }
    }

    /// Whether there is no value.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The features; none where the inputs are tokens.
    #[must_use]
    pub fn features(&self) -> &[f32] {
        match self {
            Inputs::Features(values) => values,
            Inputs::Tokens(_) => &[],
        }
    }
}

/// Sums of named quantities over a number of predictions.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Metrics {
    /// The number of predictions over which the sums are: one a sample, or one a token where the inputs
    /// are tokens. So the mean loss of a model of tokens is the loss of a token, and its exponential is
    /// the perplexity.
    pub num_samples: u64,
    /// By name: `loss` (the sum of the losses), `accuracy` (the number of right predictions).
    pub sums: BTreeMap<String, f64>,
}

impl Metrics {
    /// Those of a model over no prediction.
    #[must_use]
    pub fn none() -> Self {
        let names = ["loss", "accuracy"].into_iter();
        Self {
            num_samples: 0,
            sums: names.map(|name| (name.to_owned(), 0.0)).collect(),
        }
    }

    /// Adds the sums of `other`, name by name.
    pub fn add(&mut self, other: &Metrics) {
        self.num_samples += other.num_samples;
        for (name, sum) in &other.sums {
            *self.sums.entry(name.clone()).or_default() += sum;
        }
    }

    /// The mean of each quantity over the predictions; empty where there were none.
    #[must_use]
    pub fn means(&self) -> BTreeMap<String, f64> {
        if self.num_samples == 0 {
            return BTreeMap::new();
        }
        let count = self.num_samples as f64;
        self.sums
            .iter()
            .map(|(name, sum)| (name.clone(), sum / count))
            .collect()
    }
}
