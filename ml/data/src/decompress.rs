//! Reads data files with transparent decompression. The compression type is detected from the
//! file's first bytes, not from its name.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use bzip2::read::MultiBzDecoder;
use flate2::CrcReader;
use flate2::read::{DeflateDecoder, MultiGzDecoder};
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use zip::CompressionMethod;

use crate::binary_table::BinaryTable;
use crate::error::DataError;
use crate::source::Source;

/// The read buffer size in bytes.
const BUFFER_BYTES: usize = 1 << 18;

/// A progress callback, called after every 16 MiB with the path, the bytes read so far, and the
/// file size.
pub type ProgressListener = fn(&Path, u64, u64);

static LISTENER: OnceLock<ProgressListener> = OnceLock::new();

/// Sets the process-wide progress callback for large files. Later calls have no effect.
pub fn set_progress_listener(listener: ProgressListener) {
    let _ = LISTENER.set(listener);
}

/// A file reader that reports its progress to the listener.
pub(crate) struct ProgressReader {
    file: File,
    path: PathBuf,
    bytes_read: u64,
    total_bytes: u64,
}

impl ProgressReader {
    /// The number of bytes between two progress reports.
    const REPORT_BYTES: u64 = 1 << 24;

    pub(crate) fn open(path: &Path) -> Result<Self, DataError> {
        let file = open_file(path)?;
        let metadata = file
            .metadata()
            .map_err(|error| DataError::io(path, error))?;
        Ok(Self {
            file,
            path: path.to_owned(),
            bytes_read: 0,
            total_bytes: metadata.len(),
        })
    }
}

impl Read for ProgressReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read(buffer)?;
        let previous_reports = self.bytes_read / Self::REPORT_BYTES;
        self.bytes_read += read as u64;
        if self.bytes_read / Self::REPORT_BYTES > previous_reports
            && let Some(listener) = LISTENER.get()
        {
            listener(
                &self.path,
                self.bytes_read.min(self.total_bytes),
                self.total_bytes,
            );
        }
        Ok(read)
    }
}

/// Opens a regular file. Rejects pipes, because the data is read more than once and opening a pipe
/// can block forever. Also rejects devices, whose data may never end.
fn open_file(path: &Path) -> Result<File, DataError> {
    let io_error = |error| DataError::io(path, error);
    let metadata = std::fs::metadata(path).map_err(io_error)?;
    if metadata.is_dir() {
        return Err(DataError::unsuitable(
            path,
            "this is a folder; specify a file in it",
        ));
    }
    if !metadata.is_file() {
        let problem = "this is a pipe or a device, but the data must be read more than once; save it to a \
             regular file";
        return Err(DataError::unsuitable(path, problem));
    }
    File::open(path).map_err(io_error)
}

/// A stream of a file's decompressed contents.
pub(crate) struct Stream {
    pub(crate) bytes: Box<dyn Read>,
    /// The name of the compression type, or of the binary table format.
    pub(crate) compression: Option<&'static str>,
}

