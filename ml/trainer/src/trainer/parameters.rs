//! Storage of a trainer's parameters: all of them, on the host or a device, or only some segments.

use std::collections::BTreeMap;

use super::Error;
use crate::flat_params::{FlatParams, Layout};
#[cfg(feature = "cube")]
use crate::optimizer::DeviceOptimizer;
use crate::optimizer::{AnyOptimizer, Optimizer};
use crate::optimizers::OptimizerSpec;
use crate::vector::DeviceError;

/// The parameters that a trainer holds.
#[derive(Debug)]
pub(super) enum Storage {
    /// All parameters, on the model's device.
    Full(FlatParams),
    /// The parameters of some segments, by segment index.
    Partitioned(BTreeMap<u32, Vec<f32>>),
}

impl Storage {
    /// Returns all parameters.
    ///
    /// # Errors
    /// Returns an error if this rank holds only some of them.
    pub(super) fn full(&self) -> Result<&FlatParams, DeviceError> {
        match self {
            Storage::Full(flat_params) => Ok(flat_params),
            Storage::Partitioned(_) => Err(partitioned_error()),
        }
    }

    /// Like [`Self::full`], but mutable.
    pub(super) fn full_mut(&mut self) -> Result<&mut FlatParams, DeviceError> {
        match self {
            Storage::Full(flat_params) => Ok(flat_params),
            Storage::Partitioned(_) => Err(partitioned_error()),
        }
    }
}

fn partitioned_error() -> DeviceError {
    DeviceError("this rank holds only some of the parameters".to_owned())
}

/// Creates a job's initial parameters and optimizer on the model's device, or on the host.
pub(super) fn init_state(
    device: Option<muster_tensor::Device>,
    values: Vec<f32>,
    spec: &OptimizerSpec,
    layout: &Layout,
) -> Result<(FlatParams, AnyOptimizer), Error> {
    let Some(device) = device else {
        let optimizer = AnyOptimizer::Host(Optimizer::new(spec, layout));
        return Ok((FlatParams::Host(values), optimizer));
    };
    #[cfg(feature = "cube")]
    {
        let optimizer = AnyOptimizer::Device(DeviceOptimizer::new(spec, layout, &device));
        let flat_params = crate::vector::to_device(values, &device);
        Ok((FlatParams::Device(flat_params), optimizer))
    }
    #[cfg(not(feature = "cube"))]
    Err(Error::Incompatible(format!(
        "the model runs on {device:?}, but this binary was built without device kernels; \
         rebuild it with the \"cuda\" feature"
    )))
}
