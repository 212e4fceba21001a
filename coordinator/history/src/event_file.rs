//! One job's event stream on disk, addressed by its uncompressed byte offsets (ADR 53).
//!
//! ```text
//! JOB.jsonl              the whole stream; as long as it exists, the folder is ignored
//! JOB.compressed/N       MAGIC | number of newlines (u64) | the Nth MiB of the stream, compressed
//! JOB.compressed/tail    MAGIC | offset (u64) | the stream from that offset, uncompressed
//! ```
//!
//! Blocks are durable before a tail that starts after them, and never change from then on. A reader
//! therefore needs no lock.

mod columns;

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, BufRead, Cursor, ErrorKind, Read, Write as _};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

const MAGIC: &[u8; 8] = b"events1\n";
const HEADER_BYTES: u64 = 16;
const TAIL: &str = "tail";

/// The maximum size of a chunk of uncompressed events.
const MAX_PLAIN_READ_BYTES: u64 = 256 << 10;

/// An open event stream. Its path is always that of `JOB.jsonl`. All methods block, and fail if the
/// disk does or a file is corrupt.
#[derive(Debug)]
pub struct EventFile {
    path: PathBuf,
    /// The uncompressed part of the stream.
    file: File,
    /// The offset in the stream at which that part starts.
    start: u64,
    header_bytes: u64,
}

impl EventFile {
    /// The uncompressed size of a block.
    pub const BLOCK_BYTES: u64 = 1 << 20;

    /// Opens a stream for reading. Events that are appended later may not be visible.
    pub fn open(path: &Path) -> io::Result<Self> {
        Self::open_with(path, File::options().read(true))
    }