/// Opens a file, decompressing it if it is gzip, zstd, bzip2 or zip. A Parquet file or a
/// workbook is read as CSV.
///
/// # Errors
/// Returns an error if the file cannot be read, or is a zip file with several members or a
/// password.
pub(crate) fn open<'a>(source: impl Into<Source<'a>>) -> Result<Stream, DataError> {
    let source: Source<'_> = source.into();
    let path = source.path;
    if let Some(table) = BinaryTable::detect(path) {
        return Ok(Stream {
            bytes: Box::new(table.open(source)?.text),
            compression: Some(table.name()),
        });
    }
    let io_error = |error| DataError::io(path, error);
    let mut file = ProgressReader::open(path)?;
    let mut head = [0; 4];
    let length = read_up_to(&mut file.file, &mut head).map_err(io_error)?;
    file.file.seek(SeekFrom::Start(0)).map_err(io_error)?;
    let buffered = |file| BufReader::with_capacity(BUFFER_BYTES, file);
    let (compression, bytes): (_, Box<dyn Read>) = match &head[..length] {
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
        [b'P', b'K', 3, 4] | [b'P', b'K', 5, 6] => (Some("zip"), open_zip_member(path, file.file)?),
        _ => (None, Box::new(file)),
    };
    Ok(Stream { bytes, compression })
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

/// Opens the single member of a zip file.
fn open_zip_member(path: &Path, file: File) -> Result<Box<dyn Read>, DataError> {
    let io_error = |error: zip::result::ZipError| DataError::io(path, error.into());
    let mut archive = zip::ZipArchive::new(BufReader::new(file)).map_err(|error| {
        let problem =
            format!("the zip or xlsx file is damaged ({error}); download or save it again");
        DataError::io(path, io::Error::new(io::ErrorKind::InvalidData, problem))
    })?;
    let mut selected: Option<(String, ZipMember)> = None;
    for index in 0..archive.len() {
        let member = archive.by_index_raw(index).map_err(io_error)?;
        let name = member.name().map_err(io_error)?.into_owned();
        // macOS adds a metadata folder to archives.
        if member.is_dir() || name.starts_with("__MACOSX/") {
            continue;
        }
        if member.encrypted() {
            let problem =
                "this zip file is password-protected; extract it and specify the data file inside";
            return Err(DataError::unsuitable(path, problem));
        }
        if let Some((first, _)) = &selected {
            let problem = format!(
                "this zip file contains several files, including {first:?} and {name:?}; \
                 extract it and specify one of them"
            );
            return Err(DataError::unsuitable(path, problem));
        }
        let location = ZipMember {
            start: member.data_start().unwrap_or_default(),
            size: member.compressed_size(),
            method: member.compression(),
            checksum: member.crc32(),
        };
        selected = Some((name, location));
    }
    let Some((_, member)) = selected else {
        return Err(DataError::unsuitable(
            path,
            "this zip file is empty; specify a file that contains data",
        ));
    };
    let mut file = archive.into_inner();
    let seek = file.seek(SeekFrom::Start(member.start));
    seek.map_err(|error| DataError::io(path, error))?;
    let compressed = file.take(member.size);
    let bytes: Box<dyn Read> = match member.method {
        CompressionMethod::Stored => Box::new(compressed),
        CompressionMethod::Deflated => Box::new(DeflateDecoder::new(compressed)),
        other => {
            let problem = format!(
                "this zip file uses the unsupported compression method {other:?}; extract \
                     it first"
            );
            return Err(DataError::unsuitable(path, problem));
        }
    };
    Ok(Box::new(ChecksumReader {
        bytes: CrcReader::new(bytes),
        expected: member.checksum,
    }))
}

/// The location, compression method and checksum of a zip member.
struct ZipMember {
    start: u64,
    size: u64,
    method: CompressionMethod,
    checksum: u32,
}

/// A reader that verifies the checksum at the end of the stream.
struct ChecksumReader {
    bytes: CrcReader<Box<dyn Read>>,
    expected: u32,
}

impl Read for ChecksumReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.bytes.read(buffer)?;
        if read == 0 && !buffer.is_empty() && self.bytes.crc().sum() != self.expected {
            return Err(checksum_error());
        }
        Ok(read)
    }
}

fn checksum_error() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch")
}

/// A reader for zstd files with several frames, as written by parallel compressors. Ignores
/// skippable frames, which hold the offsets of other frames instead of data.
struct ZstdFrames {
    source: BufReader<ProgressReader>,
    decoder: FrameDecoder,
    is_in_frame: bool,
}

impl ZstdFrames {
    /// Advances the decoder to the next data frame. Returns `false` at the end of the file.
    fn next_frame(&mut self) -> Result<bool, io::Error> {
        let corrupt = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        while !self.source.fill_buf()?.is_empty() {
            match self.decoder.init(&mut self.source) {
                Ok(()) => return Ok(true),
                Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                    length,
                    ..
                })) => {
                    let mut skipped = (&mut self.source).take(u64::from(length));
                    io::copy(&mut skipped, &mut io::sink())?;
                }
                Err(error) => return Err(corrupt(error)),
            }
        }
        Ok(false)
    }
}

impl Read for ZstdFrames {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.is_in_frame || self.next_frame()? {
            self.is_in_frame = true;
            while self.decoder.can_collect() == 0 && !self.decoder.is_finished() {
                let strategy = BlockDecodingStrategy::UptoBlocks(1);
                let decoded = self.decoder.decode_blocks(&mut self.source, strategy);
                decoded.map_err(io::Error::other)?;
            }
            let read = self.decoder.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            // The frame was read to its end, so the checksum covers all of it.
            let stored_checksum = self.decoder.get_checksum_from_data();
            if stored_checksum.is_some()
                && stored_checksum != self.decoder.get_calculated_checksum()
            {
                return Err(checksum_error());
            }
            self.is_in_frame = false;
        }
        Ok(0)
    }
}

#[cfg(test)]
mod tests;
