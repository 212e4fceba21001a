//! Smoke tests that compare a device with the host. Every operation that the built-in models use
//! runs forward and backward on seeded inputs. `muster doctor` runs these first on a GPU, to catch
//! kernels that fail to compile or give wrong results before training starts.

mod families;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use muster_tensor::{Convolution, Device, Indices, Tape, Tensor, Var};
use muster_trainer::rng::ParamRng;

/// The result of comparing one operation on the device and the host.
#[derive(Clone, Debug, PartialEq)]
pub struct OperationCheck {
    /// The operation and its sizes.
    pub name: &'static str,
    /// The largest difference from the host, relative to the largest magnitude in the host's
    /// result, or the reason that the comparison failed.
    pub difference: Result<f64, String>,
    /// The largest relative difference that rounding errors can explain.
    pub tolerance: f64,
}

impl OperationCheck {
    /// Whether the comparison succeeded and the difference is within the tolerance.
    #[must_use]
    pub fn is_within_tolerance(&self) -> bool {
        matches!(self.difference, Ok(difference) if difference <= self.tolerance)
    }
}

/// The result of comparing a device kernel with its host implementation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KernelCheck {
    /// A description of the kernel.
    pub name: &'static str,
    /// Whether the results are bitwise identical, or the reason that the comparison failed.
    pub is_identical: Result<bool, String>,
    /// The run time of the compiled kernel, including the copy of its result to the host.
    pub time: Duration,
}

