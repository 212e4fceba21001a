//! Reads the log of a rank process. The process writes to the file directly, so its output does not
//! depend on the worker. The worker resumes reading where it or an earlier daemon stopped.

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The maximum line length. Longer lines are split.
const MAX_LINE_BYTES: usize = 16 << 10;

/// The minimum interval between updates of a line that a program keeps overwriting, such as a
/// progress bar.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of lines returned by one read.
const MAX_LINES: usize = 1024;

/// The maximum size of one process's log. A larger log is truncated to zero length.
const MAX_LOG_BYTES: u64 = 64 << 20;

/// The number of trailing lines included in an exit report.
const TAIL_LINES: usize = 10;

/// Reads a log line by line while the process writes it.
#[derive(Debug)]
pub(crate) struct LogTail {
    log: File,
    /// The number of bytes already returned as lines.
    offset: u64,
    /// The bytes after `offset` that do not form a complete line yet.
    pending: Vec<u8>,
    /// The last time an unterminated progress line was returned.
    last_progress: Option<Instant>,
    /// The most recent lines, for the exit report.
    recent_lines: VecDeque<String>,
    /// The file that stores the offset for the next daemon.
    offset_file: PathBuf,
}

/// Opens the file that a process's output goes to.
///
/// # Errors
/// Returns an error if the file cannot be created.
pub(crate) fn open_log(folder: &Path, process: u64) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.create(true).append(true).read(true).mode(0o600);
    let open = || {
        std::fs::create_dir_all(folder)?;
        options.open(log_path(folder, process))
    };
    // Retention may remove the folder while it is empty.
    open().or_else(|_| open())
}

/// Returns the path of a process's log in its job's folder.
pub(crate) fn log_path(folder: &Path, process: u64) -> PathBuf {
    folder.join(format!("p{process}.log"))
}

/// Returns the process whose log is at this path, if it is a log.
pub(crate) fn process_of_log(path: &Path) -> Option<u64> {
    let name = path.file_name()?.to_str()?;
    name.strip_prefix('p')?.strip_suffix(".log")?.parse().ok()
}

impl LogTail {
    /// Starts reading a log at its current end.
    ///
    /// # Errors
    /// Returns an error if the log cannot be accessed or the offset cannot be saved.
    pub(crate) fn from_end(log: File, offset_file: PathBuf) -> io::Result<Self> {
        let offset = log.metadata()?.len();
        let tail = Self::with_offset(log, offset_file, offset);
        tail.save_offset()?;
        Ok(tail)
    }

    /// Resumes reading where an earlier daemon stopped, or at the start if that is unknown.
    pub(crate) fn resume(log: File, offset_file: PathBuf) -> Self {
        let offset = std::fs::read_to_string(&offset_file).ok();
        let offset = offset.and_then(|text| text.trim().parse().ok());
        Self::with_offset(log, offset_file, offset.unwrap_or_default())
    }

    fn with_offset(log: File, offset_file: PathBuf, offset: u64) -> Self {
        Self {
            log,
            offset,
            pending: Vec::new(),
            last_progress: None,
            recent_lines: VecDeque::new(),
            offset_file,
        }
    }

    fn save_offset(&self) -> io::Result<()> {
        std::fs::write(&self.offset_file, format!("{}\n", self.offset))
    }

    /// Returns the next lines. `has_exited` means that the process has exited, so its last line may
    /// be unterminated.
    ///
    /// # Errors
    /// Returns an error if the log cannot be accessed or the offset cannot be saved.
    pub(crate) fn read(&mut self, has_exited: bool) -> io::Result<Vec<String>> {
        let mut lines = Vec::new();
        let mut buffer = vec![0; MAX_LINE_BYTES];
        while lines.len() < MAX_LINES {
            let position = self.offset + self.pending.len() as u64;
            let read = self.log.read_at(&mut buffer, position)?;
            if read == 0 {
                break;
            }
            self.pending.extend_from_slice(&buffer[..read]);
            self.split_lines(&mut lines);
        }
        self.emit_progress(&mut lines);
        if has_exited && lines.len() < MAX_LINES && !self.pending.is_empty() {
            let pending = std::mem::take(&mut self.pending);
            self.emit_line(&pending, &mut lines);
        }
        if !lines.is_empty() {
            self.save_offset()?;
        }
        self.truncate_if_full()?;
        Ok(lines)
    }

    fn split_lines(&mut self, lines: &mut Vec<String>) {
        let pending = std::mem::take(&mut self.pending);
        let mut pending = &pending[..];
        loop {
            let end = pending.iter().position(|byte| *byte == b'\n');
            let len = end.map_or(pending.len(), |end| end + 1);
            if end.is_none() && len < MAX_LINE_BYTES {
                break;
            }
            let (line, remainder) = pending.split_at(len.min(MAX_LINE_BYTES));
            self.emit_line(line, lines);
            pending = remainder;
        }
        self.pending = pending.to_vec();
    }

