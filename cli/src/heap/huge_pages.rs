//! mimalloc, with transparent huge pages only for large blocks.
//!
//! Tensors need huge pages to avoid page faults and TLB misses. With huge pages for the whole heap,
//! however, each daemon and rank would clear tens of megabytes that it never uses.

#![expect(unsafe_code, reason = "implements the global allocator")]

use std::alloc::{GlobalAlloc, Layout};

use mimalloc::MiMalloc;

const HUGE_PAGE_BYTES: usize = 2 << 20;

/// The size from which filling a block takes much longer than a system call.
const MIN_LARGE_BLOCK_BYTES: usize = 512 << 10;

pub(super) struct Allocator;

// SAFETY: every method passes its arguments to mimalloc, and returns that result.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller has the same obligations.
        let block = unsafe { MiMalloc.alloc(layout) };
        with_huge_pages(block, layout.size())
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller has the same obligations.
        let block = unsafe { MiMalloc.alloc_zeroed(layout) };
        with_huge_pages(block, layout.size())
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller has the same obligations.
        let block = unsafe { MiMalloc.realloc(block, layout, new_size) };
        with_huge_pages(block, new_size)
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: the caller has the same obligations.
        unsafe { MiMalloc.dealloc(block, layout) }
    }
}

/// Requests the huge pages that overlap a block, if it is large. Returns the block.
#[inline(always)]
fn with_huge_pages(block: *mut u8, num_bytes: usize) -> *mut u8 {
    if num_bytes >= MIN_LARGE_BLOCK_BYTES && !block.is_null() {
        let offset = block.addr() % HUGE_PAGE_BYTES;
        let start = block.wrapping_sub(offset);
        let len = (offset + num_bytes).next_multiple_of(HUGE_PAGE_BYTES);
        // SAFETY: the advice changes no contents, and the kernel skips any unmapped part.
        unsafe { libc::madvise(start.cast(), len, libc::MADV_HUGEPAGE) };
    }
    block
}
