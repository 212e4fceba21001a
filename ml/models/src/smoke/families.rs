//! Runs a model family's full forward and backward pass on a device and on the host, and compares
//! the results. This tests the manually derived gradients, gathers and buffers as training uses
//! them.

use muster_tensor::{Device, Tensor};
use muster_trainer::FlatParams;
use muster_trainer::rng::ShardRng;

use super::{OperationCheck, catch_panic, relative_error, to_host};
use crate::{ComputeOptions, FAMILIES, Family, TestCase, build_model, options};

/// The tolerance for about a dozen layers, each of which sums in a different order on the device.
/// That gives a few hundred rounding errors of 6e-8, which normalization over few values amplifies.
const TOLERANCE: f64 = 2e-4;

/// Compares the gradient and the training and validation losses of each test case.
pub(super) fn check(device: &Device) -> Vec<OperationCheck> {
    let families = FAMILIES.iter().filter(|family| family.runs_on_gpus());
    let checks = families.flat_map(|&family| {
        family.test_cases().iter().map(move |case| OperationCheck {
            name: case.name,
            difference: catch_panic(|| compare(family, case, device)),
            tolerance: TOLERANCE,
        })
    });
    checks.collect()
}

fn compare(family: &dyn Family, case: &TestCase, device: &Device) -> Result<f64, String> {
    let options = options(family.name(), case.settings).map_err(|error| error.to_string())?;
    let options = case.with_objective(options);
    let (samples, batch) = case.samples(family.takes());
    let build = |device: &Device| {
        let learner = build_model(&options, &samples, &ComputeOptions::on(device.clone()));
        learner.map_err(|error| error.to_string())
    };
    let rng = ShardRng::new(1, 2, 3);
    let mut host = build(&Device::Host)?;
    let values = host.init(7);
    let len = values.len();
    let mut expected = vec![0.0; len];
    let flat_params = FlatParams::Host(values.clone());
    let host_metrics = host.contribute(&flat_params, &batch, &rng, &mut expected);
    let host_metrics = host_metrics.map_err(|error| error.to_string())?;
    let host_evaluation = host.evaluate(&flat_params, &batch);
    let flat_params = FlatParams::Device(Tensor::new(values, [len], device));
    let mut learner = build(device)?;
    let result = learner.contribute_on_device(&flat_params, &batch, &rng);
    let (gradient, device_metrics) = result.map_err(|error| error.to_string())?;
    let mut difference = relative_error(&expected, &to_host(gradient)?)?;
    let evaluations = [host_evaluation, learner.evaluate(&flat_params, &batch)];
    for metrics in [[Ok(host_metrics), Ok(device_metrics)], evaluations] {
        let [expected, actual] = metrics.map(|metrics| {
            let metrics = metrics.map_err(|error| error.to_string());
            metrics.map(|metrics| [metrics.sums["loss"] as f32])
        });
        difference = difference.max(relative_error(&expected?, &actual?)?);
    }
    Ok(difference)
}
