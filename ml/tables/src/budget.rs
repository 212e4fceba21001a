//! The limit on the size that a compressed table may expand to.

use std::fs::File;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::error::Error;

/// Any file may expand to this size.
const MIN_LIMIT_BYTES: u64 = 256 << 20;
/// A larger file may expand by this factor.
const MAX_RATIO: u64 = 200;

/// A count of the bytes that were produced from one file.
pub(crate) struct Budget {
    limit_bytes: u64,
    spent_bytes: AtomicU64,
}

impl Budget {
    pub(crate) fn for_file(file: &File) -> Self {
        Self::for_bytes(file.metadata().map_or(0, |metadata| metadata.len()))
    }

    pub(crate) fn for_bytes(file_bytes: u64) -> Self {
        Self {
            limit_bytes: file_bytes.saturating_mul(MAX_RATIO).max(MIN_LIMIT_BYTES),
            spent_bytes: AtomicU64::new(0),
        }
    }

    pub(crate) fn remaining_bytes(&self) -> u64 {
        self.limit_bytes - self.spent_bytes.load(Ordering::Relaxed)
    }

    /// Rejects a table with too many cells before they are read. A cell counts as 8 bytes.
    pub(crate) fn check_cells(&self, num_rows: u64, num_columns: u64) -> Result<(), Error> {
        self.check(num_rows.saturating_mul(num_columns).saturating_mul(8))
    }

    /// Returns an error unless this many bytes remain.
    pub(crate) fn check(&self, num_bytes: u64) -> Result<(), Error> {
        if num_bytes <= self.remaining_bytes() {
            return Ok(());
        }
        Err(Error::Unsuitable(format!(
            "the table expands to more than {} MiB, but the limit is {MAX_RATIO} times the file's \
             size or {} MiB, whichever is larger; if you trust the file, save the table as CSV",
            self.limit_bytes >> 20,
            MIN_LIMIT_BYTES >> 20
        )))
    }

    pub(crate) fn spend(&self, num_bytes: u64) -> Result<(), Error> {
        self.check(num_bytes)?;
        self.spent_bytes.fetch_add(num_bytes, Ordering::Relaxed);
        Ok(())
    }
}
