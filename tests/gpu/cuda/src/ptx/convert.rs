//! Moves between registers, and conversions between types.

use super::decoder::Decoder;
use super::float::Mode;
use super::types::{Kind, Rounding, Type};
use super::warp::{Operation, lanes_of, vectorized};

/// Decodes `mov`, which can also pack a vector into a register or unpack it.
pub(super) fn mov(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    let ty = d.take_type()?;
    let outputs = d.vector()?;
    let inputs = d.vector()?;
    if let (&[output], &[input]) = (&outputs[..], &inputs[..]) {
        return Ok(vectorized([output, input, 0, 0], |a, _, _| a));
    }
    let [input_bits, output_bits] = [&inputs, &outputs].map(|slots| ty.bits / slots.len() as u32);
    let input_mask = u64::MAX >> (64 - input_bits);
    Ok(Box::new(move |warp| {
        for lane in lanes_of(warp.active) {
            let parts = inputs.iter().rev().map(|slot| warp.registers[*slot][lane]);
            let mut value = parts.fold(0, |value: u64, part| {
                value.unbounded_shl(input_bits) | part & input_mask
            });
            for slot in &outputs {
                warp.registers[*slot][lane] = value;
                value = value.unbounded_shr(output_bits);
            }
        }
        Ok(())
    }))
}

pub(super) fn select(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    d.take_type()?;
    d.vectorized(3, |a, b, predicate| if predicate & 1 == 1 { a } else { b })
}

/// Decodes `cvta`. An address is the same in its own state space and in the generic one.
pub(super) fn convert_address(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    d.take("to");
    d.take_space();
    d.require(&["u64"])?;
    d.vectorized(1, |a, _, _| a)
}

/// Decodes `cvt`.
pub(super) fn convert(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    let to = d.take_type()?;
    let from = d.take_type()?;
    match (to.kind, from.kind) {
        (Kind::Float, Kind::Float) => {
            let mode = Mode::take(d);
            let to_integer = d.take_rounding("i");
            d.scalar(1, move |a, _, _| {
                let value = mode.read(from, a);
                mode.write(to, to_integer.map_or(value, |r| r.to_integer(value)))
            })
        }
        (Kind::Float, _) => integer_to_float(d, to, from),
        (_, Kind::Float) => {
            let rounding = d.take_rounding("i").ok_or("expected a rounding mode")?;
            let mode = Mode::take(d);
            let min = -i128::from(to.sign_bit());
            let max = min + i128::from(to.mask());
            // The result saturates, and a NaN becomes 0.
            d.scalar(1, move |a, _, _| {
                (rounding.to_integer(mode.read(from, a)) as i128).clamp(min, max) as u64
            })
        }
        _ => d.vectorized(1, move |a, _, _| to.extend(from.extend(a))),
    }
}

fn integer_to_float(d: &mut Decoder<'_, '_>, to: Type, from: Type) -> Result<Operation, String> {
    let mode = Mode::take(d);
    if from.bits < 64 {
        return d.scalar(1, move |a, _, _| {
            mode.write(to, from.extend(a) as i64 as f64)
        });
    }
    if mode.rounding != Rounding::Nearest {
        return Err("unsupported rounding mode".to_owned());
    }
    // Converting through `f64` would round twice.
    d.scalar(1, move |a, _, _| match to.bits {
        64 => mode.write(to, from.to_i128(a) as f64),
        _ => mode.write(to, (from.to_i128(a) as f32).into()),
    })
}
