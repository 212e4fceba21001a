//! All model size limits, used to reject oversized jobs at submission. These are sanity limits that
//! rule out overflow; they do not reflect any machine's memory.

use muster_trainer::keys;

pub use crate::family::ModelSize;
use crate::family::{ConfigError, SampleShape};

/// Maximum number of parameters: 32 GiB of f32. Each rank needs several times that much memory.
const MAX_PARAMETERS: u64 = 1 << 33;
/// Maximum number of activations in the widest layer for one logical shard: 8 GiB of f32.
const MAX_SHARD_VALUES: u64 = 1 << 31;
/// Maximum width of a layer.
pub(crate) const MAX_WIDTH: u32 = 1 << 16;
/// Maximum number of hidden layers or convolutions.
pub(crate) const MAX_LAYERS: usize = 16;
/// Maximum number of values in one sample.
const MAX_FEATURES: usize = 1 << 24;

/// Rejects a sample shape with more than `MAX_FEATURES` values.
pub(crate) fn check_samples(samples: &SampleShape) -> Result<(), ConfigError> {
    if samples.num_features() <= MAX_FEATURES {
        return Ok(());
    }
    let shape = &samples.shape;
    let expected = format!("expected at most {MAX_FEATURES} per sample");
    let message = format!("shape = {shape:?} has too many values; {expected}");
    Err(ConfigError::new(keys::data::SHAPE, message))
}

/// Rejects a model that has too many parameters, or too many activations for `samples_per_shard`
/// samples.
pub(crate) fn check(size: ModelSize, samples_per_shard: u32) -> Result<(), ConfigError> {
    let ModelSize {
        num_parameters,
        max_layer_width,
    } = size;
    if num_parameters > MAX_PARAMETERS {
        let message = format!("the model has {num_parameters} parameters");
        let expected = format!("expected at most {MAX_PARAMETERS}: make its layers narrower");
        return Err(ConfigError::new(
            keys::model::FAMILY,
            format!("{message}; {expected}"),
        ));
    }
    let values = max_layer_width.saturating_mul(u64::from(samples_per_shard));
    if values > MAX_SHARD_VALUES {
        let message = format!(
            "a layer has {values} values for the {samples_per_shard} samples of a shard; expected at most \
             {MAX_SHARD_VALUES}: use more logical_shards or a smaller batch"
        );
        return Err(ConfigError::new(keys::train::GLOBAL_BATCH_SIZE, message));
    }
    Ok(())
}
