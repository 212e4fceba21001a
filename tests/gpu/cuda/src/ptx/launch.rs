//! Runs a grid: one block at a time, and in each block one warp at a time up to the next barrier.
//!
//! A missing barrier therefore gives wrong results on every run, and not only on some.

use std::cell::RefCell;
use std::sync::Arc;

use super::decoder::SPECIAL_REGISTERS;
use super::kernel::{Action, Kernel};
use super::spaces::Spaces;
use super::warp::{Lanes, WARP_SIZE, Warp};
use crate::memory::POISON;
use crate::status::{Status, Trap};

thread_local! {
    /// The register files, which are kept between launches to avoid page faults.
    static REGISTERS: RefCell<Vec<Lanes>> = const { RefCell::new(Vec::new()) };
}

pub(crate) struct Launch {
    pub(crate) kernel: Arc<Kernel>,
    pub(crate) grid_size: [u32; 3],
    pub(crate) block_size: [u32; 3],
    pub(crate) dynamic_shared_len: usize,
    pub(crate) params: Vec<u8>,
}

/// A set of lanes that execute together. A warp has a stack of paths, and runs the top one.
struct Path {
    lanes: u32,
    next: usize,
    /// The instruction at which these lanes rejoin the path below.
    end: usize,
}

impl Launch {
    /// Runs the kernel on a GPU's memory, and returns the number of warp instructions executed.
    pub(crate) fn run(&self, gpu: usize) -> Result<u64, Trap> {
        let kernel = &*self.kernel;
        let num_threads = self.block_size.iter().product::<u32>() as usize;
        let mut spaces = Spaces {
            gpu,
            shared: vec![POISON; kernel.shared_len + self.dynamic_shared_len],
            local: vec![POISON; kernel.local_len * num_threads],
            local_len: kernel.local_len,
            params: self.params.clone(),
            constants: kernel.constant_bytes.clone(),
            allocations: Vec::new(),
        };
        // Without barriers, each warp runs to its end, so all warps can use one register file.
        let num_files = if kernel.has_barrier {
            num_threads.div_ceil(WARP_SIZE)
        } else {
            1
        };
        REGISTERS.with_borrow_mut(|registers| {
            let len = num_files * kernel.num_slots;
            registers.resize(len.max(registers.len()), [0; WARP_SIZE]);
            let mut files: Vec<_> = registers[..len].chunks_mut(kernel.num_slots).collect();
            for file in &mut files {
                for (value, slot) in &kernel.constants {
                    file[*slot] = [*value; WARP_SIZE];
                }
            }
            let mut warps = self.special_registers(num_threads);
            let num_blocks = self.grid_size.iter().map(|size| u64::from(*size)).product();
            let mut num_executed = 0;
            for block in 0..num_blocks {
                let position = coordinates(block, self.grid_size);
                for special in &mut warps {
                    special[6..9].copy_from_slice(&position.map(|index| [index; WARP_SIZE]));
                }
                let result = self.run_block(&warps, num_threads, &mut files, &mut spaces);
                num_executed += result.map_err(|trap| {
                    let detail = format!("{}, block {position:?}: {}", kernel.name, trap.detail);
                    Trap::new(trap.status, detail)
                })?;
            }
            Ok(num_executed)
        })
    }

    /// Returns the values of [`SPECIAL_REGISTERS`] for each warp of the first block.
    fn special_registers(&self, num_threads: usize) -> Vec<Vec<Lanes>> {
        let mut warps =
            vec![vec![[0; WARP_SIZE]; SPECIAL_REGISTERS.len()]; num_threads.div_ceil(WARP_SIZE)];
        for thread in 0..num_threads {
            let warp = thread / WARP_SIZE;
            let lane = thread % WARP_SIZE;
            let vectors = [
                coordinates(thread as u64, self.block_size),
                self.block_size.map(u64::from),
                [0; 3],
                self.grid_size.map(u64::from),
            ];
            let values = vectors.into_iter().flatten().chain([lane as u64]);
            for (register, value) in warps[warp].iter_mut().zip(values) {
                register[lane] = value;
            }
        }
        warps
    }

    fn run_block(
        &self,
        special_registers: &[Vec<Lanes>],
        num_threads: usize,
        files: &mut [&mut [Lanes]],
        spaces: &mut Spaces,
    ) -> Result<u64, Trap> {
        spaces.shared.fill(POISON);
        let first_threads = (0..num_threads).step_by(WARP_SIZE);
        let mut stacks: Vec<Vec<Path>> = first_threads
            .map(|first| {
                vec![Path {
                    lanes: !u32::MAX.unbounded_shl((num_threads - first) as u32),
                    next: 0,
                    end: self.kernel.instructions.len(),
                }]
            })
            .collect();
        let mut num_executed = 0;
        while stacks.iter().any(|stack| !stack.is_empty()) {
            for (index, stack) in stacks.iter_mut().enumerate() {
                let registers = &mut *files[index % files.len()];
                registers[..SPECIAL_REGISTERS.len()].copy_from_slice(&special_registers[index]);
                let mut warp = Warp {
                    registers,
                    spaces,
                    first_thread: index * WARP_SIZE,
                    active: 0,
                };
                num_executed += run_warp(&self.kernel, &mut warp, stack)?;
            }
        }
        Ok(num_executed)
    }
}

/// Converts a linear index to x, y and z.
fn coordinates(index: u64, size: [u32; 3]) -> [u64; 3] {
    let [x, y, _] = size.map(u64::from);
    [index % x, index / x % y, index / (x * y)]
}

/// Runs a warp to its next barrier or its end, and returns the number of instructions executed.
fn run_warp(kernel: &Kernel, warp: &mut Warp<'_>, stack: &mut Vec<Path>) -> Result<u64, Trap> {
    let mut num_executed = 0;
    while let Some(mut path) = stack.pop() {
        while path.next != path.end {
            let index = path.next;
            let instruction = &kernel.instructions[index];
            path.next += 1;
            num_executed += 1;
            warp.active = match instruction.guard {
                None => path.lanes,
                Some((predicate, true)) => path.lanes & warp.ballot(predicate),
                Some((predicate, false)) => path.lanes & !warp.ballot(predicate),
            };
            match instruction.action {
                _ if warp.active == 0 => {}
                Action::Compute(ref operation) => operation(warp)?,
                Action::Jump(target) if warp.active == path.lanes => path.next = target,
                Action::Jump(target) => {
                    let join = kernel.reconvergence[index];
                    let branch = |lanes, next| Path {
                        lanes,
                        next,
                        end: join,
                    };
                    let rest = branch(path.lanes & !warp.active, path.next);
                    stack.extend([Path { next: join, ..path }, rest]);
                    path = branch(warp.active, target);
                }
                Action::Barrier => {
                    check_converged(kernel, warp.active, &path, stack)?;
                    stack.push(path);
                    return Ok(num_executed);
                }
            }
        }
    }
    Ok(num_executed)
}

/// Checks that all lanes of a warp that are not about to exit have reached a barrier together.
fn check_converged(kernel: &Kernel, active: u32, path: &Path, stack: &[Path]) -> Result<(), Trap> {
    let end = kernel.instructions.len();
    let is_exiting = |path: &Path| match kernel.instructions.get(path.next) {
        Some(next) => next.guard.is_none() && matches!(next.action, Action::Jump(to) if to == end),
        None => true,
    };
    let mut paths = stack.iter().chain([path]);
    if paths.all(|path| path.lanes == active || is_exiting(path)) {
        return Ok(());
    }
    let detail = "only some threads of a warp reached a barrier";
    Err(Trap::new(Status::IllegalInstruction, detail))
}
