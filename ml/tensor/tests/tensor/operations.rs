//! Compares host operations with naive reference loops. The inputs are small integers, whose sums
//! and products are exact, so results can be compared exactly regardless of the summation order.

use muster_tensor::{Convolution, Device, Indices, Tape, Tensor, Var};
use proptest::prelude::*;

/// Returns seeded pseudorandom integers from -4 to 4.
fn numbers(len: usize, mut seed: u64) -> Vec<f32> {
    let mut next = || {
        seed = seed
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        ((seed >> 40) % 9) as f32 - 4.0
    };
    (0..len).map(|_| next()).collect()
}

fn tensor<const D: usize>(shape: [usize; D], seed: u64) -> Tensor<D> {
    Tensor::new(numbers(shape.iter().product(), seed), shape, &Device::Host)
}

fn values<const D: usize>(tensor: &Tensor<D>) -> Vec<f32> {
    tensor.clone().into_vec().unwrap()
}

/// Returns the element at the given coordinates of a row-major array.
fn element_at<const D: usize>(values: &[f32], shape: [usize; D], coords: [usize; D]) -> f32 {
    let index = shape
        .iter()
        .zip(coords)
        .fold(0, |index, (size, position)| index * size + position);
    values[index]
}

/// Returns all coordinates of a shape in row-major order.
fn all_coords<const D: usize>(shape: [usize; D]) -> impl Iterator<Item = [usize; D]> {
    (0..shape.iter().product()).map(move |mut index| {
        let mut coords = [0; D];
        for dim in (0..D).rev() {
            coords[dim] = index % shape[dim];
            index /= shape[dim];
        }
        coords
    })
}

/// Returns a non-contiguous tensor: a slice of a transposed one.
fn view(shape: [usize; 3], seed: u64) -> Tensor<3> {
    let [a, b, c] = shape;
    tensor([c, b + 2, a], seed)
        .swap_dims(0, 2)
        .slice_dim(1, 1..b + 1)
}

