//! Floating-point arithmetic and comparisons.
//!
//! Instructions with an IEEE 754 rounding mode are exact. Approximate instructions (`.approx` and
//! `.full`) return the nearest value, so their last bits can differ from a GPU's.

use super::decoder::Decoder;
use super::types::{Rounding, Type};
use super::warp::Operation;

type Function = fn(f64, f64, f64) -> f64;

/// The modifiers that control how an instruction reads and writes floating-point values.
#[derive(Clone, Copy)]
pub(super) struct Mode {
    pub(super) rounding: Rounding,
    /// `.ftz`: subnormal `f32` inputs and results become zero.
    flushes: bool,
    /// `.sat`: results are clamped to `[0, 1]`.
    saturates: bool,
}

impl Mode {
    pub(super) fn take(d: &mut Decoder<'_, '_>) -> Self {
        Self {
            rounding: d.take_rounding("").unwrap_or(Rounding::Nearest),
            flushes: d.take("ftz"),
            saturates: d.take("sat"),
        }
    }

    /// Whether the host's arithmetic has this mode.
    pub(super) fn is_default(self) -> bool {
        self.rounding == Rounding::Nearest && !self.flushes && !self.saturates
    }

    fn flush(self, ty: Type, lane: u64) -> u64 {
        let is_flushed = self.flushes && ty == Type::F32 && lane & 0x7f80_0000 == 0;
        if is_flushed { lane & 0x8000_0000 } else { lane }
    }

    pub(super) fn read(self, ty: Type, lane: u64) -> f64 {
        ty.to_f64(self.flush(ty, lane))
    }

    pub(super) fn write(self, ty: Type, value: f64) -> u64 {
        let value = if self.saturates {
            if value > 0.0 { value.min(1.0) } else { 0.0 }
        } else {
            value
        };
        self.flush(ty, ty.round(value, self.rounding))
    }
}

#[inline]
fn single(lane: u64) -> f32 {
    f32::from_bits(lane as u32)
}

#[inline]
fn bits(value: f32) -> u64 {
    value.to_bits().into()
}

pub(super) fn decode(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    let ty = d.take_type()?;
    let mode = Mode::take(d);
    d.take_any(&["approx", "full"]);
    let sign = 1 << (ty.bits - 1);
    let is_native = ty == Type::F32 && mode.is_default();
    match d.name {
        "setp" => compare(d, ty, mode),
        "neg" => d.scalar(1, move |a, _, _| mode.flush(ty, a) ^ sign),
        "abs" => d.scalar(1, move |a, _, _| mode.flush(ty, a) & !sign),
        "copysign" => d.scalar(2, move |a, b, _| a & sign | b & !sign),
        "add" if is_native => d.vectorized(2, |a, b, _| bits(single(a) + single(b))),
        "sub" if is_native => d.vectorized(2, |a, b, _| bits(single(a) - single(b))),
        "mul" if is_native => d.vectorized(2, |a, b, _| bits(single(a) * single(b))),
        "div" if is_native => d.vectorized(2, |a, b, _| bits(single(a) / single(b))),
        "fma" if is_native => {
            d.vectorized(3, |a, b, c| bits(single(a).mul_add(single(b), single(c))))
        }
        _ if ty.bits == 64 && mode.rounding != Rounding::Nearest => {
            Err("unsupported rounding mode".to_owned())
        }
        _ => in_double_precision(d, ty, mode),
    }
}

/// Decodes an instruction that computes in `f64`, and then rounds to its type.
fn in_double_precision(d: &mut Decoder<'_, '_>, ty: Type, mode: Mode) -> Result<Operation, String> {
    let is_narrow = ty.bits < 64;
    let (num_inputs, function): (usize, Function) = match d.name {
        "add" if is_narrow => (2, |a, b, _| add_to_odd(a, b)),
        "sub" if is_narrow => (2, |a, b, _| add_to_odd(a, -b)),
        // The product of two narrow values is exact.
        "fma" if is_narrow => (3, |a, b, c| add_to_odd(a * b, c)),
        "add" => (2, |a, b, _| a + b),
        "sub" => (2, |a, b, _| a - b),
        "fma" => (3, f64::mul_add),
        "mul" => (2, |a, b, _| a * b),
        "div" => (2, |a, b, _| a / b),
        "min" => (2, |a, b, _| minimum(a, b)),
        "max" => (2, |a, b, _| -minimum(-a, -b)),
        "rcp" => (1, |a, _, _| a.recip()),
        "sqrt" => (1, |a, _, _| a.sqrt()),
        "rsqrt" => (1, |a, _, _| a.sqrt().recip()),
        "ex2" => (1, |a, _, _| a.exp2()),
        "lg2" => (1, |a, _, _| a.log2()),
        "sin" => (1, |a, _, _| a.sin()),
        "cos" => (1, |a, _, _| a.cos()),
        "tanh" => (1, |a, _, _| a.tanh()),
        _ => return Err("unsupported instruction".to_owned()),
    };
    d.scalar(num_inputs, move |a, b, c| {
        let [a, b, c] = [mode.read(ty, a), mode.read(ty, b), mode.read(ty, c)];
        mode.write(ty, function(a, b, c))
    })
}

/// Adds, and rounds an inexact sum to the neighbor whose last bit is odd. Rounding that result to a
/// narrower type gives the same value as rounding the exact sum, in every mode.
fn add_to_odd(a: f64, b: f64) -> f64 {
    let sum = a + b;
    let b_part = sum - a;
    let error = (a - (sum - b_part)) + (b - b_part);
    match sum.to_bits() & 1 {
        0 if error > 0.0 => sum.next_up(),
        0 if error < 0.0 => sum.next_down(),
        _ => sum,
    }
}

/// Returns the smaller input, ignoring a NaN. -0 is smaller than +0.
fn minimum(a: f64, b: f64) -> f64 {
    let keeps_first = b.is_nan() || a < b || a == b && a.is_sign_negative();
    if keeps_first { a } else { b }
}

fn compare(d: &mut Decoder<'_, '_>, ty: Type, mode: Mode) -> Result<Operation, String> {
    let relation = d.require(&[
        "eq", "ne", "lt", "le", "gt", "ge", "equ", "neu", "ltu", "leu", "gtu", "geu", "num", "nan",
    ])?;
    let if_unordered = relation == "nan" || relation.ends_with('u');
    let relation = relation.trim_end_matches('u');
    let if_less = matches!(relation, "ne" | "lt" | "le" | "num");
    let if_equal = matches!(relation, "eq" | "le" | "ge" | "num");
    let if_greater = matches!(relation, "ne" | "gt" | "ge" | "num");
    let holds = move |a: f64, b: f64| {
        let ordered = (a < b) & if_less | (a == b) & if_equal | (a > b) & if_greater;
        u64::from(ordered | (a.is_nan() | b.is_nan()) & if_unordered)
    };
    if ty == Type::F32 && mode.is_default() {
        return d.vectorized(2, move |a, b, _| holds(single(a).into(), single(b).into()));
    }
    d.scalar(2, move |a, b, _| holds(mode.read(ty, a), mode.read(ty, b)))
}
