//! Computes the canary, a hash that fingerprints a machine's floating-point behaviour. It covers a
//! small, fixed computation whose operations can give different results on different machines.
//! Machines with the same build and kind of hardware produce the same hash. No model is involved.
//!
//! Without AVX2, matrix products vary with the size of the CPU's L1 cache. `exp`, `log` and `tanh`
//! vary with the C library. On a given machine, the hash does not depend on the number of threads.

use muster_tensor::{Convolution, Device, Tape, Tensor, Var};

/// Returns the BLAKE3 hash of every result and gradient of the computation, encoded as
/// little-endian f32. Takes a few milliseconds.
#[must_use]
pub fn canary() -> [u8; 32] {
    let mut canary = Canary {
        rng: Lcg(0x4d75_7374_6572_0001),
        hasher: blake3::Hasher::new(),
    };
    canary.hash_matmuls();
    canary.hash_convolutions();
    canary.hash_elementwise();
    canary.hash_layer_norm();
    *canary.hasher.finalize().as_bytes()
}

/// Returns [`canary`] as a hex string.
#[must_use]
pub fn canary_hex() -> String {
    blake3::Hash::from(canary()).to_hex().to_string()
}

struct Canary {
    rng: Lcg,
    hasher: blake3::Hasher,
}

impl Canary {
    /// Hashes three matrix products: a deep one, a tall one and a wide one. The deep one has more
    /// than 64 rows, because only then does gemm's block size follow the L1 cache.
    fn hash_matmuls(&mut self) {
        for [rows, inner, columns] in [[65, 1100, 9], [130, 70, 5], [3, 33, 260]] {
            let tape = Tape::default();
            let a = tape.parameter(self.random_tensor([rows, inner]));
            let b = tape.parameter(self.random_tensor([inner, columns]));
            let bias = tape.parameter(self.random_tensor([columns]));
            let mut gradients = self.backward(a.clone().linear(b.clone(), Some(bias.clone())));
            self.hash_tensor(gradients.take(&a));
            self.hash_tensor(gradients.take(&b));
            self.hash_tensor(gradients.take(&bias));
        }
    }

    /// Hashes a single-channel and a multi-channel convolution, which take different code paths,
    /// each followed by pooling.
    fn hash_convolutions(&mut self) {
        for channels in [1, 12] {
            let tape = Tape::default();
            let images = tape.parameter(self.random_tensor([3, channels, 10, 10]));
            let kernels = tape.parameter(self.random_tensor([20, channels, 3, 3]));
            let bias = tape.parameter(self.random_tensor([20]));
            let geometry = Convolution {
                stride: 1,
                padding: 1,
            };
            let maps = images
                .clone()
                .conv2d(kernels.clone(), Some(bias.clone()), geometry);
            let maps = maps.relu().max_pool().reshape([3, 20 * 25]);
            let mut gradients = self.backward(maps);
            self.hash_tensor(gradients.take(&images));
            self.hash_tensor(gradients.take(&kernels));
            self.hash_tensor(gradients.take(&bias));
        }
    }

    /// Hashes exponentials and the other functions that come from the C library.
    fn hash_elementwise(&mut self) {
        let differentiable: [fn(Var<2>) -> Var<2>; 3] = [Var::log_softmax, Var::sigmoid, Var::tanh];
        for function in differentiable {
            let tape = Tape::default();
            let x = tape.parameter(self.random_tensor([7, 43]).mul_scalar(4.0));
            let mut gradients = self.backward(function(x.clone()));
            self.hash_tensor(gradients.take(&x));
        }
        let functions: [fn(Tensor<2>) -> Tensor<2>; 3] =
            [Tensor::softmax, Tensor::exp, |x| (x.clone() * x).log()];
        for function in functions {
            let x = self.random_tensor([7, 43]).mul_scalar(4.0);
            self.hash_tensor(Some(function(x)));
        }
    }

    /// Hashes a layer norm built from primitive operations.
    fn hash_layer_norm(&mut self) {
        let x = self.random_tensor([6, 75]);
        let centered = x.clone() - x.mean_dim(1);
        let variance = (centered.clone() * centered.clone()).mean_dim(1);
        self.hash_tensor(Some(centered / variance.add_scalar(1e-5).sqrt()));
    }

    /// Returns a tensor of deterministic values in `[-1, 1)`.
    fn random_tensor<const D: usize>(&mut self, shape: [usize; D]) -> Tensor<D> {
        let values = self.rng.next_values(shape.iter().product());
        Tensor::new(values, shape, &Device::Host)
    }

    /// Hashes `result`, then runs the backward pass with a different gradient for each element.
    fn backward(&mut self, result: Var<2>) -> muster_tensor::Gradients {
        self.hash_tensor(Some(result.value()));
        let gradient = self.random_tensor(result.dims());
        result.backward(gradient)
    }

    /// Adds a tensor's values to the hash. Panics on `None`, because every canary parameter has a
    /// gradient.
    fn hash_tensor<const D: usize>(&mut self, tensor: Option<Tensor<D>>) {
        let values = tensor
            .expect("invariant: every canary parameter has a gradient")
            .into_vec()
            .expect("invariant: a tensor on the host can be read");
        // One long update is several times faster than one for each value.
        let mut bytes = Vec::with_capacity(size_of_val(&values[..]));
        for value in values {
            bytes.extend_from_slice(&value.to_le_bytes());
        }
        self.hasher.update(&bytes);
    }
}

/// Pseudorandom numbers that are identical on every machine: the upper bits of a linear
/// congruential generator (Knuth's MMIX constants), scaled by a power of two.
struct Lcg(u64);

impl Lcg {
    fn next_values(&mut self, count: usize) -> Vec<f32> {
        let mut next = || {
            self.0 = self
                .0
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (self.0 >> 40) as f32 * 2.0_f32.powi(-23) - 1.0
        };
        (0..count).map(|_| next()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canary_is_deterministic_within_a_process() {
        assert_eq!(canary(), canary());
        assert_eq!(canary_hex().len(), 64);
    }

    #[test]
    fn generated_numbers_are_in_range_and_vary() {
        let numbers = Lcg(1).next_values(1000);
        assert!(numbers.iter().all(|number| (-1.0..1.0).contains(number)));
        assert!(numbers.windows(2).all(|pair| pair[0] != pair[1]));
    }
}
