//! Loads, stores and atomic operations, with bounds and alignment checks.
//!
//! A launch runs on one thread, so memory orderings and scopes have no effect.

use super::decoder::{Address, Decoder};
use super::spaces::{Access, Space, Window};
use super::types::{Kind, Rounding, Type};
use super::warp::{Operation, WARP_SIZE, Warp, lanes_of};
use crate::status::{Status, Trap};

/// Takes the modifiers of a memory instruction, and returns its element type and its access.
fn take_access(d: &mut Decoder<'_, '_>, is_write: bool) -> Result<(Type, Access), String> {
    d.take_any(&["volatile", "relaxed", "acquire", "release", "acq_rel", "nc"]);
    d.take_any(&["cta", "gpu", "sys"]);
    let ty = d.take_type()?;
    let num_elements = match d.take_any(&["v2", "v4"]) {
        Some("v2") => 2,
        Some(_) => 4,
        None => 1,
    };
    let access = Access {
        space: d.take_space(),
        num_bytes: ty.num_bytes() * num_elements,
        is_write,
    };
    Ok((ty, access))
}

/// Takes the register operand of a load or store, which must have the access's size.
fn take_elements(d: &mut Decoder<'_, '_>, ty: Type, access: Access) -> Result<Vec<usize>, String> {
    let slots = d.vector()?;
    if slots.len() * ty.num_bytes() == access.num_bytes {
        Ok(slots)
    } else {
        Err("the vector has the wrong length".to_owned())
    }
}

/// Returns a host pointer to `access.num_bytes` valid bytes for each of `lanes`.
#[inline]
fn locate(
    warp: &mut Warp<'_>,
    lanes: u32,
    operand: Address,
    access: Access,
) -> Result<[*mut u8; WARP_SIZE], Trap> {
    let Access { num_bytes, .. } = access;
    // Addresses in the small spaces may be held in 32-bit registers.
    let address_mask = match access.space {
        None | Some(Space::Global) => u64::MAX,
        Some(_) => u32::MAX.into(),
    };
    let mut pointers = [std::ptr::null_mut(); WARP_SIZE];
    let mut window = Window::default();
    let bases = &warp.registers[operand.base];
    for lane in lanes_of(lanes) {
        let address = bases[lane].wrapping_add(operand.offset) & address_mask;
        let thread = warp.first_thread + lane;
        if address & (num_bytes as u64 - 1) != 0 {
            return Err(trap(Status::MisalignedAddress, address, num_bytes));
        }
        pointers[lane] = match window.locate(address, num_bytes, thread) {
            Some(pointer) => pointer,
            None => {
                window = warp.spaces.window(address, access)?;
                let pointer = window.locate(address, num_bytes, thread);
                pointer.ok_or_else(|| trap(Status::IllegalAddress, address, num_bytes))?
            }
        };
    }
    Ok(pointers)
}

#[cold]
fn trap(status: Status, address: u64, num_bytes: usize) -> Trap {
    let problem = match status {
        Status::MisalignedAddress => "misaligned",
        _ => "out of bounds",
    };
    Trap::new(
        status,
        format!("{num_bytes} bytes at {address:#x} are {problem}"),
    )
}

/// Reads a value, and extends it to 64 bits.
///
/// # Safety
/// `pointer` must be valid for the size of `ty`.
#[inline]
unsafe fn read(pointer: *const u8, ty: Type) -> u64 {
    if ty.bits == 32 {
        // SAFETY: guaranteed by the caller.
        return ty.extend(unsafe { pointer.cast::<u32>().read_unaligned() }.into());
    }
    let mut bytes = [0; 8];
    // SAFETY: guaranteed by the caller. No type is larger than `bytes`.
    unsafe { pointer.copy_to(bytes.as_mut_ptr(), ty.num_bytes()) };
    ty.extend(u64::from_le_bytes(bytes))
}

