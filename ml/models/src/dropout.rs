//! Dropout with masks from Muster's own random number generator. Each mask is keyed by the shard
//! and the position in the model, so other random draws cannot affect it.

use muster_tensor::{Device, Tensor, Var};
use muster_trainer::rng::ShardRng;

/// The dropout mode of a forward pass.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Dropout<'a> {
    /// No activation is dropped, as in evaluation.
    Off,
    /// Inverted dropout (Srivastava et al. 2014): an activation is kept with probability `1 - rate`
    /// and scaled by `1 / (1 - rate)`. Otherwise it is set to 0.
    On {
        /// The shard's random number generator.
        rng: &'a ShardRng,
        /// The dropout probability, in `[0, 1)`.
        rate: f64,
    },
}

impl Dropout<'_> {
    /// Multiplies `activations` by the mask for `site`, which names a position in the model. Mask
    /// elements map to the shard's activations in row-major order.
    pub(crate) fn apply<const D: usize>(&self, site: &str, activations: Var<D>) -> Var<D> {
        match self.mask(site, activations.dims(), &activations.device()) {
            Some(mask) => activations * Var::from(mask),
            None => activations,
        }
    }

    /// Returns the mask for `site` with the given shape, or `None` if dropout is disabled.
    pub(crate) fn mask<const D: usize>(
        &self,
        site: &str,
        shape: [usize; D],
        device: &Device,
    ) -> Option<Tensor<D>> {
        match *self {
            #[cfg(feature = "cube")]
            Dropout::On { rng, rate } if rate > 0.0 && *device != Device::Host => {
                let keep_prob = (1.0 - rate) as f32;
                let len = shape.iter().product();
                let mask = muster_trainer::device::mask(&rng.stream(site), keep_prob, len, device);
                Some(mask.reshape(shape))
            }
            Dropout::On { rng, rate } if rate > 0.0 => {
                let mut mask = vec![0.0; shape.iter().product()];
                rng.stream(site).mask((1.0 - rate) as f32, &mut mask);
                Some(Tensor::new(mask, shape, device))
            }
            _ => None,
        }
    }
}
