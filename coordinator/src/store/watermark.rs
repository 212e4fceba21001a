//! The watermark: the number of the last synced batch, stored in a file next to the engine's files.
//!
//! The engine recovers up to the first batch that it cannot read and silently truncates the rest.
//! That is correct only for batches that were never synced, because a vote or an acknowledged entry
//! must not be lost. So each batch is numbered inside the engine, and this file records the last
//! synced number. A store that recovers fewer batches has lost data.
//!
//! The file holds a CRC-32 and the number, little-endian. At 12 bytes, it cannot be torn. The file
//! is updated after each sync of the log, but is not synced itself. It can therefore be stale after
//! a power loss, and the loss of the last few batches may go undetected.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

const FILE_NAME: &str = "watermark";
const FILE_LEN: usize = 12;

/// The open watermark file.
#[derive(Debug)]
pub(super) struct Watermark(File);

impl Watermark {
    /// Opens the watermark of a store that recovered `num_batches` batches, or creates it for a new
    /// store. The inner error describes an inconsistency.
    pub(super) fn open(folder: &Path, num_batches: u64) -> io::Result<Result<Self, String>> {
        let path = folder.join(FILE_NAME);
        if !path.try_exists()? {
            if num_batches > 0 {
                return Ok(Err(format!("the file {FILE_NAME} is missing")));
            }
            let mut watermark = Self(File::create_new(path)?);
            watermark.initialize(folder)?;
            return Ok(Ok(watermark));
        }
        let file = File::options().read(true).write(true).open(path)?;
        let mut bytes = [0; FILE_LEN];
        match file.read_exact_at(&mut bytes, 0) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => bytes = [0; FILE_LEN],
            Err(error) => return Err(error),
        }
        if num_batches == 0 && bytes == [0; FILE_LEN] {
            // Power failed while the store was being created: the file exists, but its contents
            // never reached the disk.
            let mut watermark = Self(file);
            watermark.initialize(folder)?;
            return Ok(Ok(watermark));
        }
        let synced = decode(&bytes);
        if bytes != encode(synced) {
            return Ok(Err(format!("the file {FILE_NAME} is corrupt")));
        }
        if num_batches < synced {
            return Ok(Err(format!(
                "batch {synced} was durable, but the log ends with batch {num_batches}"
            )));
        }
        Ok(Ok(Self(file)))
    }

    /// Makes a new store's watermark durable, before any batch is written.
    fn initialize(&mut self, folder: &Path) -> io::Result<()> {
        self.advance(0)?;
        self.0.sync_all()?;
        File::open(folder)?.sync_all()
    }

    /// Records that `num_batches` batches are durable.
    pub(super) fn advance(&mut self, num_batches: u64) -> io::Result<()> {
        self.0.write_all_at(&encode(num_batches), 0)
    }
}

fn encode(num_batches: u64) -> [u8; FILE_LEN] {
    let number = num_batches.to_le_bytes();
    let mut bytes = [0; FILE_LEN];
    bytes[..4].copy_from_slice(&crc32fast::hash(&number).to_le_bytes());
    bytes[4..].copy_from_slice(&number);
    bytes
}

fn decode(bytes: &[u8; FILE_LEN]) -> u64 {
    u64::from_le_bytes(bytes[4..].try_into().expect("the slice has 8 bytes"))
}
