//! Builds a job's learner on the device assigned to its rank.

use muster_tensor::Device as TensorDevice;
use muster_trainer::job::Table;
use muster_trainer::learner::LearnerError;
use muster_trainer::recipe::Recipe;
use muster_trainer::{Device, Learner, Objective};

use crate::families::{family_of, section};
use crate::family::{ComputeOptions, SampleShape};
use crate::jobs::{check_keys_are_known, cpu_only, unsupported_objective};
use crate::{embedding, limits};

/// Builds the learner for `recipe`, the job's parsed training settings.
///
/// # Errors
/// Returns an error that names the job key if the model is incompatible with the sample shape. Also
/// returns an error if this build has no backend for `device`.
pub fn build(recipe: &Recipe, device: Device) -> Result<Box<dyn Learner>, LearnerError> {
    check_keys_are_known(&recipe.table)?;
    let compute = ComputeOptions {
        device: tensors(device)?,
        precision: recipe.train.precision,
        recompute: recipe.train.recompute,
    };
    let learner = build_model(&recipe.table, &SampleShape::from_recipe(recipe), &compute)?;
    crate::fine_tuning::with_fine_tuning(learner, recipe)
}

/// Builds a learner like [`build`], but from model options alone, as returned by
/// [`options`](crate::options).
///
/// # Errors
/// Returns an error if the options are incompatible with the sample shape or exceed the size
/// limits.
pub fn build_model(
    options: &Table,
    samples: &SampleShape,
    compute: &ComputeOptions,
) -> Result<Box<dyn Learner>, LearnerError> {
    let mut options = options.clone();
    section().complete(&mut options);
    let family = family_of(&options)?;
    let objective = Objective::from_table(&options)?;
    if !family.objectives().contains(&objective) {
        return Err(LearnerError(unsupported_objective(family, objective)));
    }
    if !family.runs_on_gpus() && compute.device != TensorDevice::Host {
        return Err(LearnerError(cpu_only(family)));
    }
    limits::check_samples(samples)?;
    embedding::check(family, &options, samples)?;
    limits::check(family.size(&options, samples)?, 1)?;
    family.build(&options, samples, compute)
}

/// Returns the tensor backend for `device`.
///
/// # Errors
/// Returns an error if `device` is a GPU and this build has no CUDA support.
pub fn tensors(device: Device) -> Result<TensorDevice, LearnerError> {
    match device {
        Device::Cpu => Ok(cpu_device()),
        #[cfg(feature = "cuda")]
        Device::Cuda(index) => Ok(TensorDevice::cuda(index as usize)),
        #[cfg(not(feature = "cuda"))]
        gpu @ Device::Cuda(_) => Err(LearnerError(format!(
            "cannot use {gpu}: muster was built without CUDA; rebuild it with `cargo build \
             --release --features cuda`, or set workers.device = \"cpu\""
        ))),
    }
}

/// Returns the tensor backend for this machine's CPU.
///
/// A test build can run CPU jobs on CubeCL's CPU runtime. This tests the GPU code path without a
/// GPU, because the kernels and the vector transfers are the same.
fn cpu_device() -> TensorDevice {
    #[cfg(feature = "cube-cpu")]
    if std::env::var_os("MUSTER_TEST_CUBE").is_some() {
        return TensorDevice::cube_cpu();
    }
    TensorDevice::Host
}
