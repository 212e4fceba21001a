//! Storage of a trainer's parameters: all of them, on the host or a device, or only some segments.

use std::collections::BTreeMap;

use super::Error;
use crate::arena::{Arena, Layout};
#[cfg(feature = "cube")]
use crate::optimizer::DeviceOptimizer;
use crate::optimizer::{AnyOptimizer, Optimizer};
use crate::optimizers::OptimizerSpec;
use crate::vector::DeviceError;

/// The parameters that a trainer keeps.
#[derive(Debug)]
pub(super) enum Kept {
    /// All of them, where the model computes.
    Whole(Arena),
    /// Those of some segments, by their numbers.
    Divided(BTreeMap<u32, Vec<f32>>),
}

impl Kept {
    /// All parameters.
    ///
    /// # Errors
    /// Where only some of them are here.
    pub(super) fn whole(&self) -> Result<&Arena, DeviceError> {
        match self {
            Kept::Whole(arena) => Ok(arena),
            Kept::Divided(_) => Err(not_whole()),
        }
    }

    /// [`Self::whole`], to change them.
    pub(super) fn whole_mut(&mut self) -> Result<&mut Arena, DeviceError> {
        match self {
            Kept::Whole(arena) => Ok(arena),
            Kept::Divided(_) => Err(not_whole()),
        }
    }
}

fn not_whole() -> DeviceError {
    DeviceError("only some of the parameters are here".to_owned())
}

/// The arena and the optimizer of a job that has made no step, in the memory where its learner computes.
pub(super) fn place_state(
    device: Option<muster_tensor::Device>,
    values: Vec<f32>,
    spec: &OptimizerSpec,
    layout: &Layout,
) -> Result<(Arena, AnyOptimizer), Error> {
    let Some(device) = device else {
        let optimizer = AnyOptimizer::Host(Optimizer::new(spec, layout));
        return Ok((Arena::Host(values), optimizer));
    };
    #[cfg(feature = "cube")]
    {
        let optimizer = AnyOptimizer::Device(DeviceOptimizer::new(spec, layout, &device));
        let arena = crate::vector::to_device(values, &device);
        Ok((Arena::Device(arena), optimizer))
    }
    #[cfg(not(feature = "cube"))]
    Err(Error::Unfit(format!(
        "the model computes on {device:?}, and this program was built without kernels for devices; \
         build it with the feature \"cuda\""
    )))
}
