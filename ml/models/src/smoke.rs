//! Smoke tests that compare a device with the host. Every operation that the families use runs
//! forward and backward on seeded inputs. `muster doctor` runs these first on a GPU, to catch
//! kernels that fail to compile or give wrong results before training starts.

mod families;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use muster_tensor::{Convolution, Device, Indices, Tape, Tensor, Var};
use muster_trainer::rng::ParamRng;

/// The result of comparing one operation on the device and the host.
#[derive(Clone, Debug, PartialEq)]
pub struct Checked {
    /// The operation and its sizes.
    pub name: &'static str,
    /// The largest difference from the host, relative to the largest magnitude in the host's
    /// result, or the reason that the comparison failed.
    pub difference: Result<f64, String>,
    /// The largest relative difference that rounding errors can explain.
    pub tolerance: f64,
}

impl Checked {
    /// Whether the comparison succeeded and the difference is within the tolerance.
    #[must_use]
    pub fn is_good(&self) -> bool {
        matches!(self.difference, Ok(difference) if difference <= self.tolerance)
    }
}

/// The result of comparing a device kernel with its host implementation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KernelCheck {
    /// A description of the kernel.
    pub name: &'static str,
    /// Whether the results are bitwise identical, or the reason that the comparison failed.
    pub is_same: Result<bool, String>,
    /// The run time of the compiled kernel, including the copy of its result to the host.
    pub time: Duration,
}

/// Compares the kernels that update training state on `device` with their host implementations,
/// using `num_elements` values.
#[cfg(feature = "cube")]
#[must_use]
pub fn check_kernels(device: &Device, num_elements: usize) -> Vec<KernelCheck> {
    let checked = catch_panic(|| Ok(muster_trainer::device::check::check(device, num_elements)));
    match checked {
        Ok(kernels) => kernels
            .into_iter()
            .map(|kernel| KernelCheck {
                name: kernel.name,
                is_same: kernel.is_same,
                time: kernel.time,
            })
            .collect(),
        Err(reason) => vec![KernelCheck {
            name: "all kernels",
            is_same: Err(reason),
            time: Duration::ZERO,
        }],
    }
}

/// Returns no results, because this build has no device kernels.
#[cfg(not(feature = "cube"))]
#[must_use]
pub fn check_kernels(_device: &Device, _num_elements: usize) -> Vec<KernelCheck> {
    Vec::new()
}

/// An operation on a batch of samples and two parameter vectors.
enum Operation {
    /// An autodiff operation, whose gradients are also compared.
    Recorded(fn(Var<4>, [Var<1>; 2]) -> Var<2>),
    Plain(fn(Tensor<4>, [Tensor<1>; 2]) -> Tensor<2>),
}

/// An operation and its input sizes. The name also seeds the inputs.
struct Trial {
    name: &'static str,
    samples: [usize; 4],
    parameters: [usize; 2],
    tolerance: f64,
    operation: Operation,
}

/// The tolerance for f32. It covers summing hundreds of values in a different order, with a
/// rounding error of 6e-8 per operation, and GPU square roots and exponentials, which are accurate
/// to a few units in the last place.
const F32: f64 = 2e-5;

/// The tolerance for bf16, whose eight bits of precision give an error of 4e-3 per rounding.
const BF16: f64 = 2e-2;

/// Compares every operation on `device` with the host. Takes a few seconds, mostly to compile
/// kernels.
#[must_use]
pub fn smoke(device: &Device) -> Vec<Checked> {
    let host = Device::Host;
    let mut all: Vec<Checked> = trials()
        .iter()
        .map(|trial| Checked {
            name: trial.name,
            difference: compare(trial, &host, device),
            tolerance: trial.tolerance,
        })
        .collect();
    all.push(Checked {
        name: "embedding lookup",
        difference: rows(device),
        tolerance: 0.0,
    });
    all.push(Checked {
        name: "bf16 matmul, 128x96x64",
        difference: bf16_product(&host, device),
        tolerance: BF16,
    });
    if *device != host {
        all.extend(families::check(device));
    }
    all
}

fn compare(trial: &Trial, host: &Device, device: &Device) -> Result<f64, String> {
    let expected = run(trial, host)?;
    let found = run(trial, device)?;
    difference(&expected, &found)
}

/// Runs an operation and returns its output followed by its gradients.
fn run(trial: &Trial, device: &Device) -> Result<Vec<f32>, String> {
    catch_panic(|| {
        let samples = numbers(trial.name, trial.samples.iter().product());
        let samples = Tensor::new(samples, trial.samples, device);
        let parameters = trial.parameters.map(|len| {
            let values = numbers(&format!("{} {len}", trial.name), len);
            Tensor::new(values, [len], device)
        });
        let operation = match trial.operation {
            Operation::Plain(operation) => return read(operation(samples, parameters)),
            Operation::Recorded(operation) => operation,
        };
        let tape = Tape::default();
        let samples = tape.parameter(samples);
        let parameters = parameters.map(|values| tape.parameter(values));
        let result = operation(samples.clone(), parameters.clone());
        let mut values = read(result.value())?;
        let weights = numbers("weights", values.len());
        let weights = Tensor::new(weights, result.dims(), device);
        let mut gradients = result.backward(weights);
        if let Some(gradient) = gradients.take(&samples) {
            values.extend(read(gradient)?);
        }
        for parameter in parameters {
            if let Some(gradient) = gradients.take(&parameter) {
                values.extend(read(gradient)?);
            }
        }
        Ok(values)
    })
}