    /// Opens or creates a stream for its only writer.
    pub fn create(path: &Path) -> io::Result<Self> {
        let mut options = File::options();
        options.read(true).write(true).mode(0o600);
        match Self::open_with(path, &options) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                Self::open_with(path, options.create_new(true))
            }
            opened => opened,
        }
    }

    fn open_with(path: &Path, options: &OpenOptions) -> io::Result<Self> {
        let (start, header_bytes, file) = match options.open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let tail = folder_of(path).join(TAIL);
                let file = options.open(&tail)?;
                (read_header(&file, &tail)?, HEADER_BYTES, file)
            }
            opened => (0, 0, opened?),
        };
        Ok(Self {
            path: path.to_owned(),
            file,
            start,
            header_bytes,
        })
    }

    /// Returns the job whose stream a directory entry belongs to.
    #[must_use]
    pub fn job_of(name: &str) -> Option<&str> {
        name.strip_suffix(".jsonl")
            .or_else(|| name.strip_suffix(".compressed"))
    }

    /// Whether a stream exists in either form.
    #[must_use]
    pub fn exists(path: &Path) -> bool {
        path.exists() || folder_of(path).exists()
    }

    /// Returns the total size of a stream's files.
    #[must_use]
    pub fn stored_bytes(path: &Path) -> u64 {
        let files = fs::read_dir(folder_of(path))
            .into_iter()
            .flatten()
            .flatten();
        let files = files.map(|file| file.metadata()).chain([path.metadata()]);
        files.flatten().map(|metadata| metadata.len()).sum()
    }

    /// Deletes a stream, if it exists.
    pub fn delete(path: &Path) -> io::Result<()> {
        ignore_missing(fs::remove_dir_all(folder_of(path)))?;
        ignore_missing(fs::remove_file(path))
    }

    /// Returns the offset at which the compressed part ends.
    #[must_use]
    pub fn compressed_end(&self) -> u64 {
        self.start
    }

    /// Returns the offset at which the stream ends.
    pub fn end(&self) -> io::Result<u64> {
        let length = self.file.metadata()?.len();
        Ok(self
            .start
            .saturating_add(length.saturating_sub(self.header_bytes)))
    }

    /// Returns the time of the last write.
    pub fn modified(&self) -> io::Result<SystemTime> {
        self.file.metadata()?.modified()
    }

    /// Reads the start of a range: at most one block, and nothing at the end of the stream.
    pub fn read_chunk(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let length = range.end.saturating_sub(range.start);
        if length == 0 {
            return Ok(Vec::new());
        }
        if range.start < self.start {
            let mut bytes = self.read_block(range.start / Self::BLOCK_BYTES)?;
            bytes.drain(..(range.start % Self::BLOCK_BYTES) as usize);
            bytes.truncate(length.min(Self::BLOCK_BYTES) as usize);
            return Ok(bytes);
        }
        let mut bytes = vec![0; length.min(MAX_PLAIN_READ_BYTES) as usize];
        let count = self.file.read_at(&mut bytes, self.position(range.start)?)?;
        bytes.truncate(count);
        Ok(bytes)
    }

    /// Returns a reader of a range, which stops early at the end of the stream.
    #[must_use]
    pub fn reader(&self, range: Range<u64>) -> impl BufRead + '_ {
        io::BufReader::new(Reader {
            file: self,
            unread: range,
            chunk: Cursor::default(),
        })
    }

    /// Like [`Self::skip_blocks_before`], but searches from the end if the line is not compressed.
    /// The stream has exactly `num_lines` lines before the offset `end`.
    pub fn seek(&self, line: u64, (num_lines, end): (u64, u64)) -> io::Result<(u64, u64)> {
        let mut offset = end;
        let mut index = num_lines;
        if index <= line && offset <= self.end()? {
            return Ok((offset, index));
        }
        // Small chunks keep the caller from reading many lines that it does not want.
        let mut chunk = vec![0; 16 << 10];
        while offset > self.start && offset <= self.end()? {
            let start = (offset.saturating_sub(chunk.len() as u64)).max(self.start);
            let bytes = &mut chunk[..(offset - start) as usize];
            self.file.read_exact_at(bytes, self.position(start)?)?;
            offset = start;
            index = index.saturating_sub(count_newlines(bytes));
            if index < line {
                return Ok((offset, index));
            }
        }
        self.skip_blocks_before(line)
    }

    /// Skips the blocks before the line with index `line`, without decoding them. Returns an offset
    /// that is not after that line's start, and the index of the line that contains the offset.
    pub fn skip_blocks_before(&self, line: u64) -> io::Result<(u64, u64)> {
        let mut offset = 0;
        let mut index = 0;
        while offset < self.start {
            let (_, num_newlines) = self.open_block(offset / Self::BLOCK_BYTES)?;
            if num_newlines >= line - index {
                break;
            }
            offset += Self::BLOCK_BYTES;
            index += num_newlines;
        }
        Ok((offset, index))
    }

    /// Writes at an offset after the compressed part.
    pub fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_all_at(bytes, self.position(offset)?)
    }

    /// Ends the stream at an offset after the compressed part.
    pub fn truncate(&self, offset: u64) -> io::Result<()> {
        self.file.set_len(self.position(offset)?)
    }

    /// Makes all writes durable. The caller syncs the folder that contains the stream.
    pub fn sync(&self) -> io::Result<()> {
        if self.start > 0 {
            File::open(folder_of(&self.path))?.sync_all()?;
        }
        self.file.sync_all()
    }

    /// Stores a compressed copy of a block, whose bytes must be final. It is unused until
    /// [`Self::commit_blocks`].
    pub fn compress_block(&self, number: u64) -> io::Result<()> {
        let mut text = vec![0; Self::BLOCK_BYTES as usize];
        let position = self.position(number * Self::BLOCK_BYTES)?;
        self.file.read_exact_at(&mut text, position)?;
        let compressed = columns::encode(&text)?;
        // The original is about to be deleted.
        if columns::decode(&compressed).as_ref() != Some(&text) {
            return Err(io::Error::other("a block does not decompress to its input"));
        }
        let path = self.block_path(number);
        (DirBuilder::new().recursive(true).mode(0o700)).create(folder_of(&self.path))?;
        replace(&path, count_newlines(&text), compressed.as_slice())
    }

    /// Atomically drops the uncompressed bytes outside `kept`. All blocks before that range must be
    /// stored. Only the writer may call this, and must then reopen the stream.
    pub fn commit_blocks(self, kept: Range<u64>) -> io::Result<()> {
        if kept.start > kept.end || kept.end > self.end()? {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        let folder = folder_of(&self.path);
        let directory = File::open(&folder)?;
        let parent = File::open(folder.join(".."))?;
        directory.sync_all()?;
        parent.sync_all()?;
        replace(&folder.join(TAIL), kept.start, self.reader(kept.clone()))?;
        directory.sync_all()?;
        ignore_missing(fs::remove_file(&self.path))
    }

    /// Converts an offset in the stream to one in the uncompressed file.
    fn position(&self, offset: u64) -> io::Result<u64> {
        match offset.checked_sub(self.start) {
            Some(position) => Ok(position + self.header_bytes),
            None => Err(io::Error::other(format!(
                "byte {offset} is already compressed"
            ))),
        }
    }

    fn block_path(&self, number: u64) -> PathBuf {
        folder_of(&self.path).join(format!("{number:08}"))
    }

    fn open_block(&self, number: u64) -> io::Result<(File, u64)> {
        let path = self.block_path(number);
        let file = File::open(&path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => damaged(&path),
            _ => error,
        })?;
        let num_newlines = read_header(&file, &path)?;
        Ok((file, num_newlines))
    }

    fn read_block(&self, number: u64) -> io::Result<Vec<u8>> {
        let (mut file, num_newlines) = self.open_block(number)?;
        let mut compressed = Vec::new();
        file.read_to_end(&mut compressed)?;
        let text = columns::decode(&compressed).filter(|text| {
            text.len() as u64 == Self::BLOCK_BYTES && count_newlines(text) == num_newlines
        });
        text.ok_or_else(|| damaged(&self.block_path(number)))
    }
}

