//! Determinism tests. Every operation that the networks use must give bitwise-identical results and
//! gradients with 1, 2 and 4 threads, at several parameter offsets in the flat parameter buffer,
//! and after unrelated work. The gradients of whole models are checked too, on several shards, and
//! so is the canary (the hash that fingerprints a machine's floating-point behaviour).
//!
//! The thread count is fixed per process, so the test runs its own binary with different thread
//! counts and compares the output of the child processes.

use std::collections::BTreeMap;
use std::process::Command;
use std::sync::Mutex;

use muster_tensor::{Convolution, Device, Tape, Tensor, Var};
use muster_trainer::rng::{ParamRng, ShardRng};
use muster_trainer::{Batch, FlatParams, Learner};

use crate::common::{batch, cnn, gpt, hash, learner, mlp, resnet, windows};

/// Environment variable that makes a child process print its hashes. Its value selects whether the
/// child does unrelated work first.
const CHILD_ENV_VAR: &str = "MUSTER_TEST_BITS_CHILD";

/// Buffer offsets, in elements, at which an operation's parameters are placed.
const OFFSETS: [usize; 4] = [0, 1, 7, 1023];

/// An operation on samples and parameters. The parameters are views into a parameter buffer.
type Operation = fn(Var<4>, &[Var<1>]) -> Var<2>;

/// Returns the name, sample shape, parameter lengths and function of each operation. Each appears
/// at the size of the digits example, and at a size large enough to use several threads.
fn operations() -> Vec<(&'static str, [usize; 4], Vec<usize>, Operation)> {
    fn flatten(x: Var<4>) -> Var<2> {
        let [samples, channels, height, width] = x.dims();
        x.reshape([samples, channels * height * width])
    }
    fn linear(x: Var<4>, p: &[Var<1>]) -> Var<2> {
        let x = flatten(x);
        let shape = [x.dims()[1], p[1].dims()[0]];
        x.linear(p[0].clone().reshape(shape), Some(p[1].clone()))
    }
    fn conv(x: Var<4>, p: &[Var<1>]) -> Var<2> {
        let inputs = x.dims()[1];
        let outputs = p[1].dims()[0];
        let kernels = p[0].clone().reshape([outputs, inputs, 3, 3]);
        let geometry = Convolution {
            stride: 1,
            padding: 1,
        };
        flatten(x.conv2d(kernels, Some(p[1].clone()), geometry))
    }
    fn strided_conv(x: Var<4>, p: &[Var<1>]) -> Var<2> {
        let inputs = x.dims()[1];
        let outputs = p[0].dims()[0] / (9 * inputs);
        let kernels = p[0].clone().reshape([outputs, inputs, 3, 3]);
        let geometry = Convolution {
            stride: 2,
            padding: 1,
        };
        flatten(x.conv2d(kernels, None, geometry))
    }
    fn batch_norm(x: Var<4>, p: &[Var<1>]) -> Var<2> {
        flatten(x.batch_norm([p[0].clone(), p[1].clone()]).0)
    }
    fn global_mean(x: Var<4>, _: &[Var<1>]) -> Var<2> {
        x.means()
    }
    fn pool(x: Var<4>, _: &[Var<1>]) -> Var<2> {
        flatten(x.max_pool())
    }
    fn relu(x: Var<4>, _: &[Var<1>]) -> Var<2> {
        flatten(x).relu()
    }
    fn log_softmax(x: Var<4>, _: &[Var<1>]) -> Var<2> {
        flatten(x).log_softmax()
    }
    fn mask(x: Var<4>, p: &[Var<1>]) -> Var<2> {
        let x = flatten(x);
        let shape = x.dims();
        x * p[0].clone().reshape(shape)
    }
    fn gates(x: Var<4>, _: &[Var<1>]) -> Var<2> {
        let x = flatten(x);
        let half = x.dims()[1] / 2;
        let gate = x.clone().slice_dim(1, 0..half).sigmoid();
        gate.clone() + gate * x.slice_dim(1, half..2 * half).tanh()
    }
    vec![
        ("linear, digits", [8, 1, 8, 8], vec![64 * 16, 16], linear),
        (
            "linear, large",
            [64, 1, 28, 28],
            vec![784 * 512, 512],
            linear,
        ),
        ("conv2d, digits", [8, 1, 8, 8], vec![16 * 9, 16], conv),
        (
            "conv2d, digits, second",
            [8, 16, 4, 4],
            vec![32 * 16 * 9, 32],
            conv,
        ),
        (
            "conv2d, large",
            [16, 16, 28, 28],
            vec![32 * 16 * 9, 32],
            conv,
        ),
        ("strided, digits", [8, 3, 8, 8], vec![8 * 27], strided_conv),
        (
            "strided, large",
            [16, 16, 32, 32],
            vec![32 * 16 * 9],
            strided_conv,
        ),
        ("batch norm, digits", [8, 3, 8, 8], vec![3, 3], batch_norm),
        (
            "batch norm, large",
            [16, 32, 32, 32],
            vec![32, 32],
            batch_norm,
        ),
        ("means, digits", [8, 16, 4, 4], vec![], global_mean),
        ("means, large", [32, 64, 28, 28], vec![], global_mean),
        ("max_pool2d, digits", [8, 16, 8, 8], vec![], pool),
        ("max_pool2d, large", [32, 32, 28, 28], vec![], pool),
        ("relu, digits", [8, 16, 8, 8], vec![], relu),
        ("relu, large", [32, 32, 28, 28], vec![], relu),
        ("log_softmax, digits", [8, 1, 1, 10], vec![], log_softmax),
        ("log_softmax, large", [512, 1, 1, 1000], vec![], log_softmax),
        ("mask, digits", [8, 1, 8, 8], vec![8 * 64], mask),
        ("mask, large", [64, 16, 16, 16], vec![64 * 4096], mask),
        ("gates, digits", [8, 1, 8, 8], vec![], gates),
        ("gates, large", [64, 16, 16, 16], vec![], gates),
    ]
}

