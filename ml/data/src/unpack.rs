//! Reads a data file's bytes, and unpacks them where it is compressed. The type of the compression
//! follows from the file's first bytes, and not from its name.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bzip2::read::MultiBzDecoder;
use flate2::CrcReader;
use flate2::read::{DeflateDecoder, MultiGzDecoder};
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use zip::CompressionMethod;

use crate::error::DataError;

/// The size of a read from a file, in bytes.
const BUFFER: usize = 1 << 18;

/// Called with a file, the number of bytes read so far, and the file's size, each time another 16 MiB
/// were read.
pub type Listener = fn(&Path, u64, u64);

static LISTENER: OnceLock<Listener> = OnceLock::new();

/// Sets the listener for the progress in large files. A process has one: later calls change nothing.
pub fn listen(listener: Listener) {
    let _ = LISTENER.set(listener);
}

/// A file that reports to the listener how much of it was read.
struct ProgressReader {
    file: File,
    path: PathBuf,
    done: u64,
    total: u64,
}

impl ProgressReader {
    /// The number of bytes between two reports.
    const REPORT_BYTES: u64 = 1 << 24;

    fn open(path: &Path) -> Result<Self, DataError> {
        let file = open_file(path)?;
        let metadata = file
            .metadata()
            .map_err(|error| DataError::io(path, error))?;
        Ok(Self {
            file,
            path: path.to_owned(),
            done: 0,
            total: metadata.len(),
        })
    }
}

impl Read for ProgressReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read(buffer)?;
        let before = self.done / Self::REPORT_BYTES;
        self.done += read as u64;
        if self.done / Self::REPORT_BYTES > before
            && let Some(listener) = LISTENER.get()
        {
            listener(&self.path, self.done.min(self.total), self.total);
        }
        Ok(read)
    }
}

/// Opens a regular file. Pipes are refused, as data are read more than once and opening a pipe may take
/// for ever. So are devices, whose data may have no end.
fn open_file(path: &Path) -> Result<File, DataError> {
    let io_error = |error| DataError::io(path, error);
    let kind = std::fs::metadata(path).map_err(io_error)?;
    if kind.is_dir() {
        return Err(DataError::unfit(
            path,
            "this is a folder; name a file in it",
        ));
    }
    if !kind.is_file() {
        let fault = "this is no file but a pipe or a device, and data are read more than once; save them as a file";
        return Err(DataError::unfit(path, fault));
    }
    File::open(path).map_err(io_error)
}

/// Inode, size and modification time of a file, which change when the file is written to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FileStamp(u64, u64, i64, i64);

impl FileStamp {
    pub(crate) fn of(path: &Path) -> Result<Self, DataError> {
        let metadata = std::fs::metadata(path).map_err(|error| DataError::io(path, error))?;
        Ok(Self(
            metadata.ino(),
            metadata.len(),
            metadata.mtime(),
            metadata.mtime_nsec(),
        ))
    }
}

/// BLAKE3 of a file's bytes as they are on disk, in hex: the digest in a job's specification.
///
/// # Errors
/// When the file cannot be read.
pub fn digest_file(path: &Path) -> Result<String, DataError> {
    let mut hasher = blake3::Hasher::new();
    let read = hasher.update_reader(ProgressReader::open(path)?);
    read.map_err(|error| DataError::io(path, error))?;
    Ok(hasher.finalize().to_hex().to_string())
}

/// An unpacked file.
pub(crate) struct Unpacked {
    pub(crate) bytes: Box<dyn Read>,
    /// The type of the compression, in words.
    pub(crate) packing: Option<&'static str>,
}

/// Opens a file, and unpacks it where it is a gzip, zstd, bzip2 or zip file.
///
/// # Errors
/// When the file cannot be read, or is a zip file with several files or a password.
pub(crate) fn open(path: &Path) -> Result<Unpacked, DataError> {
    let io_error = |error| DataError::io(path, error);
    let mut file = ProgressReader::open(path)?;
    let mut head = [0; 4];
    let length = read_up_to(&mut file.file, &mut head).map_err(io_error)?;
    file.file.seek(SeekFrom::Start(0)).map_err(io_error)?;
    let buffered = |file| BufReader::with_capacity(BUFFER, file);
    let (packing, bytes): (_, Box<dyn Read>) = match &head[..length] {
        [0x1f, 0x8b, 8, ..] => (Some("gzip"), Box::new(MultiGzDecoder::new(buffered(file)))),
        [b'B', b'Z', b'h', b'1'..=b'9'] => {
            (Some("bzip2"), Box::new(MultiBzDecoder::new(buffered(file))))
        }
        [0x28, 0xb5, 0x2f, 0xfd] | [0x50..=0x5f, 0x2a, 0x4d, 0x18] => {
            let frames = ZstdFrames {
                source: buffered(file),
                decoder: FrameDecoder::new(),
                is_in_frame: false,
            };
            (Some("zstd"), Box::new(frames))
        }
        [b'P', b'K', 3, 4] | [b'P', b'K', 5, 6] => (Some("zip"), zip_member(path, file.file)?),
        _ => (None, Box::new(file)),
    };
    Ok(Unpacked { bytes, packing })
}

