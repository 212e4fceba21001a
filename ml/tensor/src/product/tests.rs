//! Compares the products of every instruction set that this CPU supports with scalar loops.

use super::*;
use crate::simd::CpuFeatures;

/// Sizes on both sides of every tile, register and block boundary.
const SHAPES: [[usize; 3]; 20] = [
    [0, 5, 3],
    [3, 0, 5],
    [3, 5, 0],
    [1, 1, 1],
    [1, 700, 67],
    [67, 700, 1],
    [20, 2, 33],
    [5, 1100, 7],
    [7, 9, 47],
    [8, 16, 48],
    [9, 17, 49],
    [15, 3, 31],
    [32, 32, 96],
    [6, 300, 80],
    [23, 64, 65],
    [13, 513, 64],
    [65, 513, 17],
    [203, 77, 24],
    [11, 1030, 600],
    [197, 530, 115],
];

/// A matrix that owns its values. The gaps between them hold NaN, which exposes stray reads.
struct Strided {
    values: Vec<f32>,
    strides: [usize; 2],
}

impl Strided {
    /// Returns a row-major, a column-major, a padded row-major and a fully strided matrix.
    fn all_layouts([rows, columns]: [usize; 2], seed: usize) -> [Self; 4] {
        [[columns, 1], [1, rows], [columns + 3, 1], [2, 2 * rows + 1]].map(|strides| {
            let offset = |index: usize| index / columns * strides[0] + index % columns * strides[1];
            let len = (rows * columns)
                .checked_sub(1)
                .map_or(0, |last| offset(last) + 1);
            let mut values = vec![f32::NAN; len];
            for (index, value) in numbers(rows * columns, seed).into_iter().enumerate() {
                values[offset(index)] = value;
            }
            Self { values, strides }
        })
    }

    fn view(&self) -> Matrix<'_> {
        let [row, column] = self.strides;
        Matrix {
            values: &self.values,
            row,
            column,
        }
    }
}

/// Returns values in `[-1, 1]` whose sums and products are inexact.
fn numbers(len: usize, seed: usize) -> Vec<f32> {
    (0..len)
        .map(|index| ((index * 7 + seed) as f32).sin())
        .collect()
}

fn compute(
    set: InstructionSet,
    addend: Addend<'_>,
    sizes: [usize; 3],
    left: &Strided,
    right: &Strided,
) -> Vec<f32> {
    let mut out = match addend {
        Addend::Output => numbers(sizes[0] * sizes[2], 3),
        _ => vec![f32::NAN; sizes[0] * sizes[2]],
    };
    product(set, &mut out, addend, sizes, left.view(), right.view());
    out
}

/// Calls `check` for every shape and pair of layouts.
fn for_each_case(mut check: impl FnMut([usize; 3], &Strided, &Strided)) {
    for sizes @ [rows, inner, columns] in SHAPES {
        let rights = Strided::all_layouts([inner, columns], 2);
        for left in Strided::all_layouts([rows, inner], 1) {
            rights.iter().for_each(|right| check(sizes, &left, right));
        }
    }
}

/// Returns the factors whose products sum to one element of the output.
fn factors(
    left: &Strided,
    right: &Strided,
    [_, inner, columns]: [usize; 3],
    index: usize,
) -> impl Iterator<Item = (f32, f32)> {
    let row = index / columns;
    let column = index % columns;
    (0..inner).map(move |step| {
        (
            left.values[row * left.strides[0] + step * left.strides[1]],
            right.values[step * right.strides[0] + column * right.strides[1]],
        )
    })
}

#[test]
fn every_instruction_set_matches_a_product_in_f64() {
    for_each_case(|sizes @ [rows, inner, columns], left, right| {
        let element = |index| {
            let factors = factors(left, right, sizes, index);
            factors.map(|(a, b)| f64::from(a) * f64::from(b)).sum()
        };
        let expected: Vec<f64> = (0..rows * columns).map(element).collect();
        let previous = numbers(rows * columns, 3);
        let bias = numbers(columns, 4);
        // Partial sums are at most `inner + 1`, and rounding errors add up like a random walk.
        let tolerance = (inner as f64 + 1.0).powf(1.5) * f64::from(f32::EPSILON);
        for set in InstructionSet::supported(CpuFeatures::Native) {
            for addend in [Addend::None, Addend::Output, Addend::Bias(&bias)] {
                let actual = compute(set, addend, sizes, left, right);
                for (index, (actual, expected)) in actual.iter().zip(&expected).enumerate() {
                    let added = match addend {
                        Addend::None => 0.0,
                        Addend::Output => previous[index],
                        Addend::Bias(bias) => bias[index % columns],
                    };
                    let error = f64::from(*actual) - expected - f64::from(added);
                    let strides = [left.strides, right.strides];
                    assert!(
                        error.abs() <= tolerance,
                        "{set:?} {sizes:?} {strides:?}: {error} at {index}"
                    );
                }
            }
        }
    });
}

/// Returns the instruction sets that promise identical results.
fn wide_sets() -> impl Iterator<Item = InstructionSet> {
    let sets = InstructionSet::supported(CpuFeatures::Native).into_iter();
    sets.filter(|set| *set != InstructionSet::Baseline)
}

#[test]
fn avx2_and_avx512_agree_bitwise_for_any_number_of_threads() {
    if wide_sets().count() < 2 {
        eprintln!("SKIPPED: this CPU has no AVX-512");
    }
    let pools = [1, 2, 6].map(|num_threads| {
        let builder = rayon::ThreadPoolBuilder::new().num_threads(num_threads);
        builder.build().unwrap()
    });
    for_each_case(|sizes, left, right| {
        let bias = numbers(sizes[2], 4);
        for addend in [Addend::Output, Addend::Bias(&bias)] {
            let mut results: Vec<Vec<u32>> = Vec::new();
            for set in wide_sets() {
                for pool in &pools {
                    let out = pool.install(|| compute(set, addend, sizes, left, right));
                    results.push(out.into_iter().map(f32::to_bits).collect());
                }
            }
            assert!(
                results.windows(2).all(|pair| pair[0] == pair[1]),
                "{sizes:?}"
            );
        }
    });
}

/// Pins the order of operations, which must not follow the cache sizes of the machine.
#[test]
fn elements_are_chains_of_fused_multiply_adds_in_fixed_blocks() {
    if wide_sets().next().is_none() {
        eprintln!("SKIPPED: this CPU has no AVX2");
    }
    for (sizes, block) in [
        ([9, 1100, 37], 512),
        ([70, 1100, 37], 367),
        ([9, 1024, 70], 512),
    ] {
        let [left, ..] = Strided::all_layouts([sizes[0], sizes[1]], 1);
        let [right, ..] = Strided::all_layouts([sizes[1], sizes[2]], 2);
        let element = |index| {
            let factors: Vec<_> = factors(&left, &right, sizes, index).collect();
            let chain =
                |block: &[(f32, f32)]| block.iter().fold(0.0, |sum, (a, b)| a.mul_add(*b, sum));
            factors.chunks(block).map(chain).sum()
        };
        let expected: Vec<f32> = (0..sizes[0] * sizes[2]).map(element).collect();
        for set in wide_sets() {
            assert!(
                compute(set, Addend::None, sizes, &left, &right) == expected,
                "{set:?} {sizes:?}"
            );
        }
    }
}