/// Converts a panic into an error, because Burn panics if a kernel fails to compile.
fn catch_panic<T>(run: impl FnOnce() -> Result<T, String>) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(ToString::to_string));
        Err(text.unwrap_or_else(|| "panicked without a message".to_owned()))
    })
}

fn read<const D: usize>(tensor: Tensor<D>) -> Result<Vec<f32>, String> {
    tensor.into_vec().map_err(|error| error.to_string())
}

fn numbers(name: &str, len: usize) -> Vec<f32> {
    let mut values = vec![0.0; len];
    ParamRng::new(5, name).normal(&mut values);
    values
}

fn difference(expected: &[f32], found: &[f32]) -> Result<f64, String> {
    if expected.len() != found.len() {
        let (expected, found) = (expected.len(), found.len());
        return Err(format!("{found} values; the host has {expected}"));
    }
    let mut largest = 0.0_f64;
    let mut scale = f64::MIN_POSITIVE;
    for (at, (&expected, &found)) in expected.iter().zip(found).enumerate() {
        if !found.is_finite() {
            return Err(format!("value {at} is {found}; the host has {expected}"));
        }
        scale = scale.max(f64::from(expected).abs());
        largest = largest.max((f64::from(expected) - f64::from(found)).abs());
    }
    Ok(largest / scale)
}

fn rows(device: &Device) -> Result<f64, String> {
    catch_panic(|| {
        let table = numbers("table", 300 * 17);
        let places: Vec<u32> = (0..64).map(|i| i * 37 % 300).collect();
        let expected: Vec<f32> = places
            .iter()
            .flat_map(|&row| table[row as usize * 17..][..17].iter().copied())
            .collect();
        let table = Tensor::new(table, [300, 17], device);
        let places = Indices::new(places, device);
        difference(&expected, &read(table.take_rows(&places))?)
    })
}

fn bf16_product(host: &Device, device: &Device) -> Result<f64, String> {
    let factors = |device: &Device| {
        let factor = |name, shape: [usize; 2]| {
            Tensor::new(numbers(name, shape[0] * shape[1]), shape, device)
        };
        [factor("left", [128, 96]), factor("right", [96, 64])]
    };
    let expected = catch_panic(|| {
        let [left, right] = factors(host);
        read(left.matmul(right))
    })?;
    let found = catch_panic(|| {
        let [left, right] = factors(device).map(Tensor::into_bf16);
        read(left.matmul(right).into_f32())
    })?;
    difference(&expected, &found)
}

/// Flattens each sample to one row.
fn flat(x: Var<4>) -> Var<2> {
    let [samples, channels, height, width] = x.dims();
    x.reshape([samples, channels * height * width])
}

fn rows_of(x: Tensor<4>) -> Tensor<2> {
    let [samples, channels, height, width] = x.dims();
    x.reshape([samples, channels * height * width])
}

fn to_linear(x: Var<4>, [weight, bias]: [Var<1>; 2]) -> Var<2> {
    let x = flat(x);
    let shape = [x.dims()[1], bias.dims()[0]];
    x.linear(weight.reshape(shape), Some(bias))
}

fn to_product(x: Tensor<4>, [other, _]: [Tensor<1>; 2]) -> Tensor<2> {
    let other = other.reshape(x.dims());
    rows_of(x.matmul(other.transpose()))
}

fn to_conv(x: Var<4>, weight: Var<1>, bias: Option<Var<1>>, [size, stride]: [usize; 2]) -> Var<2> {
    let inputs = x.dims()[1];
    let outputs = weight.dims()[0] / (inputs * size * size);
    let geometry = Convolution {
        stride,
        padding: size / 2,
    };
    let weight = weight.reshape([outputs, inputs, size, size]);
    flat(x.conv2d(weight, bias, geometry))
}

fn to_layer_norm(x: Tensor<4>, [scale, bias]: [Tensor<1>; 2]) -> Tensor<2> {
    let x = rows_of(x);
    let row = [1, scale.dims()[0]];
    let centred = x.clone() - x.mean_dim(1);
    let variance = (centred.clone() * centred.clone()).mean_dim(1);
    let normed = centred * variance.add_scalar(1e-5).sqrt().recip();
    normed * scale.reshape(row) + bias.reshape(row)
}