proptest! {
    #[test]
    fn elementwise_operations_broadcast_strided_views(
        shape in [1usize..5, 1usize..5, 1usize..20],
        broadcasts in [any::<bool>(), any::<bool>(), any::<bool>()],
        seed in any::<u64>(),
    ) {
        let mut reduced_shape = shape;
        for (size, broadcasts) in reduced_shape.iter_mut().zip(broadcasts) {
            *size = if broadcasts { 1 } else { *size };
        }
        let left = view(shape, seed);
        let right = view(reduced_shape, !seed);
        let l = values(&left);
        let r = values(&right);
        let pairs = all_coords(shape).map(|coords| {
            let mut other = coords;
            other.iter_mut().zip(reduced_shape).for_each(|(position, size)| *position %= size);
            (element_at(&l, shape, coords), element_at(&r, reduced_shape, other))
        });
        let pairs: Vec<_> = pairs.collect();
        let apply = |function: fn(f32, f32) -> f32| -> Vec<f32> {
            pairs.iter().map(|(left, right)| function(*left, *right)).collect()
        };
        prop_assert_eq!(values(&(left.clone() + right.clone())), apply(|x, y| x + y));
        prop_assert_eq!(values(&(left.clone() - right.clone())), apply(|x, y| x - y));
        prop_assert_eq!(values(&(right.clone() - left.clone())), apply(|x, y| y - x));
        prop_assert_eq!(values(&(left * right)), apply(|x, y| x * y));
    }

    #[test]
    fn sums_along_each_dimension_match_the_reference(
        shape in [1usize..5, 1usize..300, 1usize..5],
        is_view in any::<bool>(),
        seed in any::<u64>(),
    ) {
        let x = if is_view { view(shape, seed) } else { tensor(shape, seed) };
        let elements = values(&x);
        for dim in 0..3 {
            let mut reduced_shape = shape;
            reduced_shape[dim] = 1;
            let sums = all_coords(reduced_shape).map(|coords| {
                let terms = (0..shape[dim]).map(|index| {
                    let mut coords = coords;
                    coords[dim] = index;
                    element_at(&elements, shape, coords)
                });
                terms.sum::<f32>()
            });
            prop_assert_eq!(values(&x.clone().sum_dim(dim)), sums.collect::<Vec<_>>());
        }
    }

    #[test]
    fn matmul_of_strided_views_matches_the_reference(
        sizes in [1usize..4, 1usize..40, 1usize..70, 1usize..40],
        transposed in [any::<bool>(), any::<bool>()],
        seed in any::<u64>(),
    ) {
        let [batch, rows, inner, columns] = sizes;
        let factor = |[rows, columns]: [usize; 2], is_transposed: bool, seed| {
            if is_transposed { tensor([batch, columns, rows], seed).transpose() } else { tensor([batch, rows, columns], seed) }
        };
        let left = factor([rows, inner], transposed[0], seed);
        let right = factor([inner, columns], transposed[1], !seed);
        let l = values(&left);
        let r = values(&right);
        let expected = all_coords([batch, rows, columns]).map(|[index, row, column]| {
            let products = (0..inner).map(|k| {
                element_at(&l, [batch, rows, inner], [index, row, k])
                    * element_at(&r, [batch, inner, columns], [index, k, column])
            });
            products.sum::<f32>()
        });
        prop_assert_eq!(values(&left.matmul(right)), expected.collect::<Vec<_>>());
    }

    /// Covers every convolution code path: few and many channels, with and without padding.
    #[test]
    fn convolutions_and_their_gradients_match_the_reference(
        // Either many channels, or image sizes for which a tile is a few rows or several images.
        (images, channels, sides) in prop_oneof![
            (1usize..7, [1usize..40, 1usize..20], [1usize..9, 1usize..9]),
            (1usize..7, [1usize..3, 1usize..3], [6usize..50, 6usize..50]),
        ],
        kernel in prop::sample::select(vec![1usize, 3]),
        stride in 1usize..3,
        seed in any::<u64>(),
    ) {
        let [inputs, outputs] = channels;
        let [height, width] = sides;
        let padding = kernel / 2;
        let [out_height, out_width] = sides.map(|side| (side - 1) / stride + 1);
        let tape = Tape::default();
        let x = tape.parameter(tensor([images, inputs, height, width], seed));
        let weight = tape.parameter(tensor([outputs, inputs, kernel, kernel], !seed));
        let bias = tape.parameter(tensor([outputs], seed / 3));
        let maps = x.clone().conv2d(weight.clone(), Some(bias.clone()), Convolution { stride, padding });
        prop_assert_eq!(maps.dims(), [images, outputs, out_height, out_width]);

        let pixels = values(&x.value());
        let kernels = values(&weight.value());
        let biases = values(&bias.value());
        let gradient = numbers(images * outputs * out_height * out_width, seed / 7);
        let mut expected = Vec::new();
        let mut pixel_gradients = vec![0.0; pixels.len()];
        let mut kernel_gradients = vec![0.0; kernels.len()];
        let mut bias_gradients = vec![0.0; outputs];
        let results = all_coords([images, outputs, out_height, out_width]).zip(&gradient);
        for ([image, output, y, x], gradient) in results {
            let mut sum = biases[output];
            bias_gradients[output] += gradient;
            for [input, tap_y, tap_x] in all_coords([inputs, kernel, kernel]) {
                let y = y * stride + tap_y;
                let x = x * stride + tap_x;
                let is_inside = y >= padding && x >= padding && y - padding < height && x - padding < width;
                if is_inside {
                    let pixel = ((image * inputs + input) * height + y - padding) * width + x - padding;
                    let tap = ((output * inputs + input) * kernel + tap_y) * kernel + tap_x;
                    sum += pixels[pixel] * kernels[tap];
                    pixel_gradients[pixel] += kernels[tap] * gradient;
                    kernel_gradients[tap] += pixels[pixel] * gradient;
                }
            }
            expected.push(sum);
        }
        prop_assert_eq!(values(&maps.value()), expected);
        let rows = [images, outputs * out_height * out_width];
        let mut gradients = maps.reshape(rows).backward(Tensor::new(gradient, rows, &Device::Host));
        prop_assert_eq!(values(&gradients.take(&x).unwrap()), pixel_gradients);
        prop_assert_eq!(values(&gradients.take(&weight).unwrap()), kernel_gradients);
        prop_assert_eq!(values(&gradients.take(&bias).unwrap()), bias_gradients);
    }
}

