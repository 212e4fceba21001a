//! Memory shared between a program and its rank. It has no name in the file system: the program
//! opens it through this process's `/proc` entry, and it is freed when both have exited.

#![allow(unsafe_code, reason = "the memory is shared with another process")]

use std::fs::File;
use std::io;
use std::ops::Range;
use std::slice;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use memmap2::{Advice, MmapOptions, MmapRaw};
use muster_training::SharedValues;
use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags, fallocate, fcntl_add_seals, memfd_create};

/// A shared array of f32 values.
#[derive(Debug)]
pub(super) struct Memory {
    file: File,
    mapping: Arc<Mapping>,
}

/// The mapped memory, which its borrows keep alive.
#[derive(Debug)]
struct Mapping {
    map: MmapRaw,
    len: usize,
    /// The ranges that are being read in place.
    borrows: Mutex<Vec<Range<usize>>>,
    returned: Condvar,
}

/// A borrowed range, which must not be written until this value is dropped.
struct BorrowedRange {
    mapping: Arc<Mapping>,
    range: Range<usize>,
}

impl Memory {
    /// Maps `len` zeroed values. Pages take memory only once they are used or allocated.
    pub(super) fn new(len: usize) -> io::Result<Self> {
        let file = memfd_create("muster", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        let file = File::from(file);
        file.set_len((len.max(1) * size_of::<f32>()) as u64)?;
        // If the program truncated the file, this process would crash on its next access.
        fcntl_add_seals(&file, SealFlags::SHRINK)?;
        let map = MmapOptions::new().map_raw(&file)?;
        let mapping = Arc::new(Mapping {
            map,
            len,
            borrows: Mutex::default(),
            returned: Condvar::new(),
        });
        Ok(Self { file, mapping })
    }

    /// Allocates the pages of a range, because running out of memory on a later write would kill the program.
    ///
    /// # Errors
    /// Returns an error if the machine does not have enough memory.
    pub(super) fn allocate(&self, range: Range<usize>) -> io::Result<()> {
        if range.is_empty() {
            return Ok(());
        }
        let start = range.start * size_of::<f32>();
        let len = range.len() * size_of::<f32>();
        fallocate(
            &self.file,
            FallocateFlags::empty(),
            start as u64,
            len as u64,
        )?;
        // This only saves page faults, and needs Linux 5.14.
        let _ = self
            .mapping
            .map
            .advise_range(Advice::PopulateRead, start, len);
        Ok(())
    }

    /// Returns the path that another process can open.
    pub(super) fn path(&self) -> String {
        crate::shared_files::share(&self.file)
    }

    pub(super) fn read_range(&self, range: Range<usize>) -> Vec<f32> {
        self.borrow_range(range).to_vec()
    }

    pub(super) fn len(&self) -> usize {
        self.mapping.len
    }

    /// Writes `values`, after waiting for the borrows that overlap them.
    pub(super) fn write(&mut self, start: usize, values: &[f32]) {
        self.range_mut(start, values.len()).copy_from_slice(values);
    }

    /// Like [`Self::write`], but adds `values` to the memory.
    pub(super) fn add(&mut self, start: usize, values: &[f32]) {
        for (sum, value) in self.range_mut(start, values.len()).iter_mut().zip(values) {
            *sum += value;
        }
    }

    /// Returns a range for writing, after waiting for the borrows that overlap it.
    pub(super) fn range_mut(&mut self, start: usize, len: usize) -> &mut [f32] {
        let pointer = self.mapping.pointer(start, len);
        self.reclaim(start..start + len);
        // SAFETY: `pointer` has checked the bounds. Only borrows refer to this memory. None
        // overlaps the range, and no new one can be created while `self` is borrowed.
        unsafe { slice::from_raw_parts_mut(pointer, len) }
    }

    /// Returns `range` without copying it. Call [`Self::reclaim`] before the program may write it.
    pub(super) fn borrow_range(&self, range: Range<usize>) -> SharedValues {
        self.mapping.borrows().push(range.clone());
        let mapping = Arc::clone(&self.mapping);
        SharedValues::new(BorrowedRange { mapping, range })
    }

    /// Waits until no borrow overlaps `range`. Connections to peers release a gradient once it is
    /// sent or they are closed. The checkpoint writer releases the state when it has finished or
    /// failed.
    pub(super) fn reclaim(&self, range: Range<usize>) {
        let overlaps = |borrow: &Range<usize>| borrow.start < range.end && range.start < borrow.end;
        let Mapping { returned, .. } = &*self.mapping;
        drop(returned.wait_while(self.mapping.borrows(), |borrows| {
            borrows.iter().any(overlaps)
        }));
    }
}

impl Mapping {
    fn borrows(&self) -> MutexGuard<'_, Vec<Range<usize>>> {
        self.borrows.lock().unwrap_or_else(PoisonError::into_inner)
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

impl AsRef<[f32]> for BorrowedRange {
    fn as_ref(&self) -> &[f32] {
        let start = self.mapping.pointer(self.range.start, self.range.len());
        // SAFETY: `pointer` has checked the bounds, and the mapping outlives the borrow. The rank
        // reclaims a range before it writes there or lets the program do so. Every bit pattern is a
        // valid f32, so a program that writes at the wrong time corrupts only its own results.
        unsafe { slice::from_raw_parts(start, self.range.len()) }
    }
}

impl Drop for BorrowedRange {
    fn drop(&mut self) {
        let mut borrows = self.mapping.borrows();
        if let Some(index) = borrows.iter().position(|borrow| *borrow == self.range) {
            borrows.swap_remove(index);
        }
        self.mapping.returned.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn write_waits_only_for_borrows_that_it_overlaps() {
        let mut memory = Memory::new(8).unwrap();
        memory.write(0, &[1.0; 4]);
        let borrow = memory.borrow_range(0..4);
        memory.write(4, &[2.0; 4]);
        let writer = thread::spawn(move || {
            memory.write(3, &[3.0]);
            memory.read_range(2..5)
        });
        for _ in 0..1000 {
            thread::yield_now();
            assert_eq!(*borrow, [1.0; 4]);
        }
        assert!(!writer.is_finished());
        drop(borrow);
        assert_eq!(writer.join().unwrap(), [1.0, 3.0, 2.0]);
    }
}