fn to_attention(x: Tensor<4>, [other, _]: [Tensor<1>; 2]) -> Tensor<2> {
    let scores = x
        .clone()
        .matmul(other.reshape(x.dims()).transpose())
        .mul_scalar(0.25);
    let rows = x.dims()[2];
    let future = (0..rows * rows).map(|at| if at % rows > at / rows { -1e9 } else { 0.0 });
    let future = Tensor::new(future.collect(), [1, 1, rows, rows], &x.device());
    rows_of((scores + future).softmax().matmul(x))
}

fn to_slices(x: Tensor<4>, [other, _]: [Tensor<1>; 2]) -> Tensor<2> {
    let x = rows_of(x);
    let [samples, width] = x.dims();
    let other = other.reshape([samples, width]);
    let halves = [
        x.clone().slice_dim(1, width / 2..width),
        other.slice_dim(1, 0..width / 2),
        x.slice_dim(1, 0..width / 2),
    ];
    Tensor::cat(halves.to_vec(), 1)
}

fn trials() -> Vec<Trial> {
    use Operation::{Plain, Recorded};
    let trial = |name, samples, parameters, operation| Trial {
        name,
        samples,
        parameters,
        tolerance: F32,
        operation,
    };
    vec![
        trial(
            "linear, 64x784x512",
            [64, 1, 28, 28],
            [784 * 512, 512],
            Recorded(to_linear),
        ),
        trial(
            "linear, 8x64x10",
            [8, 1, 8, 8],
            [640, 10],
            Recorded(to_linear),
        ),
        trial(
            "batched product, 4x3x33x40",
            [4, 3, 33, 40],
            [4 * 3 * 33 * 40, 1],
            Plain(to_product),
        ),
        trial(
            "conv 3x3, 16 to 32",
            [8, 16, 14, 14],
            [32 * 16 * 9, 32],
            Recorded(|x, [w, b]| to_conv(x, w, Some(b), [3, 1])),
        ),
        trial(
            "conv 3x3, 1 to 16",
            [8, 1, 8, 8],
            [16 * 9, 16],
            Recorded(|x, [w, b]| to_conv(x, w, Some(b), [3, 1])),
        ),
        trial(
            "conv 3x3, stride 2, no bias",
            [4, 32, 16, 16],
            [64 * 32 * 9, 1],
            Recorded(|x, [w, _]| to_conv(x, w, None, [3, 2])),
        ),
        trial(
            "conv 1x1, stride 2, no bias",
            [4, 32, 16, 16],
            [64 * 32, 1],
            Recorded(|x, [w, _]| to_conv(x, w, None, [1, 2])),
        ),
        trial(
            "max_pool 2x2",
            [8, 16, 14, 14],
            [1, 1],
            Recorded(|x, _| flat(x.max_pool())),
        ),
        trial(
            "global mean",
            [8, 64, 4, 4],
            [1, 1],
            Recorded(|x, _| x.means()),
        ),
        trial(
            "batch norm",
            [8, 16, 7, 7],
            [16, 16],
            Recorded(|x, parameters| flat(x.batch_norm(parameters).0)),
        ),
        trial(
            "layer norm",
            [32, 1, 1, 384],
            [384, 384],
            Plain(to_layer_norm),
        ),
        trial(
            "causal attention",
            [2, 4, 32, 16],
            [2 * 4 * 32 * 16, 1],
            Plain(to_attention),
        ),
        trial(
            "log_softmax",
            [32, 1, 1, 1000],
            [1, 1],
            Recorded(|x, _| flat(x).log_softmax()),
        ),
        trial(
            "relu",
            [8, 16, 9, 9],
            [1, 1],
            Recorded(|x, _| flat(x).relu()),
        ),
        trial(
            "sums and products of sigmoid and tanh",
            [8, 16, 9, 9],
            [1, 1],
            Recorded(|x, _| {
                let x = flat(x);
                x.clone() + x.clone().sigmoid() * x.tanh()
            }),
        ),
        trial(
            "exp, log, softmax",
            [8, 4, 9, 9],
            [1, 1],
            Plain(|x, _| {
                let x = rows_of(x);
                x.clone().exp().add_scalar(1.0).log() + x.softmax()
            }),
        ),
        trial("slices and cat", [6, 1, 1, 50], [300, 1], Plain(to_slices)),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_matches_itself_and_bf16_is_within_tolerance() {
        for checked in smoke(&Device::Host) {
            assert!(checked.is_good(), "{checked:?}");
        }
    }

    #[test]
    fn differences_nans_and_panics_are_reported() {
        assert_eq!(difference(&[1.0, -4.0], &[1.5, -4.0]), Ok(0.125));
        assert!(difference(&[1.0], &[f32::NAN]).is_err());
        assert!(difference(&[1.0], &[]).is_err());
        let panics = catch_panic::<()>(|| panic!("no kernel"));
        assert_eq!(panics, Err("no kernel".to_owned()));
    }

    #[cfg(feature = "cube-cpu")]
    #[test]
    fn cubecl_cpu_matches_the_host() {
        let mut all = smoke(&Device::cube_cpu());
        all.retain(|checked| !checked.is_good());
        assert_eq!(all, []);
    }
}