#[test]
fn max_pool_picks_the_first_tie_and_propagates_nan() {
    // Two 2x2 windows, plus a last row and column that are ignored.
    let image = vec![
        1.0,
        1.0,
        f32::NAN,
        5.0,
        9.0, //
        0.0,
        1.0,
        7.0,
        8.0,
        9.0, //
        9.0,
        9.0,
        9.0,
        9.0,
        9.0,
    ];
    let tape = Tape::default();
    let x = tape.parameter(Tensor::new(image, [1, 1, 3, 5], &Device::Host));
    let pooled = x.clone().max_pool();
    assert_eq!(pooled.dims(), [1, 1, 1, 2]);
    let actual = values(&pooled.value());
    assert!(actual[0] == 1.0 && actual[1].is_nan(), "{actual:?}");
    let gradient = Tensor::new(vec![2.0, 3.0], [1, 2], &Device::Host);
    let mut gradients = pooled.reshape([1, 2]).backward(gradient);
    let mut expected = vec![0.0; 15];
    expected[0] = 2.0;
    expected[2] = 3.0;
    assert_eq!(values(&gradients.take(&x).unwrap()), expected);
}

#[test]
fn gradients_accumulate_when_a_value_is_used_twice() {
    let tape = Tape::default();
    let x = tape.parameter(tensor([2, 3], 1));
    let other = tape.parameter(tensor([2, 3], 2));
    let unused = tape.parameter(tensor([2, 3], 3));
    let sum = x.clone() * other.clone() + x.clone().slice_dim(0, 0..2).relu();
    let mut gradients = sum
        .clone()
        .backward(Tensor::new(vec![1.0; 6], [2, 3], &Device::Host));
    let xs = values(&x.value());
    let others = values(&other.value());
    let expected = xs.iter().zip(&others);
    let expected: Vec<f32> = expected
        .map(|(x, other)| other + f32::from(u8::from(*x > 0.0)))
        .collect();
    assert_eq!(values(&gradients.take(&x).unwrap()), expected);
    assert_eq!(values(&gradients.take(&other).unwrap()), xs);
    assert!(gradients.take(&unused).is_none() && gradients.take(&x).is_none());
}

#[test]
fn activation_gradients_match_finite_differences() {
    type Function = (fn(Var<2>) -> Var<2>, fn(f64) -> f64);
    let functions: [Function; 2] = [
        (Var::sigmoid, |x| 1.0 / (1.0 + (-x).exp())),
        (Var::tanh, f64::tanh),
    ];
    let points: Vec<f32> = (-40..=40).map(|position| position as f32 / 8.0).collect();
    let row = [1, points.len()];
    for (function, expected) in functions {
        let tape = Tape::default();
        let x = tape.parameter(Tensor::new(points.clone(), row, &Device::Host));
        let y = function(x.clone());
        let actual = values(&y.value());
        let mut gradients = y.backward(Tensor::new(vec![1.0; points.len()], row, &Device::Host));
        let slopes = values(&gradients.take(&x).unwrap());
        for ((x, y), slope) in points.iter().zip(actual).zip(slopes) {
            let x = f64::from(*x);
            let expected_slope = (expected(x + 1e-5) - expected(x - 1e-5)) / 2e-5;
            // The tolerance allows a few rounding errors on values up to 1.
            assert!((f64::from(y) - expected(x)).abs() < 3e-7, "{x}: {y}");
            assert!(
                (f64::from(slope) - expected_slope).abs() < 3e-7,
                "{x}: {slope}"
            );
        }
    }
}

