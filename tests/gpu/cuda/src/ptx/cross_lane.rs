//! Instructions that exchange values between the lanes of a warp.

use super::decoder::Decoder;
use super::warp::{Operation, WARP_SIZE, lanes_of};

/// The result of a shuffle from an inactive lane, which PTX leaves undefined. It is a NaN.
const UNDEFINED: u64 = u64::MAX;

/// Decodes `shfl.sync`.
pub(super) fn shuffle(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    d.require(&["sync"])?;
    d.require(&["b32"])?;
    let mode = d.require(&["up", "down", "bfly", "idx"])?;
    let is_up = mode == "up";
    let source: fn(i32, i32, i32) -> i32 = match mode {
        "up" => |lane, b, _| lane - b,
        "down" => |lane, b, _| lane + b,
        "bfly" => |lane, b, _| lane ^ b,
        _ => |lane, b, segment_mask| lane & segment_mask | b & !segment_mask,
    };
    let [output, a, b, c, _members] = [d.slot()?, d.slot()?, d.slot()?, d.slot()?, d.slot()?];
    Ok(Box::new(move |warp| {
        let mut values = [0; WARP_SIZE];
        for lane in lanes_of(warp.active) {
            let b = warp.registers[b][lane] as i32;
            let c = warp.registers[c][lane] as i32;
            let segment_mask = c >> 8 & 31;
            let bound = lane as i32 & segment_mask | c & 31 & !segment_mask;
            let source = source(lane as i32, b & 31, segment_mask);
            let is_in_range = if is_up {
                source >= bound
            } else {
                source <= bound
            };
            let source = if is_in_range { source as usize } else { lane };
            values[lane] = match warp.active >> source & 1 {
                1 => warp.registers[a][source],
                _ => UNDEFINED,
            };
        }
        warp.write(output, &values);
        Ok(())
    }))
}

/// Decodes `vote.sync`.
pub(super) fn vote(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    d.require(&["sync"])?;
    d.take_type()?;
    let result: fn(u32, u32) -> u32 = match d.require(&["all", "any", "ballot"])? {
        "all" => |votes, voters| (votes == voters).into(),
        "any" => |votes, _| (votes != 0).into(),
        _ => |votes, _| votes,
    };
    let [output, predicate, members] = [d.slot()?, d.slot()?, d.slot()?];
    Ok(Box::new(move |warp| {
        let votes = warp.ballot(predicate);
        let values = warp.registers[members].map(|members| {
            let voters = members as u32 & warp.active;
            result(votes & voters, voters).into()
        });
        warp.write(output, &values);
        Ok(())
    }))
}

pub(super) fn active_mask(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    d.require(&["b32"])?;
    let output = d.slot()?;
    Ok(Box::new(move |warp| {
        warp.write(output, &[warp.active.into(); WARP_SIZE]);
        Ok(())
    }))
}

/// Decodes `bar.warp.sync`, which has no effect because converged lanes run in lockstep.
pub(super) fn warp_barrier(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    d.require(&["sync"])?;
    d.slot()?;
    Ok(Box::new(|_| Ok(())))
}
