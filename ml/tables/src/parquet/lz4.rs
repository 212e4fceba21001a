//! Decompresses the two LZ4 codecs of Parquet.

use lz4_flex::block::{DecompressError, decompress_into};

use crate::budget::Budget;
use crate::error::Error;

/// Decompresses one block. Its size is not stored in it, so the buffer grows until it fits.
pub(super) fn raw(block: &[u8], budget: &Budget) -> Result<Vec<u8>, Error> {
    let mut bytes = vec![0; 4 * block.len() + 1];
    loop {
        match decompress_into(block, &mut bytes) {
            Ok(len) => {
                budget.spend(len as u64)?;
                bytes.truncate(len);
                return Ok(bytes);
            }
            Err(DecompressError::OutputTooSmall { .. }) => {
                budget.check(bytes.len() as u64)?;
                bytes.resize(2 * bytes.len(), 0);
            }
            Err(error) => return Err(Error::damaged(error)),
        }
    }
}

/// Decompresses Hadoop's frames, as Spark writes them. Some writers store one raw block instead.
pub(super) fn hadoop(stored: &[u8], budget: &Budget) -> Result<Vec<u8>, Error> {
    read_frames(stored, budget).map_or_else(|| raw(stored, budget), Ok)
}

/// A frame has its decompressed size, followed by blocks that each start with their stored size.
fn read_frames(mut stored: &[u8], budget: &Budget) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut expected = 0;
    while !stored.is_empty() {
        let size = u32::from_be_bytes(stored.split_off(..4)?.try_into().ok()?) as usize;
        if bytes.len() == expected {
            expected += size;
        } else {
            bytes.append(&mut raw(stored.split_off(..size)?, budget).ok()?);
        }
    }
    (bytes.len() == expected).then_some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hadoop_codec_reads_frames_and_raw_blocks() {
        let budget = Budget::for_bytes(0);
        let frames = b"\0\0\0\x03\0\0\0\x03\x20ab\0\0\0\x02\x10c\0\0\0\x01\0\0\0\x02\x10d";
        assert_eq!(hadoop(frames, &budget).unwrap(), b"abcd");
        assert_eq!(hadoop(b"\x40abcd", &budget).unwrap(), b"abcd");
        assert!(hadoop(&frames[..11], &budget).is_err());
    }
}
