//! The trait that a model implements to be trained by Muster. The model's parameters are passed in
//! as one flat buffer.

use muster_tensor::{Device, Tensor};
pub use muster_training::{LearnerError, Metrics};

use crate::flat_params::{FlatParams, Layout};
use crate::sequential::SequentialModel;

/// A trainable model, computed one logical shard at a time. This is a rank's only interface to the
/// model.
///
/// A learner keeps no state between calls. Given the same parameters, samples and random numbers,
/// its results must be bitwise identical.
pub trait Learner: Send + Sync {
    /// Returns the names, shapes and groups of the parameter buffer's entries. Must be constant for
    /// a job.
    fn layout(&self) -> Layout;

    /// Returns the initial parameter values, each derived from `seed` and the parameter's name.
    fn init(&self, seed: u64) -> Vec<f32>;

    /// Returns the device that the learner runs on and that must hold the parameter buffer; `None`
    /// for the host.
    fn device(&self) -> Option<Device> {
        None
    }

    /// Returns the model as a sequence of layer groups, or `None` if it cannot be partitioned.
    fn as_sequential(&self) -> Option<&dyn SequentialModel> {
        None
    }

    /// Computes one logical shard's contribution to a step and writes it to `out`, which has the
    /// layout's length.
    ///
    /// For weights and biases, the contribution is the gradient of the mean loss over the shard's
    /// samples (over their tokens for a token model). For buffers, it is the new value. The
    /// returned metrics are sums over the same samples or tokens.
    ///
    /// # Errors
    /// Returns an error if the samples do not match the model.
    fn contribute(
        &mut self,
        flat_params: &FlatParams,
        batch: &Batch,
        rng: &crate::rng::ShardRng,
        out: &mut [f32],
    ) -> Result<Metrics, LearnerError>;

    /// Like [`Self::contribute`], but keeps the contribution on the learner's [`Self::device`].
    ///
    /// # Errors
    /// Returns an error if the samples do not match the model or the learner has no device.
    fn contribute_on_device(
        &mut self,
        flat_params: &FlatParams,
        batch: &Batch,
        rng: &crate::rng::ShardRng,
    ) -> Result<(Tensor<1>, Metrics), LearnerError> {
        let _ = (flat_params, batch, rng);
        Err(LearnerError(
            "this model runs on the host, not on a device".to_owned(),
        ))
    }

    /// Computes the metrics of a batch in evaluation mode: without dropout and without saving state
    /// for a backward pass.
    ///
    /// # Errors
    /// Returns an error if the samples do not match the model.
    fn evaluate(
        &mut self,
        flat_params: &FlatParams,
        batch: &Batch,
    ) -> Result<Metrics, LearnerError>;
}

/// A batch of samples, in the step's shuffled order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Batch {
    /// The shape of one sample.
    pub shape: Vec<usize>,
    /// The concatenated samples, with `shape.product()` values each.
    pub inputs: Inputs,
    /// The prediction targets: the class of each sample or, for token inputs, the next token at
    /// each position. For regression, see [`Self::targets`]. Empty for unsupervised learning.
    pub labels: Vec<u32>,
}

impl Batch {
    #[must_use]
    pub fn num_samples(&self) -> usize {
        self.inputs.len() / self.shape.iter().product::<usize>().max(1)
    }

    /// Returns the regression targets as `[samples, targets]`, in the units of the data.
    /// [`Self::labels`] holds their bit patterns.
    #[must_use]
    pub fn targets(&self) -> Vec<f32> {
        self.labels.iter().copied().map(f32::from_bits).collect()
    }
}

/// The input values of a batch.
#[derive(Clone, Debug, PartialEq)]
pub enum Inputs {
    /// Numeric features.
    Features(Vec<f32>),
    /// Token ids.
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

    /// Whether there are no values.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the features, or an empty slice for token inputs.
    #[must_use]
    pub fn features(&self) -> &[f32] {
        match self {
            Inputs::Features(values) => values,
            Inputs::Tokens(_) => &[],
        }
    }
}