/// Compares the kernels that update training state on `device` with their host implementations,
/// using `num_elements` values.
#[cfg(feature = "cube")]
#[must_use]
pub fn check_kernels(device: &Device, num_elements: usize) -> Vec<KernelCheck> {
    let result = catch_panic(|| Ok(muster_trainer::device::check::check(device, num_elements)));
    match result {
        Ok(kernels) => kernels
            .into_iter()
            .map(|kernel| KernelCheck {
                name: kernel.name,
                is_identical: kernel.is_identical,
                time: kernel.time,
            })
            .collect(),
        Err(reason) => vec![KernelCheck {
            name: "all kernels",
            is_identical: Err(reason),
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
    Differentiable(fn(Var<4>, [Var<1>; 2]) -> Var<2>),
    /// An operation without autodiff, for which only the output is compared.
    ForwardOnly(fn(Tensor<4>, [Tensor<1>; 2]) -> Tensor<2>),
}

/// An operation and its input sizes. The name also seeds the inputs.
struct TestCase {
    name: &'static str,
    input_shape: [usize; 4],
    parameter_lens: [usize; 2],
    tolerance: f64,
    operation: Operation,
}

/// The tolerance for f32. It covers summing hundreds of values in a different order, with a
/// rounding error of 6e-8 per operation, and GPU square roots and exponentials, which are accurate
/// to a few units in the last place.
const F32_TOLERANCE: f64 = 2e-5;

/// The tolerance for bf16, whose eight bits of precision give an error of 4e-3 per rounding.
const BF16_TOLERANCE: f64 = 2e-2;

/// Compares every operation on `device` with the host. Takes a few seconds, mostly to compile
/// kernels.
#[must_use]
pub fn smoke(device: &Device) -> Vec<OperationCheck> {
    let host = Device::Host;
    let mut results: Vec<OperationCheck> = test_cases()
        .iter()
        .map(|case| OperationCheck {
            name: case.name,
            difference: compare(case, &host, device),
            tolerance: case.tolerance,
        })
        .collect();
    results.push(OperationCheck {
        name: "embedding lookup",
        difference: compare_embedding_lookup(device),
        tolerance: 0.0,
    });
    results.push(OperationCheck {
        name: "bf16 matmul, 128x96x64",
        difference: compare_bf16_matmul(&host, device),
        tolerance: BF16_TOLERANCE,
    });
    if *device != host {
        results.extend(families::check(device));
    }
    results
}

fn compare(case: &TestCase, host: &Device, device: &Device) -> Result<f64, String> {
    let expected = run_case(case, host)?;
    let actual = run_case(case, device)?;
    relative_error(&expected, &actual)
}

/// Runs an operation and returns its output followed by its gradients.
fn run_case(case: &TestCase, device: &Device) -> Result<Vec<f32>, String> {
    catch_panic(|| {
        let samples = random_values(case.name, case.input_shape.iter().product());
        let samples = Tensor::new(samples, case.input_shape, device);
        let parameters = case.parameter_lens.map(|len| {
            let values = random_values(&format!("{} {len}", case.name), len);
            Tensor::new(values, [len], device)
        });
        let operation = match case.operation {
            Operation::ForwardOnly(operation) => return to_host(operation(samples, parameters)),
            Operation::Differentiable(operation) => operation,
        };
        let tape = Tape::default();
        let samples = tape.parameter(samples);
        let parameters = parameters.map(|values| tape.parameter(values));
        let result = operation(samples.clone(), parameters.clone());
        let mut values = to_host(result.value())?;
        let grad_output = random_values("weights", values.len());
        let grad_output = Tensor::new(grad_output, result.dims(), device);
        let mut gradients = result.backward(grad_output);
        if let Some(gradient) = gradients.take(&samples) {
            values.extend(to_host(gradient)?);
        }
        for parameter in parameters {
            if let Some(gradient) = gradients.take(&parameter) {
                values.extend(to_host(gradient)?);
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

fn to_host<const D: usize>(tensor: Tensor<D>) -> Result<Vec<f32>, String> {
    tensor.into_vec().map_err(|error| error.to_string())
}

/// Returns normally distributed values, seeded by `name`.
fn random_values(name: &str, len: usize) -> Vec<f32> {
    let mut values = vec![0.0; len];
    ParamRng::new(5, name).normal(&mut values);
    values
}

/// Returns the largest absolute difference, divided by the largest expected magnitude.
fn relative_error(expected: &[f32], actual: &[f32]) -> Result<f64, String> {
    if expected.len() != actual.len() {
        let expected = expected.len();
        let actual = actual.len();
        return Err(format!("{actual} values; the host has {expected}"));
    }
    let mut max_error = 0.0_f64;
    let mut max_magnitude = f64::MIN_POSITIVE;
    for (index, (&expected, &actual)) in expected.iter().zip(actual).enumerate() {
        if !actual.is_finite() {
            return Err(format!(
                "value {index} is {actual}; the host has {expected}"
            ));
        }
        max_magnitude = max_magnitude.max(f64::from(expected).abs());
        max_error = max_error.max((f64::from(expected) - f64::from(actual)).abs());
    }
    Ok(max_error / max_magnitude)
}

fn compare_embedding_lookup(device: &Device) -> Result<f64, String> {
    catch_panic(|| {
        let table = random_values("table", 300 * 17);
        let row_ids: Vec<u32> = (0..64).map(|i| i * 37 % 300).collect();
        let expected: Vec<f32> = row_ids
            .iter()
            .flat_map(|&row| table[row as usize * 17..][..17].iter().copied())
            .collect();
        let table = Tensor::new(table, [300, 17], device);
        let row_ids = Indices::new(row_ids, device);
        relative_error(&expected, &to_host(table.take_rows(&row_ids))?)
    })
}

fn compare_bf16_matmul(host: &Device, device: &Device) -> Result<f64, String> {
    let operands = |device: &Device| {
        let operand = |name, shape: [usize; 2]| {
            Tensor::new(random_values(name, shape[0] * shape[1]), shape, device)
        };
        [operand("left", [128, 96]), operand("right", [96, 64])]
    };
    let expected = catch_panic(|| {
        let [left, right] = operands(host);
        to_host(left.matmul(right))
    })?;
    let actual = catch_panic(|| {
        let [left, right] = operands(device).map(Tensor::into_bf16);
        to_host(left.matmul(right).into_f32())
    })?;
    relative_error(&expected, &actual)
}

/// Flattens each sample to one row.
fn flatten_var(x: Var<4>) -> Var<2> {
    let [samples, channels, height, width] = x.dims();
    x.reshape([samples, channels * height * width])
}

fn flatten_tensor(x: Tensor<4>) -> Tensor<2> {
    let [samples, channels, height, width] = x.dims();
    x.reshape([samples, channels * height * width])
}

fn linear(x: Var<4>, [weight, bias]: [Var<1>; 2]) -> Var<2> {
    let x = flatten_var(x);
    let shape = [x.dims()[1], bias.dims()[0]];
    x.linear(weight.reshape(shape), Some(bias))
}

fn batched_matmul(x: Tensor<4>, [other, _]: [Tensor<1>; 2]) -> Tensor<2> {
    let other = other.reshape(x.dims());
    flatten_tensor(x.matmul(other.transpose()))
}

fn conv2d(x: Var<4>, weight: Var<1>, bias: Option<Var<1>>, [size, stride]: [usize; 2]) -> Var<2> {
    let inputs = x.dims()[1];
    let outputs = weight.dims()[0] / (inputs * size * size);
    let geometry = Convolution {
        stride,
        padding: size / 2,
    };
    let weight = weight.reshape([outputs, inputs, size, size]);
    flatten_var(x.conv2d(weight, bias, geometry))
}

fn layer_norm(x: Tensor<4>, [scale, bias]: [Tensor<1>; 2]) -> Tensor<2> {
    let x = flatten_tensor(x);
    let row = [1, scale.dims()[0]];
    let centered = x.clone() - x.mean_dim(1);
    let variance = (centered.clone() * centered.clone()).mean_dim(1);
    let normed = centered * variance.add_scalar(1e-5).sqrt().recip();
    normed * scale.reshape(row) + bias.reshape(row)
}

fn causal_attention(x: Tensor<4>, [other, _]: [Tensor<1>; 2]) -> Tensor<2> {
    let scores = x
        .clone()
        .matmul(other.reshape(x.dims()).transpose())
        .mul_scalar(0.25);
    let seq_len = x.dims()[2];
    let causal_mask = (0..seq_len * seq_len).map(|index| {
        if index % seq_len > index / seq_len {
            -1e9
        } else {
            0.0
        }
    });
    let causal_mask = Tensor::new(causal_mask.collect(), [1, 1, seq_len, seq_len], &x.device());
    flatten_tensor((scores + causal_mask).softmax().matmul(x))
}

fn slice_and_concat(x: Tensor<4>, [other, _]: [Tensor<1>; 2]) -> Tensor<2> {
    let x = flatten_tensor(x);
    let [samples, width] = x.dims();
    let other = other.reshape([samples, width]);
    let halves = [
        x.clone().slice_dim(1, width / 2..width),
        other.slice_dim(1, 0..width / 2),
        x.slice_dim(1, 0..width / 2),
    ];
    Tensor::cat(halves.to_vec(), 1)
}

fn test_cases() -> Vec<TestCase> {
    use Operation::{Differentiable, ForwardOnly};
    let case = |name, input_shape, parameter_lens, operation| TestCase {
        name,
        input_shape,
        parameter_lens,
        tolerance: F32_TOLERANCE,
        operation,
    };
    vec![
        case(
            "linear, 64x784x512",
            [64, 1, 28, 28],
            [784 * 512, 512],
            Differentiable(linear),
        ),
        case(
            "linear, 8x64x10",
            [8, 1, 8, 8],
            [640, 10],
            Differentiable(linear),
        ),
        case(
            "batched product, 4x3x33x40",
            [4, 3, 33, 40],
            [4 * 3 * 33 * 40, 1],
            ForwardOnly(batched_matmul),
        ),
        case(
            "conv 3x3, 16 to 32",
            [8, 16, 14, 14],
            [32 * 16 * 9, 32],
            Differentiable(|x, [w, b]| conv2d(x, w, Some(b), [3, 1])),
        ),
        case(
            "conv 3x3, 1 to 16",
            [8, 1, 8, 8],
            [16 * 9, 16],
            Differentiable(|x, [w, b]| conv2d(x, w, Some(b), [3, 1])),
        ),
        case(
            "conv 3x3, stride 2, no bias",
            [4, 32, 16, 16],
            [64 * 32 * 9, 1],
            Differentiable(|x, [w, _]| conv2d(x, w, None, [3, 2])),
        ),
        case(
            "conv 1x1, stride 2, no bias",
            [4, 32, 16, 16],
            [64 * 32, 1],
            Differentiable(|x, [w, _]| conv2d(x, w, None, [1, 2])),
        ),
        case(
            "max_pool 2x2",
            [8, 16, 14, 14],
            [1, 1],
            Differentiable(|x, _| flatten_var(x.max_pool())),
        ),
        case(
            "global mean",
            [8, 64, 4, 4],
            [1, 1],
            Differentiable(|x, _| x.means()),
        ),
        case(
            "batch norm",
            [8, 16, 7, 7],
            [16, 16],
            Differentiable(|x, parameters| flatten_var(x.batch_norm(parameters).0)),
        ),
        case(
            "layer norm",
            [32, 1, 1, 384],
            [384, 384],
            ForwardOnly(layer_norm),
        ),
        case(
            "causal attention",
            [2, 4, 32, 16],
            [2 * 4 * 32 * 16, 1],
            ForwardOnly(causal_attention),
        ),
        case(
            "log_softmax",
            [32, 1, 1, 1000],
            [1, 1],
            Differentiable(|x, _| flatten_var(x).log_softmax()),
        ),
        case(
            "relu",
            [8, 16, 9, 9],
            [1, 1],
            Differentiable(|x, _| flatten_var(x).relu()),
        ),
        case(
            "sums and products of sigmoid and tanh",
            [8, 16, 9, 9],
            [1, 1],
            Differentiable(|x, _| {
                let x = flatten_var(x);
                x.clone() + x.clone().sigmoid() * x.tanh()
            }),
        ),
        case(
            "exp, log, softmax",
            [8, 4, 9, 9],
            [1, 1],
            ForwardOnly(|x, _| {
                let x = flatten_tensor(x);
                x.clone().exp().add_scalar(1.0).log() + x.softmax()
            }),
        ),
        case(
            "slices and cat",
            [6, 1, 1, 50],
            [300, 1],
            ForwardOnly(slice_and_concat),
        ),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_matches_itself_and_bf16_is_within_tolerance() {
        for result in smoke(&Device::Host) {
            assert!(result.is_within_tolerance(), "{result:?}");
        }
    }

    #[test]
    fn differences_nans_and_panics_are_reported() {
        assert_eq!(relative_error(&[1.0, -4.0], &[1.5, -4.0]), Ok(0.125));
        assert!(relative_error(&[1.0], &[f32::NAN]).is_err());
        assert!(relative_error(&[1.0], &[]).is_err());
        let panics = catch_panic::<()>(|| panic!("no kernel"));
        assert_eq!(panics, Err("no kernel".to_owned()));
    }

    #[cfg(feature = "cube-cpu")]
    #[test]
    fn cubecl_cpu_matches_the_host() {
        let mut results = smoke(&Device::cube_cpu());
        results.retain(|result| !result.is_within_tolerance());
        assert_eq!(results, []);
    }
}
