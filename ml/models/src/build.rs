//! From the work of a job to a learner on the device that its rank was given.

use muster_tensor::Device as Tensors;
use muster_trainer::job::Table;
use muster_trainer::learner::LearnerError;
use muster_trainer::recipe::Recipe;
use muster_trainer::{Device, Learner};

use crate::families::{family_of, section};
use crate::family::{Computing, SampleShape};
use crate::jobs::check_known;
use crate::limits;

/// The learner that a job asks for.
///
/// # Errors
/// When the model and the samples' shape do not fit each other, and the text names the key; or when
/// this build has nothing that computes on such a device.
pub fn build(recipe: &Recipe, device: Device) -> Result<Box<dyn Learner>, LearnerError> {
    check_known(&recipe.table)?;
    let on = Computing {
        device: tensors(device)?,
        precision: recipe.train.precision,
        recompute: recipe.train.recompute,
    };
    let learner = build_model(&recipe.table, &SampleShape::of(recipe), &on)?;
    crate::start::started(learner, recipe)
}

/// [`build`] from the options of a model alone, as [`options`](crate::options) makes them.
///
/// # Errors
/// As [`build`].
pub fn build_model(
    options: &Table,
    samples: &SampleShape,
    on: &Computing,
) -> Result<Box<dyn Learner>, LearnerError> {
    let mut options = options.clone();
    section().complete(&mut options);
    let family = family_of(&options)?;
    limits::check_samples(samples)?;
    limits::check(family.size(&options, samples)?, 1)?;
    family.build(&options, samples, on)
}

/// Where tensors of a device live.
///
/// # Errors
/// For a GPU, in a build without CUDA.
pub fn tensors(device: Device) -> Result<Tensors, LearnerError> {
    match device {
        Device::Cpu => Ok(processor()),
        #[cfg(feature = "cuda")]
        Device::Cuda(index) => Ok(Tensors::cuda(index as usize)),
        #[cfg(not(feature = "cuda"))]
        gpu @ Device::Cuda(_) => Err(LearnerError(format!(
            "this build of muster cannot compute on {gpu}, since it was made without CUDA; build it \
             with `cargo build --release --features cuda`, or write workers.device = \"cpu\""
        ))),
    }
}

/// The processors of this machine.
///
/// A test build may put the jobs of processors on a device of CubeCL, so that what ranks do on a GPU
/// is tried without one: the kernels are the same, and so are the ways of vectors.
fn processor() -> Tensors {
    #[cfg(feature = "cube-cpu")]
    if std::env::var_os("MUSTER_TEST_CUBE").is_some() {
        return Tensors::cube_cpu();
    }
    Tensors::Host
}