struct Reader<'a> {
    file: &'a EventFile,
    unread: Range<u64>,
    chunk: Cursor<Vec<u8>>,
}

impl Read for Reader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.chunk.fill_buf()?.is_empty() {
            let bytes = self.file.read_chunk(self.unread.clone())?;
            self.unread.start += bytes.len() as u64;
            self.chunk = Cursor::new(bytes);
        }
        self.chunk.read(buffer)
    }
}

fn folder_of(path: &Path) -> PathBuf {
    path.with_extension("compressed")
}

fn count_newlines(text: &[u8]) -> u64 {
    text.iter().filter(|byte| **byte == b'\n').count() as u64
}

fn read_header(mut file: &File, path: &Path) -> io::Result<u64> {
    let mut header = [[0; 8]; 2];
    match file.read_exact(header.as_flattened_mut()) {
        Ok(()) if header[0] == *MAGIC => Ok(u64::from_le_bytes(header[1])),
        Err(error) if error.kind() != ErrorKind::UnexpectedEof => Err(error),
        _ => Err(damaged(path)),
    }
}

/// Replaces a file atomically with a header and `content`. The caller syncs the folder.
fn replace(path: &Path, number: u64, mut content: impl Read) -> io::Result<()> {
    let temporary = path.with_extension("tmp");
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    let result = options.open(&temporary).and_then(|mut file| {
        file.write_all([*MAGIC, number.to_le_bytes()].as_flattened())?;
        io::copy(&mut content, &mut file)?;
        file.sync_all()?;
        fs::rename(&temporary, path)
    });
    if result.is_err() {
        // The disk may be full. A file that remains is overwritten by the next attempt.
        let _ = fs::remove_file(&temporary);
    }
    result
}

fn damaged(path: &Path) -> io::Error {
    let message = format!(
        "{} is missing or damaged; replace this coordinator, or restore a backup",
        path.display()
    );
    io::Error::new(ErrorKind::InvalidData, message)
}

fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests;