    /// Emits the latest progress line that the program has already overwritten, if any.
    fn emit_progress(&mut self, lines: &mut Vec<String>) {
        let is_too_soon = |sent_at: Instant| sent_at.elapsed() < PROGRESS_INTERVAL;
        // A trailing carriage return may be the first half of a CRLF.
        let text = self.pending.strip_suffix(b"\r").unwrap_or(&self.pending);
        let Some(end) = text.iter().rposition(|byte| *byte == b'\r') else {
            return;
        };
        if self.last_progress.is_some_and(is_too_soon)
            || self.pending[..end].trim_ascii().is_empty()
        {
            return;
        }
        self.last_progress = Some(Instant::now());
        let remainder = self.pending.split_off(end);
        let text = std::mem::replace(&mut self.pending, remainder);
        self.emit_line(&text, lines);
    }

    fn emit_line(&mut self, line: &[u8], lines: &mut Vec<String>) {
        self.offset += line.len() as u64;
        let line = String::from_utf8_lossy(line);
        // Drop overwritten text, as a terminal would.
        let line = line.trim_end().rsplit('\r').next().unwrap_or_default();
        let line = line.to_owned();
        self.recent_lines.push_back(line.clone());
        if self.recent_lines.len() > TAIL_LINES {
            self.recent_lines.pop_front();
        }
        lines.push(line);
    }

    /// Truncates an oversized log so that it does not fill the disk.
    ///
    /// # Errors
    /// Returns an error if the log cannot be accessed or the offset cannot be saved.
    pub(crate) fn truncate_if_full(&mut self) -> io::Result<()> {
        let len = self.log.metadata()?.len();
        if len > MAX_LOG_BYTES {
            self.log.set_len(0)?;
            (&self.log).write_all(b"(the log was full; earlier output was discarded)\n")?;
        }
        if len > MAX_LOG_BYTES || len < self.offset {
            self.offset = 0;
            self.pending.clear();
            self.save_offset()?;
        }
        Ok(())
    }

    /// Returns the end of the log, which is long enough to include the message before a backtrace.
    pub(crate) fn last_output(&self) -> io::Result<String> {
        let mut bytes = vec![0; 64 << 10];
        let len = self.log.metadata()?.len();
        let start = len.saturating_sub(bytes.len() as u64);
        let read = self.log.read_at(&mut bytes, start)?;
        Ok(String::from_utf8_lossy(&bytes[..read]).into_owned())
    }

    /// Returns the most recent lines.
    pub(crate) fn last_lines(&self) -> String {
        let lines: Vec<&str> = self.recent_lines.iter().map(String::as_str).collect();
        lines.join("\n")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder(name: &str) -> PathBuf {
        std::env::temp_dir().join(format!("muster-tail-{name}-{}", std::process::id()))
    }

    #[test]
    fn new_reader_resumes_after_the_last_complete_line_sent() {
        let folder = folder("resume");
        let mut log = open_log(&folder, 7).unwrap();
        log.write_all(b"of an older process\n").unwrap();
        let offset_file = folder.join("offset");
        let mut tail =
            LogTail::from_end(open_log(&folder, 7).unwrap(), offset_file.clone()).unwrap();
        assert_eq!(tail.read(false).unwrap(), [""; 0]);
        log.write_all(b"one\ntwo\nthr").unwrap();
        assert_eq!(tail.read(false).unwrap(), ["one", "two"]);
        log.write_all(b"ee\nfour").unwrap();

        let mut tail = LogTail::resume(open_log(&folder, 7).unwrap(), offset_file);
        assert_eq!(tail.read(false).unwrap(), ["three"]);
        assert_eq!(tail.read(true).unwrap(), ["four"], "the process has exited");
        assert_eq!(tail.last_lines(), "three\nfour");
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn progress_bar_is_rate_limited_and_shown_when_done() {
        let folder = folder("progress");
        let mut log = open_log(&folder, 7).unwrap();
        let mut tail =
            LogTail::from_end(open_log(&folder, 7).unwrap(), folder.join("offset")).unwrap();
        let mut write_and_read = |text: &str| {
            log.write_all(text.as_bytes()).unwrap();
            tail.read(false).unwrap()
        };
        assert_eq!(
            write_and_read("\r 0%"),
            [""; 0],
            "the line may be incomplete"
        );
        assert_eq!(write_and_read("\r10%\r20%"), ["10%"]);
        assert_eq!(
            write_and_read("\r30%\r40%"),
            [""; 0],
            "updates are rate-limited"
        );
        assert_eq!(
            write_and_read("\r100%\nend of a line\r\n"),
            ["100%", "end of a line"]
        );
        assert_eq!(write_and_read("cut here\r"), [""; 0]);
        assert_eq!(write_and_read("\n"), ["cut here"]);
        std::fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn long_line_is_split_and_full_log_is_truncated() {
        let folder = folder("bounds");
        let mut log = open_log(&folder, 7).unwrap();
        let mut tail =
            LogTail::from_end(open_log(&folder, 7).unwrap(), folder.join("offset")).unwrap();
        let long = "x".repeat(MAX_LINE_BYTES + 3) + "\n";
        log.write_all(long.as_bytes()).unwrap();
        let lens: Vec<usize> = tail.read(false).unwrap().iter().map(String::len).collect();
        assert_eq!(lens, [MAX_LINE_BYTES, 3]);

        log.set_len(MAX_LOG_BYTES + 1).unwrap();
        tail.truncate_if_full().unwrap();
        log.write_all(b"more\n").unwrap();
        let lines = tail.read(false).unwrap();
        assert!(
            lines[0].contains("was full") && lines[1] == "more",
            "{lines:?}"
        );
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