/// Returns normally distributed values. They are cached, because every offset uses the same ones.
fn random_values(name: &str, len: usize) -> Vec<f32> {
    type Cache = BTreeMap<(String, usize), Vec<f32>>;
    static CACHE: Mutex<Cache> = Mutex::new(BTreeMap::new());
    let mut cache = CACHE.lock().expect("no panic");
    let values = cache.entry((name.to_owned(), len)).or_insert_with(|| {
        let mut values = vec![0.0; len];
        ParamRng::new(5, name).normal(&mut values);
        values
    });
    values.clone()
}

/// Hashes an operation's result and all its gradients, with the parameters at `offset`.
fn operation_hash(
    (name, shape, lengths, operation): &(&str, [usize; 4], Vec<usize>, Operation),
    offset: usize,
) -> String {
    let mut flat_params = vec![0.25; offset];
    for (i, &len) in lengths.iter().enumerate() {
        flat_params.extend(random_values(&format!("{name} {i}"), len));
    }
    flat_params.extend([0.5; 3]);
    let buffer_len = flat_params.len();
    let buffer = Tensor::new(flat_params, [buffer_len], &Device::Host);
    let tape = Tape::default();
    let mut start = offset;
    let parameters: Vec<Var<1>> = lengths
        .iter()
        .map(|&len| {
            let view = buffer.clone().slice_dim(0, start..start + len);
            start += len;
            tape.parameter(view)
        })
        .collect();
    let samples = random_values(name, shape.iter().product());
    let samples = tape.parameter(Tensor::new(samples, *shape, &Device::Host));

    let result = operation(samples.clone(), &parameters);
    let mut values = result.value().into_vec().expect("readable");
    let grad_output = random_values("weights", values.len());
    let grad_output = Tensor::new(grad_output, result.dims(), &Device::Host);
    let mut gradients = result.backward(grad_output);
    let gradient = gradients
        .take(&samples)
        .expect("the samples have a gradient");
    values.extend(gradient.into_vec().expect("readable"));
    for parameter in parameters {
        let gradient = gradients
            .take(&parameter)
            .expect("every parameter has a gradient");
        values.extend(gradient.into_vec().expect("readable"));
    }
    hash(&values)
}

/// Hashes a shard's gradient and loss.
fn gradient_hash(
    learner: &mut dyn Learner,
    samples: BatchGenerator,
    flat_params: &FlatParams,
    shard: u64,
) -> String {
    let layout = learner.layout();
    let mut out = vec![f32::NAN; layout.len()];
    let batch = samples(&format!("shard {shard}"), 8);
    let rng = ShardRng::new(1, 2, shard as u32);
    let metrics = learner
        .contribute(flat_params, &batch, &rng, &mut out)
        .expect("a valid batch");
    format!("{} {:016x}", hash(&out), metrics.sums["loss"].to_bits())
}

/// Generates a batch from a seed name and a sample count.
type BatchGenerator = fn(&str, usize) -> Batch;

fn digit_batch(name: &str, samples: usize) -> Batch {
    batch(name, samples, &[1, 8, 8], 10)
}

fn token_batch(name: &str, samples: usize) -> Batch {
    windows(name, samples, 64, 256)
}

fn learners() -> Vec<(&'static str, Box<dyn Learner>, BatchGenerator)> {
    let gpt = gpt([2, 4, 64, 64], 0.25);
    vec![
        (
            "cnn",
            learner(&cnn(&[16, 32], 64, 0.25), &[1, 8, 8], 10),
            digit_batch,
        ),
        (
            "mlp",
            learner(&mlp(&[64, 32], 0.25), &[1, 8, 8], 10),
            digit_batch,
        ),
        ("resnet", learner(&resnet(8), &[1, 8, 8], 10), digit_batch),
        ("gpt", learner(&gpt, &[64], 256), token_batch),
    ]
}

