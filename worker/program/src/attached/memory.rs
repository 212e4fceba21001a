//! Memory shared between a program and its rank. It has no name in the file system: the program
//! opens it through this process's `/proc` entry, and it is freed when both have exited.

#![allow(unsafe_code, reason = "the memory is shared with another process")]

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::ptr;

use memmap2::{MmapOptions, MmapRaw};
use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags, fallocate, fcntl_add_seals, memfd_create};

/// A shared array of f32 values.
#[derive(Debug)]
pub(super) struct Memory {
    file: File,
    map: MmapRaw,
    len: usize,
}

impl Memory {
    /// Allocates `len` zeroed values.
    ///
    /// # Errors
    /// Returns an error if the machine does not have enough memory.
    pub(super) fn new(len: usize) -> io::Result<Self> {
        let file = memfd_create("muster", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        // Allocate up front: running out of memory on a later write would kill the program.
        let num_bytes = (len.max(1) * size_of::<f32>()) as u64;
        fallocate(&file, FallocateFlags::empty(), 0, num_bytes)?;
        // If the program truncated the file, this process would crash on its next access.
        fcntl_add_seals(&file, SealFlags::SHRINK)?;
        let file = File::from(file);
        let map = MmapOptions::new().populate().map_raw(&file)?;
        Ok(Self { file, map, len })
    }

    /// Returns the path that another process can open.
    pub(super) fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd())
    }

    pub(super) fn read(&self, start: usize, values: &mut [f32]) {
        let from = self.pointer(start, values.len());
        // SAFETY: `pointer` has checked the bounds. Every bit pattern is a valid f32, so a program
        // that writes out of turn corrupts only its own results.
        unsafe { ptr::copy_nonoverlapping(from, values.as_mut_ptr(), values.len()) }
    }

    pub(super) fn read_range(&self, range: Range<usize>) -> Vec<f32> {
        let mut values = vec![0.0; range.len()];
        self.read(range.start, &mut values);
        values
    }

    pub(super) fn write(&self, start: usize, values: &[f32]) {
        let to = self.pointer(start, values.len());
        // SAFETY: as in `read`; no reference to this memory is ever created.
        unsafe { ptr::copy_nonoverlapping(values.as_ptr(), to, values.len()) }
    }

    /// Returns a pointer to `len` values at index `start`, after checking the bounds.
    fn pointer(&self, start: usize, len: usize) -> *mut f32 {
        let is_inside = start.checked_add(len).is_some_and(|end| end <= self.len);
        assert!(
            is_inside,
            "{len} values at index {start} are outside the shared memory"
        );
        // The mapping is page-aligned, so it is also aligned for f32.
        self.map.as_mut_ptr().cast::<f32>().wrapping_add(start)
    }
}
