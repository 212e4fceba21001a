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
const ROUNDING_OFFSET: f32 = (3 << 22) as f32;

/// Inputs below this value return 0, because subnormal results are slow on CPUs.
const MIN_INPUT: f32 = -87.3;

/// Computes `e^x` as `2^n * e^remainder`, using a Taylor series for `e^remainder`.
#[inline(always)]
pub(crate) fn exp(x: f32) -> f32 {
    let clamped = x.clamp(MIN_INPUT, 89.0);
    let rounded = clamped * std::f32::consts::LOG2_E + ROUNDING_OFFSET;
    let remainder =
        clamped - (rounded - ROUNDING_OFFSET) * LN_2[0] - (rounded - ROUNDING_OFFSET) * LN_2[1];
    let mut series = 1.0 / 5040.0;
    for factorial in [720.0, 120.0, 24.0, 6.0, 2.0] {
        series = series * remainder + 1.0 / factorial;
    }
    let n = rounded
        .to_bits()
        .wrapping_sub(ROUNDING_OFFSET.to_bits())
        .cast_signed();
    // Apply `2^n` as two factors, because 2^128 overflows f32.
    let power = |n: i32| f32::from_bits((n.wrapping_add(127) << 23).cast_unsigned());
    let result = (series * (remainder * remainder) + remainder + 1.0)
        * power(n >> 1)
        * power(n.wrapping_sub(n >> 1));
    if x < MIN_INPUT { 0.0 } else { result }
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
        let inputs = (0..=u32::MAX).step_by(499).map(f32::from_bits);
        for x in inputs.filter(|x| (MIN_INPUT..88.72).contains(x)) {
            let error = f64::from(exp(x)) / f64::from(x).exp() - 1.0;
            assert!(error.abs() <= f64::from(f32::EPSILON), "{x}: {error}");
        }
        let extremes = [f32::NEG_INFINITY, -88.0, 0.0, 88.73, f32::INFINITY].map(exp);
        assert_eq!(extremes, [0.0, 0.0, 1.0, f32::INFINITY, f32::INFINITY]);
        assert!(exp(f32::NAN).is_nan() && sigmoid(f32::NAN).is_nan());
    }
}
