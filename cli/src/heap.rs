//! The global allocator, and the hooks through which a rank queries and releases memory.

mod huge_pages;

use std::sync::atomic::{AtomicU64, Ordering};

use muster_rank::{FreeMemory, Heap};
use muster_worker::devices::Inventory;
use muster_worker::memory::Memory;

#[global_allocator]
static ALLOCATOR: huge_pages::Allocator = huge_pages::Allocator;

pub(crate) const HEAP: Heap = Heap {
    free_memory,
    release,
};

/// Measures the free memory. A rank process sees at most one GPU.
fn free_memory(is_on_gpu: bool) -> FreeMemory {
    // The driver counts this process's own allocations as used, but they are available to it. The
    // most that was ever free therefore stands for the memory that other processes leave.
    static MAX_FREE_GPU_BYTES: AtomicU64 = AtomicU64::new(0);
    let memory = Memory::of_this_process();
    let inventory = is_on_gpu.then(Inventory::of_this_machine);
    let gpu = inventory.and_then(|inventory| inventory.visible.into_iter().next());
    FreeMemory {
        host_bytes: memory.available_bytes,
        group: memory.limit.map(|limit| limit.group),
        gpu: gpu.map(|gpu| {
            let free_bytes = gpu.free_bytes.unwrap_or(gpu.memory_bytes);
            let previous = MAX_FREE_GPU_BYTES.fetch_max(free_bytes, Ordering::Relaxed);
            (gpu.uuid, previous.max(free_bytes))
        }),
    }
}

/// Returns freed memory to the OS. Otherwise the allocator keeps freed memory for one second, and
/// reuses it only for allocations of similar size.
#[expect(
    unsafe_code,
    reason = "calls the allocator's C library to return memory to the OS"
)]
fn release() {
    // Disable transparent huge pages, or touching one released byte would fault in 2 MiB again.
    let [enable, unused]: [libc::c_ulong; 2] = [1, 0];
    // SAFETY: the call takes no pointers and only changes the page size that the kernel uses.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, enable, unused, unused, unused) };
    // SAFETY: the call takes no pointers, touches only freed memory, and is thread-safe.
    unsafe { libmimalloc_sys::mi_collect(true) }
}