/// Returns the hashes that must match across all child processes, one per line.
fn report() -> String {
    let mut lines = vec![format!("canary {}", muster_models::canary_hex())];
    for operation in operations() {
        for offset in OFFSETS {
            lines.push(format!(
                "{} at {offset}: {}",
                operation.0,
                operation_hash(&operation, offset)
            ));
        }
    }
    for (name, mut learner, samples) in learners() {
        let flat_params = FlatParams::Host(learner.init(7));
        for shard in 0..3 {
            lines.push(format!(
                "{name} {shard}: {}",
                gradient_hash(&mut *learner, samples, &flat_params, shard)
            ));
        }
    }
    lines.join("\n")
}

/// Runs unrelated work, whose side effects on threads and allocations must not change any result.
fn run_unrelated_work() {
    let noise = Tensor::new(random_values("noise", 300 * 300), [300, 300], &Device::Host);
    let _ = noise.clone().matmul(noise).into_vec();
    let mut other = learner(&cnn(&[5], 9, 0.5), &[1, 8, 8], 10);
    let flat_params = FlatParams::Host(other.init(3));
    gradient_hash(&mut *other, digit_batch, &flat_params, 77);
}

fn child_report(threads: usize, other_work_first: bool) -> String {
    let program = std::env::current_exe().expect("the path of the test binary");
    let output = Command::new(program)
        .args([
            "--exact",
            "determinism::child_prints_its_hashes",
            "--nocapture",
            "--test-threads=1",
        ])
        .env("RAYON_NUM_THREADS", threads.to_string())
        .env(
            CHILD_ENV_VAR,
            if other_work_first {
                "after other work"
            } else {
                "immediately"
            },
        )
        .output()
        .expect("the child process starts");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let text = String::from_utf8(output.stdout).expect("UTF-8 output");
    let (_, rest) = text.split_once("BEGIN\n").expect("the start of the report");
    rest.split_once("\nEND")
        .expect("the end of the report")
        .0
        .to_owned()
}

/// The entry point of the child processes. Does nothing in a normal test run.
#[test]
fn child_prints_its_hashes() {
    let Ok(mode) = std::env::var(CHILD_ENV_VAR) else {
        return;
    };
    if mode == "after other work" {
        run_unrelated_work();
    }
    println!("\nBEGIN\n{}\nEND", report());
}

#[test]
fn results_do_not_depend_on_threads_or_earlier_work() {
    let reference = child_report(1, false);
    assert!(reference.lines().count() > 60, "{reference}");
    for (threads, other_work_first) in [(2, false), (4, false), (4, true)] {
        let actual = child_report(threads, other_work_first);
        for (expected, actual) in reference.lines().zip(actual.lines()) {
            assert_eq!(
                expected, actual,
                "{threads} threads, other work first: {other_work_first}"
            );
        }
        assert_eq!(reference.lines().count(), actual.lines().count());
    }
}

#[test]
fn results_do_not_depend_on_the_parameter_offset() {
    let mut seen = std::collections::BTreeSet::new();
    for operation in operations() {
        let hashes = OFFSETS.map(|offset| operation_hash(&operation, offset));
        assert!(
            hashes.iter().all(|hash| *hash == hashes[0]),
            "{}: {hashes:?}",
            operation.0
        );
        seen.insert(hashes[0].clone());
    }
    assert_eq!(
        seen.len(),
        operations().len(),
        "different operations must have different hashes"
    );
}

#[test]
fn gradient_is_unchanged_after_other_shards_and_evaluations() {
    for (name, mut learner, samples) in learners() {
        let flat_params = FlatParams::Host(learner.init(7));
        let first = gradient_hash(&mut *learner, samples, &flat_params, 0);
        assert_ne!(
            first,
            gradient_hash(&mut *learner, samples, &flat_params, 1),
            "{name}: shards differ"
        );
        let other = FlatParams::Host(learner.init(8));
        assert_ne!(
            first,
            gradient_hash(&mut *learner, samples, &other, 0),
            "{name}: parameters differ"
        );
        learner
            .evaluate(&other, &samples("evaluation", 33))
            .expect("a valid batch");
        run_unrelated_work();
        assert_eq!(
            first,
            gradient_hash(&mut *learner, samples, &flat_params, 0),
            "{name}"
        );
        // A new learner gives the same result as one that has already been used.
        let (_, mut fresh, _) = learners()
            .into_iter()
            .find(|(other, _, _)| *other == name)
            .expect("a learner with this name");
        assert_eq!(
            first,
            gradient_hash(&mut *fresh, samples, &flat_params, 0),
            "{name}"
        );
    }
}
