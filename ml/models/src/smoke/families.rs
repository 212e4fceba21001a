//! Compares a family's full forward and backward pass on a device with the host. This tests its
//! manually derived gradients, gathers and buffers as training uses them.

use muster_tensor::{Device, Tensor};
use muster_trainer::job::Table;
use muster_trainer::rng::{ParamRng, ShardRng};
use muster_trainer::{Arena, Batch, Inputs};

use super::{Checked, catch_panic, difference, read};
use crate::{Computing, SampleShape, build_model, options};

/// Covers about a dozen layers that each sum in a different order: a few hundred rounding errors of
/// 6e-8, amplified by normalization over few values.
const TOLERANCE: f64 = 2e-4;

/// A test model that runs in milliseconds, and a batch for it.
struct Family {
    name: &'static str,
    model: Table,
    num_classes: usize,
    batch: Batch,
}

/// Compares the loss and gradient of each test model.
pub(super) fn check(device: &Device) -> Vec<Checked> {
    families()
        .iter()
        .map(|family| Checked {
            name: family.name,
            difference: catch_panic(|| compare(family, device)),
            tolerance: TOLERANCE,
        })
        .collect()
}

fn compare(family: &Family, device: &Device) -> Result<f64, String> {
    let build = |device: &Device| {
        let samples = SampleShape {
            shape: family.batch.shape.clone(),
            num_classes: family.num_classes,
        };
        let learner = build_model(&family.model, &samples, &Computing::on(device.clone()));
        learner.map_err(|error| error.to_string())
    };
    let rng = ShardRng::new(1, 2, 3);
    let mut host = build(&Device::Host)?;
    let values = host.init(7);
    let len = values.len();
    let mut expected = vec![0.0; len];
    let arena = Arena::Host(values.clone());
    let metrics = host.contribute(&arena, &family.batch, &rng, &mut expected);
    let metrics = metrics.map_err(|error| error.to_string())?;
    let arena = Arena::Device(Tensor::new(values, [len], device));
    let found = build(device)?.contribute_on_device(&arena, &family.batch, &rng);
    let (vector, there) = found.map_err(|error| error.to_string())?;
    let loss = [&metrics, &there].map(|metrics| vec![metrics.sums["loss"] as f32]);
    let of_loss = difference(&loss[0], &loss[1])?;
    Ok(difference(&expected, &read(vector)?)?.max(of_loss))
}

fn families() -> Vec<Family> {
    let images = |shape: [usize; 3]| {
        let mut features = vec![0.0; 3 * shape.iter().product::<usize>()];
        ParamRng::new(3, "samples").normal(&mut features);
        Batch {
            shape: shape.to_vec(),
            inputs: Inputs::Features(features),
            labels: vec![0, 2, 1],
        }
    };
    let model = |family, settings: &[&str]| {
        options(family, settings).expect("invariant: the test model's options are valid")
    };
    vec![
        Family {
            name: "cnn forward and backward pass",
            model: model("cnn", &["channels=[8, 16]", "hidden=32", "dropout=0.25"]),
            num_classes: 3,
            batch: images([1, 8, 8]),
        },
        Family {
            name: "resnet forward and backward pass",
            model: model("resnet", &["width=8"]),
            num_classes: 3,
            batch: images([3, 8, 8]),
        },
        Family {
            name: "gpt forward and backward pass",
            model: model(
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
