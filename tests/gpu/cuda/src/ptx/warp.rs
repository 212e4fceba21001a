//! The state of a warp, as an instruction sees it.

use super::spaces::Spaces;
use crate::status::Trap;

pub(super) const WARP_SIZE: usize = 32;

/// One register of all threads in a warp.
pub(super) type Lanes = [u64; WARP_SIZE];

/// An index into the register file. Constants and special registers also have slots.
pub(super) type Slot = usize;

/// A decoded instruction, other than a branch or a barrier.
pub(super) type Operation = Box<dyn Fn(&mut Warp<'_>) -> Result<(), Trap> + Send + Sync>;

pub(super) struct Warp<'a> {
    pub(super) registers: &'a mut [Lanes],
    pub(super) spaces: &'a mut Spaces,
    /// The index of the warp's first thread in its block.
    pub(super) first_thread: usize,
    /// The mask of the lanes that execute the current instruction.
    pub(super) active: u32,
}

/// Returns the indices of the lanes in `mask`.
#[inline]
pub(super) fn lanes_of(mut mask: u32) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let lane = (mask != 0).then(|| mask.trailing_zeros() as usize % WARP_SIZE);
        mask &= mask.wrapping_sub(1);
        lane
    })
}

impl Warp<'_> {
    /// Writes the active lanes of a register.
    #[inline]
    pub(super) fn write(&mut self, slot: Slot, values: &Lanes) {
        let register = &mut self.registers[slot];
        if self.active == u32::MAX {
            *register = *values;
        } else {
            lanes_of(self.active).for_each(|lane| register[lane] = values[lane]);
        }
    }

    /// Returns the mask of the lanes in which a predicate is true.
    #[inline]
    pub(super) fn ballot(&self, predicate: Slot) -> u32 {
        let lanes = self.registers[predicate].iter().enumerate();
        lanes.fold(0, |mask, (lane, value)| mask | (*value as u32 & 1) << lane)
    }

    /// Applies `function` to all lanes with SIMD instructions, and keeps the active lanes' results.
    #[cfg_attr(target_arch = "x86_64", target_feature(enable = "avx2,fma"))]
    unsafe fn map(
        &mut self,
        [output, a, b, c]: [Slot; 4],
        function: impl Fn(u64, u64, u64) -> u64,
    ) {
        let a = &self.registers[a];
        let b = &self.registers[b];
        let c = &self.registers[c];
        let mut values = [0; WARP_SIZE];
        for lane in 0..WARP_SIZE {
            values[lane] = function(a[lane], b[lane], c[lane]);
        }
        self.write(output, &values);
    }
}

/// Builds a frequent instruction from an output slot, three input slots and a function of one lane.
/// The function also runs on inactive lanes, and is compiled into a SIMD loop of its own.
pub(super) fn vectorized(
    slots: [Slot; 4],
    function: impl Fn(u64, u64, u64) -> u64 + Copy + Send + Sync + 'static,
) -> Operation {
    #[cfg(target_arch = "x86_64")]
    if !(is_x86_feature_detected!("avx2") && is_x86_feature_detected!("fma")) {
        return scalar(slots, Box::new(function));
    }
    Box::new(move |warp| {
        // SAFETY: the CPU's features were checked above.
        unsafe { warp.map(slots, function) };
        Ok(())
    })
}

/// A function from the inputs of one lane to its output.
pub(super) type LaneFunction = Box<dyn Fn(u64, u64, u64) -> u64 + Send + Sync>;

/// Like [`vectorized`], but slower to run and faster to compile.
pub(super) fn scalar([output, a, b, c]: [Slot; 4], function: LaneFunction) -> Operation {
    Box::new(move |warp| {
        let registers = &mut *warp.registers;
        for lane in lanes_of(warp.active) {
            registers[output][lane] =
                function(registers[a][lane], registers[b][lane], registers[c][lane]);
        }
        Ok(())
    })
}
