//! An exponential function built only from additions and multiplications, so that loops over it
//! vectorize and give bitwise-identical results on every machine. The C library's `exp` handles one
//! value at a time.

/// `ln 2` split into two parts. The first has few enough significant bits that its multiples are
/// exact.
const LN_2: [f32; 2] = [
    355.0 / 512.0,
    (std::f64::consts::LN_2 - 355.0 / 512.0) as f32,
];

/// Adding this constant rounds a value to an integer, which ends up in the low bits of the sum.
const ROUNDER: f32 = (3 << 22) as f32;

/// Inputs below this value return 0, because subnormal results are slow on CPUs.
const LOWEST: f32 = -87.3;

/// Computes `e^x` as `2^n * e^rest`, using a Taylor series for `e^rest`.
#[inline(always)]
pub(crate) fn exp(x: f32) -> f32 {
    let bounded = x.clamp(LOWEST, 89.0);
    let rounded = bounded * std::f32::consts::LOG2_E + ROUNDER;
    let rest = bounded - (rounded - ROUNDER) * LN_2[0] - (rounded - ROUNDER) * LN_2[1];
    let mut series = 1.0 / 5040.0;
    for factorial in [720.0, 120.0, 24.0, 6.0, 2.0] {
        series = series * rest + 1.0 / factorial;
    }
    let n = rounded
        .to_bits()
        .wrapping_sub(ROUNDER.to_bits())
        .cast_signed();
    // Apply `2^n` as two factors, because 2^128 overflows f32.
    let power = |n: i32| f32::from_bits((n.wrapping_add(127) << 23).cast_unsigned());
    let result =
        (series * (rest * rest) + rest + 1.0) * power(n >> 1) * power(n.wrapping_sub(n >> 1));
    if x < LOWEST { 0.0 } else { result }
}

/// Computes the sigmoid in a form whose exponential never overflows.
#[inline(always)]
pub(crate) fn sigmoid(x: f32) -> f32 {
    let power = exp(-x.abs());
    (if x >= 0.0 { 1.0 } else { power }) / (1.0 + power)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exp_is_accurate_to_f32_epsilon_and_handles_extremes() {
        let all = (0..=u32::MAX).step_by(499).map(f32::from_bits);
        for x in all.filter(|x| (LOWEST..88.72).contains(x)) {
            let error = f64::from(exp(x)) / f64::from(x).exp() - 1.0;
            assert!(error.abs() <= f32::EPSILON.into(), "{x}: {error}");
        }
        let ends = [f32::NEG_INFINITY, -88.0, 0.0, 88.73, f32::INFINITY].map(exp);
        assert_eq!(ends, [0.0, 0.0, 1.0, f32::INFINITY, f32::INFINITY]);
        assert!(exp(f32::NAN).is_nan() && sigmoid(f32::NAN).is_nan());
    }
}