/// Writes the low bits of `value`.
///
/// # Safety
/// `pointer` must be valid for the size of `ty`.
#[inline]
unsafe fn write(pointer: *mut u8, ty: Type, value: u64) {
    match ty.num_bytes() {
        // SAFETY: guaranteed by the caller.
        4 => unsafe { pointer.cast::<u32>().write_unaligned(value as u32) },
        // SAFETY: guaranteed by the caller. No type is larger than `value`.
        len => unsafe { pointer.copy_from(value.to_le_bytes().as_ptr(), len) },
    }
}

pub(super) fn load(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    let (ty, access) = take_access(d, false)?;
    let outputs = take_elements(d, ty, access)?;
    let operand = d.address()?;
    let is_uniform = operand.is_variable && access.space == Some(Space::Param);
    Ok(Box::new(move |warp| {
        let lanes = if is_uniform { 1 } else { warp.active };
        let pointers = locate(warp, lanes, operand, access)?;
        for (index, output) in outputs.iter().enumerate() {
            let offset = index * ty.num_bytes();
            // SAFETY: `locate` checked the whole vector.
            let element = |lane: usize| unsafe { read(pointers[lane].wrapping_add(offset), ty) };
            if is_uniform {
                warp.write(*output, &[element(0); WARP_SIZE]);
            } else {
                let register = &mut warp.registers[*output];
                lanes_of(lanes).for_each(|lane| register[lane] = element(lane));
            }
        }
        Ok(())
    }))
}

pub(super) fn store(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    let (ty, access) = take_access(d, true)?;
    let operand = d.address()?;
    let inputs = take_elements(d, ty, access)?;
    Ok(Box::new(move |warp| {
        let pointers = locate(warp, warp.active, operand, access)?;
        for (index, input) in inputs.iter().enumerate() {
            for lane in lanes_of(warp.active) {
                let target = pointers[lane].wrapping_add(index * ty.num_bytes());
                // SAFETY: `locate` checked the whole vector.
                unsafe { write(target, ty, warp.registers[*input][lane]) };
            }
        }
        Ok(())
    }))
}

/// Decodes `atom`.
pub(super) fn atomic(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    let (ty, access) = take_access(d, true)?;
    let name = d.require(&["add", "min", "max", "and", "or", "xor", "exch", "cas"])?;
    let update: fn(Type, u64, u64, u64) -> u64 = match (name, ty.kind) {
        ("add", Kind::Float) => {
            |ty, old, b, _| ty.round(ty.to_f64(old) + ty.to_f64(b), Rounding::Nearest)
        }
        (_, Kind::Float) => return Err("unsupported type".to_owned()),
        ("add", _) => |_, old, b, _| old.wrapping_add(b),
        ("min", _) => |ty, old, b, _| std::cmp::min_by_key(old, b, |lane| ty.sort_key(*lane)),
        ("max", _) => |ty, old, b, _| std::cmp::max_by_key(old, b, |lane| ty.sort_key(*lane)),
        ("and", _) => |_, old, b, _| old & b,
        ("or", _) => |_, old, b, _| old | b,
        ("xor", _) => |_, old, b, _| old ^ b,
        ("exch", _) => |_, _, b, _| b,
        _ => |ty, old, b, c| if old == ty.extend(b) { c } else { old },
    };
    let output = d.slot()?;
    let operand = d.address()?;
    let b = d.slot()?;
    let c = if name == "cas" { d.slot()? } else { b };
    Ok(Box::new(move |warp| {
        let pointers = locate(warp, warp.active, operand, access)?;
        for lane in lanes_of(warp.active) {
            // SAFETY: `locate` checked the pointer.
            let old = unsafe { read(pointers[lane], ty) };
            let new = update(ty, old, warp.registers[b][lane], warp.registers[c][lane]);
            // SAFETY: as above.
            unsafe { write(pointers[lane], ty, new) };
            warp.registers[output][lane] = old;
        }
        Ok(())
    }))
}

/// Decodes `fence`.
pub(super) fn fence(d: &mut Decoder<'_, '_>) -> Result<Operation, String> {
    d.take_any(&["sc", "acq_rel", "acquire", "release"]);
    d.require(&["cta", "gpu", "sys"])?;
    Ok(Box::new(|_| Ok(())))
}