/// Reads until `buffer` is full or the source ends. Returns the number of bytes read.
pub(crate) fn read_up_to(source: &mut dyn Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut length = 0;
    while length < buffer.len() {
        match source.read(&mut buffer[length..]) {
            Ok(0) => break,
            Ok(read) => length += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(length)
}

/// Opens the only file in a zip file.
fn zip_member(path: &Path, file: File) -> Result<Box<dyn Read>, DataError> {
    let io_error = |error: zip::result::ZipError| DataError::io(path, error.into());
    let mut archive = zip::ZipArchive::new(BufReader::new(file)).map_err(io_error)?;
    // All members are checked, as programs write the parts of a workbook in different orders.
    for index in 0..archive.len() {
        let member = archive.by_index_raw(index).map_err(io_error)?;
        if member.name().map_err(io_error)?.starts_with("xl/") {
            let fault = "this is an Excel workbook; save the sheet as CSV, and name that file";
            return Err(DataError::unfit(path, fault));
        }
    }
    let mut found: Option<(String, ZipMember)> = None;
    for index in 0..archive.len() {
        let member = archive.by_index_raw(index).map_err(io_error)?;
        let name = member.name().map_err(io_error)?.into_owned();
        // macOS adds a folder of its own to the contents.
        if member.is_dir() || name.starts_with("__MACOSX/") {
            continue;
        }
        if member.encrypted() {
            let fault = "this zip file has a password; unpack it, and name the file in it";
            return Err(DataError::unfit(path, fault));
        }
        if let Some((first, _)) = &found {
            let fault = format!(
                "this zip file holds several files, {first:?} and {name:?} among them; unpack it, and name one"
            );
            return Err(DataError::unfit(path, fault));
        }
        let place = ZipMember {
            start: member.data_start().unwrap_or_default(),
            size: member.compressed_size(),
            method: member.compression(),
            checksum: member.crc32(),
        };
        found = Some((name, place));
    }
    let Some((_, member)) = found else {
        return Err(DataError::unfit(
            path,
            "this zip file holds no file; name one with data",
        ));
    };
    let mut file = archive.into_inner();
    let seek = file.seek(SeekFrom::Start(member.start));
    seek.map_err(|error| DataError::io(path, error))?;
    let packed = file.take(member.size);
    let bytes: Box<dyn Read> = match member.method {
        CompressionMethod::Stored => Box::new(packed),
        CompressionMethod::Deflated => Box::new(DeflateDecoder::new(packed)),
        other => {
            let fault =
                format!("this zip file is packed by {other:?}, which is not read; unpack it first");
            return Err(DataError::unfit(path, fault));
        }
    };
    Ok(Box::new(ChecksumReader {
        bytes: CrcReader::new(bytes),
        expected: member.checksum,
    }))
}

/// The place of a file in a zip file, and its compression.
struct ZipMember {
    start: u64,
    size: u64,
    method: CompressionMethod,
    checksum: u32,
}

/// Reads bytes, and compares their checksum at the end.
struct ChecksumReader {
    bytes: CrcReader<Box<dyn Read>>,
    expected: u32,
}

impl Read for ChecksumReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.bytes.read(buffer)?;
        if read == 0 && !buffer.is_empty() && self.bytes.crc().sum() != self.expected {
            return Err(wrong_checksum());
        }
        Ok(read)
    }
}

fn wrong_checksum() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "its checksum is another one")
}

/// The text of a zstd file with several frames, as parallel compressors write them. Frames that have no
/// text, but the places of the others, are skipped.
struct ZstdFrames {
    source: BufReader<ProgressReader>,
    decoder: FrameDecoder,
    is_in_frame: bool,
}

impl ZstdFrames {
    /// Moves the decoder to the next frame with text; `false` where there is none.
    fn next(&mut self) -> Result<bool, io::Error> {
        let damaged = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        while !self.source.fill_buf()?.is_empty() {
            match self.decoder.init(&mut self.source) {
                Ok(()) => return Ok(true),
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    let mut other = (&mut self.source).take(u64::from(length));
                    io::copy(&mut other, &mut io::sink())?;
                }
                Err(error) => return Err(damaged(error)),
            }
        }
        Ok(false)
    }
}

impl Read for ZstdFrames {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.is_in_frame || self.next()? {
            self.is_in_frame = true;
            while self.decoder.can_collect() == 0 && !self.decoder.is_finished() {
                let one = BlockDecodingStrategy::UptoBlocks(1);
                let decoded = self.decoder.decode_blocks(&mut self.source, one);
                decoded.map_err(io::Error::other)?;
            }
            let read = self.decoder.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            // The frame was read to its end, so the checksum covers all of it.
            let written = self.decoder.get_checksum_from_data();
            if written.is_some() && written != self.decoder.get_calculated_checksum() {
                return Err(wrong_checksum());
            }
            self.is_in_frame = false;
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests;