#[test]
fn gather_and_scatter_use_the_given_indices() {
    let table = tensor([5, 3], 9);
    let elements = values(&table);
    let indices = |indices: &[u32]| Indices::new(indices.to_vec(), &Device::Host);
    let gathered = table.clone().take_rows(&indices(&[4, 0, 4]));
    assert_eq!(
        values(&gathered),
        [&elements[12..], &elements[..3], &elements[12..]].concat()
    );
    let added = table.clone().add_rows(&indices(&[1]), tensor([1, 3], 4));
    let row = numbers(3, 4);
    let expected = elements[3..6]
        .iter()
        .zip(row)
        .map(|(old, added)| old + added);
    assert_eq!(values(&added)[3..6], expected.collect::<Vec<_>>());
    let columns = [2, 0, 1, 1, 0];
    let picked: Vec<f32> = columns
        .iter()
        .enumerate()
        .map(|(row, position)| elements[3 * row + *position as usize])
        .collect();
    assert_eq!(values(&table.clone().pick(&indices(&columns))), picked);
    let decremented = table
        .subtract_one_at(&indices(&columns))
        .pick(&indices(&columns));
    assert_eq!(
        values(&decremented),
        picked.iter().map(|old| old - 1.0).collect::<Vec<_>>()
    );
}

#[test]
fn row_maximum_picks_the_first_tie_and_propagates_nan() {
    let rows = vec![
        1.0,
        3.0,
        3.0,
        f32::NEG_INFINITY,
        -1.0,
        -2.0,
        4.0,
        f32::NAN,
        5.0,
    ];
    let (highest, indices) = Tensor::new(rows.clone(), [3, 3], &Device::Host).highest();
    let actual = values(&highest);
    assert!(
        actual[..2] == [3.0, -1.0] && actual[2].is_nan(),
        "{actual:?}"
    );
    let picked = values(&Tensor::new(rows, [3, 3], &Device::Host).pick(&indices));
    assert!(
        picked[..2] == [3.0, -1.0] && picked[2].is_nan(),
        "{picked:?}"
    );
}

#[test]
fn bf16_results_round_to_nearest_even() {
    // Between 1 and 2, bf16 values are 1/128 apart.
    let numbers = vec![
        1.0 + 1.0 / 256.0,
        1.0 + 3.0 / 256.0,
        1.0 + 1.1 / 256.0,
        -0.0,
        f32::NAN,
    ];
    let rounded = Tensor::new(numbers, [1, 5], &Device::Host).into_bf16();
    let actual = values(&rounded);
    assert_eq!(
        actual[..4],
        [1.0, 1.0 + 4.0 / 256.0, 1.0 + 2.0 / 256.0, 0.0]
    );
    assert!(actual[3].is_sign_negative() && actual[4].is_nan());
    let product = rounded.clone() * rounded;
    // (1 + 1/64)^2 is 1 + 1/32 + 1/4096, and the last term is rounded away.
    assert_eq!(values(&product)[1], 1.0 + 1.0 / 32.0);
    assert_eq!(
        values(&product.into_f32().add_scalar(1.0 / 4096.0))[1],
        1.0 + 1.0 / 32.0 + 1.0 / 4096.0
    );
}

#[test]
fn log_softmax_gradient_rows_sum_to_zero() {
    let tape = Tape::default();
    let x = tape.parameter(tensor([7, 300], 6));
    let logarithms = x.clone().log_softmax();
    for row in values(&logarithms.value()).chunks(300) {
        let sum: f64 = row.iter().map(|value| f64::from(*value).exp()).sum();
        assert!((sum - 1.0).abs() < 1e-5, "{sum}");
    }
    let mut gradients = logarithms.backward(tensor([7, 300], 8));
    for row in values(&gradients.take(&x).unwrap()).chunks(300) {
        let sum: f64 = row.iter().copied().map(f64::from).sum();
        assert!(sum.abs() < 1e-3, "{sum}");
    }
}
