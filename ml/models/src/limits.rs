//! How large a model may become, so that a job which cannot fit is refused at once; the only place that has
//! such limits. They are about sense, not about a machine's memory: below them nothing overflows.

pub use crate::family::Size;
use crate::family::{SampleShape, Unfit};

/// Parameters of a model: 32 GiB of f32, of which every rank has several times as much.
const MAX_PARAMETERS: u64 = 1 << 33;
/// Values of the widest layer for the samples of one logical shard: 8 GiB of f32.
const MAX_SHARD_VALUES: u64 = 1 << 31;
/// The width of a layer.
pub(crate) const MAX_WIDTH: u32 = 1 << 16;
/// Hidden layers, or convolutions.
pub(crate) const MAX_LAYERS: usize = 16;
/// Values of one sample.
const MAX_FEATURES: usize = 1 << 24;

/// Refuses samples of which one alone is absurdly large.
pub(crate) fn check_samples(samples: &SampleShape) -> Result<(), Unfit> {
    if samples.num_features() <= MAX_FEATURES {
        return Ok(());
    }
    let shape = &samples.shape;
    let expected = format!("expected at most {MAX_FEATURES} in one sample");
    let message = format!("shape = {shape:?} has too many values; {expected}");
    Err(Unfit::new("data.shape", message))
}

/// Refuses a model that is too large, or too large for so many samples at once.
pub(crate) fn check(size: Size, samples_per_shard: u32) -> Result<(), Unfit> {
    let Size {
        num_parameters,
        widest,
    } = size;
    if num_parameters > MAX_PARAMETERS {
        let message = format!("the model has {num_parameters} parameters");
        let expected = format!("expected at most {MAX_PARAMETERS}: make its layers narrower");
        return Err(Unfit::new("model.family", format!("{message}; {expected}")));
    }
    let values = widest.saturating_mul(u64::from(samples_per_shard));
    if values > MAX_SHARD_VALUES {
        let message = format!(
            "a layer has {values} values for the {samples_per_shard} samples of a logical shard; expected at most \
             {MAX_SHARD_VALUES}: use more logical_shards or a smaller batch"
        );
        return Err(Unfit::new("train.global_batch_size", message));
    }
    Ok(())
}
