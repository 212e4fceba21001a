//! Checks that `MUSTER_CPU_FEATURES` and the number of threads change no result. Both are fixed when
//! a process starts, so each setting runs in a child process.

use std::hash::{DefaultHasher, Hasher as _};
use std::process::Command;

use muster_tensor::{CausalAttention, Convolution, Device, Tape, Tensor};

const CHILD_ENV_VAR: &str = "MUSTER_TENSOR_TEST_CHILD";

fn tensor<const D: usize>(shape: [usize; D]) -> Tensor<D> {
    let len: usize = shape.iter().product();
    let values = (0..len).map(|index| ((index * 7 + len) as f32).sin());
    Tensor::new(values.collect(), shape, &Device::Host)
}

fn print_hash<const D: usize>(name: &str, tensor: Tensor<D>) {
    let mut hasher = DefaultHasher::new();
    for value in tensor.into_vec().unwrap() {
        hasher.write_u32(value.to_bits());
    }
    println!("\nhash of {name}: {:x}", hasher.finish());
}

/// The entry point of the child processes. Does nothing in a normal test run.
#[test]
fn child_prints_its_hashes() {
    if std::env::var_os(CHILD_ENV_VAR).is_none() {
        return;
    }
    let qkv = tensor([1050, 531]).matmul_add(tensor([531, 333]), tensor([1, 333]));
    print_hash("linear", qkv.clone());
    let (output, saved) = CausalAttention::forward(qkv.clone(), 3, 150, None);
    print_hash(
        "attention gradient",
        saved.backward(tensor(output.dims()), output.clone()),
    );
    print_hash("attention", output);
    let weight = tensor([1, 333]);
    let (output, saved) = qkv.clone().layer_norm(&weight, &weight, 1e-5);
    print_hash("layer norm", output);
    print_hash(
        "layer norm gradient",
        saved.backward(qkv.clone(), &weight).0,
    );
    let (output, derivative) = qkv.clone().gelu_with_derivative();
    print_hash("gelu", output * derivative);
    print_hash("softmax", qkv.clone().softmax());
    print_hash("sums", qkv.clone().sum_dim(0) + qkv.sum_dim(1));

    let tape = Tape::default();
    let images = tape.parameter(tensor([9, 13, 21, 19]));
    let kernels = tape.parameter(tensor([23, 13, 3, 3]));
    let geometry = Convolution {
        stride: 1,
        padding: 1,
    };
    let maps = images.clone().conv2d(kernels.clone(), None, geometry);
    print_hash("convolution", maps.value());
    let maps = maps.reshape([9, 23 * 21 * 19]);
    let gradient = tensor(maps.dims());
    let mut gradients = maps.backward(gradient);
    print_hash("image gradient", gradients.take(&images).unwrap());
    print_hash("kernel gradient", gradients.take(&kernels).unwrap());
}

fn child_hashes(features: &str, num_threads: usize) -> Vec<String> {
    let output = Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "instruction_sets::child_prints_its_hashes",
            "--nocapture",
        ])
        .env(CHILD_ENV_VAR, "1")
        .env("MUSTER_CPU_FEATURES", features)
        .env("RAYON_NUM_THREADS", num_threads.to_string())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    let hashes = text.lines().filter(|line| line.starts_with("hash of "));
    hashes.map(str::to_owned).collect()
}

#[test]
fn results_do_not_depend_on_the_instruction_set_or_threads() {
    let expected = child_hashes("native", 1);
    assert_eq!(expected.len(), 11, "{expected:?}");
    for (features, num_threads) in [("native", 3), ("avx2", 1), ("avx2", 4)] {
        let actual = child_hashes(features, num_threads);
        assert_eq!(actual, expected, "{features}, {num_threads} threads");
    }
}
