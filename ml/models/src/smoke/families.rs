//! Runs a model family's full forward and backward pass on a device and on the host, and compares
//! the results. This tests the manually derived gradients, gathers and buffers as training uses
//! them.

use muster_tensor::{Device, Tensor};
use muster_trainer::job::Table;
use muster_trainer::rng::{ParamRng, ShardRng};
use muster_trainer::{Batch, FlatParams, Inputs};

use super::{OperationCheck, catch_panic, relative_error, to_host};
use crate::{ComputeOptions, SampleShape, build_model, options};

/// The tolerance for about a dozen layers, each of which sums in a different order on the device.
/// That gives a few hundred rounding errors of 6e-8, which normalization over few values amplifies.
const TOLERANCE: f64 = 2e-4;

/// A test model that runs in milliseconds, and a batch for it.
struct TestModel {
    name: &'static str,
    options: Table,
    num_classes: usize,
    batch: Batch,
}

/// Compares the loss and gradient of each test model.
pub(super) fn check(device: &Device) -> Vec<OperationCheck> {
    test_models()
        .iter()
        .map(|test_model| OperationCheck {
            name: test_model.name,
            difference: catch_panic(|| compare(test_model, device)),
            tolerance: TOLERANCE,
        })
        .collect()
}

fn compare(test_model: &TestModel, device: &Device) -> Result<f64, String> {
    let build = |device: &Device| {
        let samples = SampleShape {
            shape: test_model.batch.shape.clone(),
            num_classes: test_model.num_classes,
        };
        let learner = build_model(
            &test_model.options,
            &samples,
            &ComputeOptions::on(device.clone()),
        );
        learner.map_err(|error| error.to_string())
    };
    let rng = ShardRng::new(1, 2, 3);
    let mut host = build(&Device::Host)?;
    let values = host.init(7);
    let len = values.len();
    let mut expected = vec![0.0; len];
    let flat_params = FlatParams::Host(values.clone());
    let host_metrics = host.contribute(&flat_params, &test_model.batch, &rng, &mut expected);
    let host_metrics = host_metrics.map_err(|error| error.to_string())?;
    let flat_params = FlatParams::Device(Tensor::new(values, [len], device));
    let result = build(device)?.contribute_on_device(&flat_params, &test_model.batch, &rng);
    let (gradient, device_metrics) = result.map_err(|error| error.to_string())?;
    let loss = [&host_metrics, &device_metrics].map(|metrics| vec![metrics.sums["loss"] as f32]);
    let loss_error = relative_error(&loss[0], &loss[1])?;
    Ok(relative_error(&expected, &to_host(gradient)?)?.max(loss_error))
}

fn test_models() -> Vec<TestModel> {
    let images = |shape: [usize; 3]| {
        let mut features = vec![0.0; 3 * shape.iter().product::<usize>()];
        ParamRng::new(3, "samples").normal(&mut features);
        Batch {
            shape: shape.to_vec(),
            inputs: Inputs::Features(features),
            labels: vec![0, 2, 1],
        }
    };
    let parse_options = |family, settings: &[&str]| {
        options(family, settings).expect("invariant: the test model's options are valid")
    };
    vec![
        TestModel {
            name: "cnn forward and backward pass",
            options: parse_options("cnn", &["channels=[8, 16]", "hidden=32", "dropout=0.25"]),
            num_classes: 3,
            batch: images([1, 8, 8]),
        },
        TestModel {
            name: "resnet forward and backward pass",
            options: parse_options("resnet", &["width=8"]),
            num_classes: 3,
            batch: images([3, 8, 8]),
        },
        TestModel {
            name: "gpt forward and backward pass",
            options: parse_options(
                "gpt",
                &[
                    "layers=2",
                    "heads=2",
                    "width=16",
                    "context=12",
                    "dropout=0.1",
                ],
            ),
            num_classes: 20,
            batch: Batch {
                shape: vec![12],
                inputs: Inputs::Tokens((0..36).map(|i| i * 7 % 20).collect()),
                labels: (0..36).map(|i| (i * 7 + 1) % 20).collect(),
            },
        },
    ]
}
