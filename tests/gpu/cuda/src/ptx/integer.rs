//! Integer arithmetic, comparisons, logic and bit manipulation.

use super::decoder::Decoder;
use super::types::{Kind, Type};
use super::warp::{Operation, lanes_of};

pub(super) fn decode(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    let ty = d.take_type()?;
    let width = u64::from(ty.bits);
    match d.name {
        "add" => d.vectorized(2, |a, b, _| a.wrapping_add(b)),
        "sub" => d.vectorized(2, |a, b, _| a.wrapping_sub(b)),
        "mul" => multiply(d, ty, 2),
        "mad" => multiply(d, ty, 3),
        "div" => divide(d, ty, i64::wrapping_div, |a, b| a / b),
        "rem" => divide(d, ty, i64::wrapping_rem, |a, b| a % b),
        "neg" => d.scalar(1, |a, _, _| a.wrapping_neg()),
        "abs" => d.scalar(1, move |a, _, _| (ty.extend(a) as i64).unsigned_abs()),
        "min" | "max" => {
            let is_min = d.name == "min";
            let keeps_first = move |a, b| (ty.sort_key(a) < ty.sort_key(b)) == is_min;
            d.vectorized(2, move |a, b, _| if keeps_first(a, b) { a } else { b })
        }
        "setp" => compare(d, ty),
        "and" => d.vectorized(2, |a, b, _| a & b),
        "or" => d.vectorized(2, |a, b, _| a | b),
        "xor" => d.vectorized(2, |a, b, _| a ^ b),
        "not" => d.vectorized(1, |a, _, _| !a),
        // Shift amounts are clamped to the width.
        "shl" => d.vectorized(2, |a, b, _| a.unbounded_shl(b as u32)),
        "shr" if ty.kind == Kind::Signed => d.vectorized(2, move |a, b, _| {
            (ty.extend(a) as i64).unbounded_shr(b as u32) as u64
        }),
        "shr" => d.vectorized(2, move |a, b, _| (a & ty.mask()).unbounded_shr(b as u32)),
        "shf" => funnel_shift(d),
        "popc" => d.scalar(1, move |a, _, _| ty.extend(a).count_ones().into()),
        "clz" => d.scalar(1, move |a, _, _| {
            u64::from(ty.extend(a).leading_zeros()) + width - 64
        }),
        "brev" => d.scalar(1, move |a, _, _| a.reverse_bits() >> (64 - width)),
        "bfe" => d.scalar(3, move |a, start, len| {
            let start = start as u8;
            let bits = u32::from(len as u8).min(64);
            let field = ty.to_i128(a).unbounded_shr(start.into()) as u64;
            if bits == 0 {
                0
            } else {
                Type { bits, ..ty }.extend(field)
            }
        }),
        "bfi" => insert_bits(d),
        "prmt" => d.scalar(3, permute_bytes),
        _ => Err("unsupported instruction".to_owned()),
    }
}

/// Decodes `mul`, which has two inputs, or `mad`, which adds a third.
fn multiply(d: &mut Decoder<'_, '_>, ty: Type, num_inputs: usize) -> Result<Operation, String> {
    let addend_mask = if num_inputs == 3 { u64::MAX } else { 0 };
    let add = move |product: u64, c: u64| product.wrapping_add(c & addend_mask);
    let wide = move |a, b| ty.extend(a).wrapping_mul(ty.extend(b));
    match d.require(&["lo", "hi", "wide"])? {
        "lo" => d.vectorized(num_inputs, move |a, b, c| add(a.wrapping_mul(b), c)),
        "wide" => d.vectorized(num_inputs, move |a, b, c| add(wide(a, b), c)),
        _ if ty.bits < 64 => d.vectorized(num_inputs, move |a, b, c| add(wide(a, b) >> ty.bits, c)),
        _ => d.scalar(num_inputs, move |a, b, c| {
            add((ty.to_i128(a).wrapping_mul(ty.to_i128(b)) >> 64) as u64, c)
        }),
    }
}

fn divide(
    d: &mut Decoder<'_, '_>,
    ty: Type,
    signed: impl Fn(i64, i64) -> i64 + Send + Sync + 'static,
    unsigned: impl Fn(u64, u64) -> u64 + Send + Sync + 'static,
) -> Result<Operation, String> {
    d.scalar(2, move |a, b, _| match (ty.extend(a), ty.extend(b)) {
        // Division by zero gives an unspecified value, and does not trap.
        (_, 0) => u64::MAX,
        (a, b) if ty.kind == Kind::Signed => signed(a as i64, b as i64) as u64,
        (a, b) => unsigned(a, b),
    })
}

fn compare(d: &mut Decoder<'_, '_>, ty: Type) -> Result<Operation, String> {
    let relation = d.require(&["eq", "ne", "lt", "le", "gt", "ge"])?;
    let if_less = matches!(relation, "ne" | "lt" | "le");
    let if_equal = matches!(relation, "eq" | "le" | "ge");
    let if_greater = matches!(relation, "ne" | "gt" | "ge");
    d.vectorized(2, move |a, b, _| {
        let a = ty.sort_key(a);
        let b = ty.sort_key(b);
        u64::from((a < b) & if_less | (a == b) & if_equal | (a > b) & if_greater)
    })
}

fn funnel_shift(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    let is_left = d.require(&["l", "r"])? == "l";
    let wraps = d.require(&["wrap", "clamp"])? == "wrap";
    d.vectorized(3, move |low, high, amount| {
        let amount = if wraps {
            amount as u32 & 31
        } else {
            (amount as u32).min(32)
        };
        let pair = high << 32 | low & 0xffff_ffff;
        pair >> if is_left { 32 - amount } else { amount }
    })
}

fn insert_bits(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    let output = d.slot()?;
    let inputs = [d.slot()?, d.slot()?, d.slot()?, d.slot()?];
    Ok(Box::new(move |warp| {
        for lane in lanes_of(warp.active) {
            let [field, base, start, len] = inputs.map(|slot| warp.registers[slot][lane]);
            let start = start as u32 & 0xff;
            let len = len as u32 & 0xff;
            let mask = (!u64::MAX.unbounded_shl(len)).unbounded_shl(start);
            warp.registers[output][lane] = base & !mask | field.unbounded_shl(start) & mask;
        }
        Ok(())
    }))
}

/// Picks each result byte from the eight input bytes. A selector's high bit replicates the sign.
fn permute_bytes(low: u64, high: u64, selectors: u64) -> u64 {
    let bytes = (high << 32 | low & 0xffff_ffff).to_le_bytes();
    let picked = [0, 4, 8, 12].map(|shift| {
        let selector = (selectors >> shift) as usize;
        let byte = bytes[selector & 7];
        if selector & 8 == 0 {
            byte
        } else {
            (byte as i8 >> 7) as u8
        }
    });
    u32::from_le_bytes(picked).into()
}
