//! Per-rank log files, with the layout and meaning of torchrun's `--log-dir`, `--redirects` and
//! `--tee`. The program writes to the files directly, and a thread copies the teed files to the
//! rank's own log.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::polling::next_pause;

/// The interval for copying teed files while they grow.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The maximum number of bytes that are copied at once, or read to describe a failure.
const MAX_READ_BYTES: u64 = 256 << 10;

/// The file names by descriptor. A descriptor's number is also its bit in [`Streams`].
const FILES: [(u8, &str); 2] = [(1, "stdout.log"), (STDERR, "stderr.log")];
const STDERR: u8 = 2;

/// The streams selected for each local rank: 0 for none, 1 for stdout, 2 for stderr, 3 for both.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Streams {
    default: u8,
    by_rank: BTreeMap<u32, u8>,
}

impl FromStr for Streams {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let bits = |text: &str| text.parse().ok().filter(|bits: &u8| *bits <= 3);
        if let Some(default) = bits(text) {
            let by_rank = BTreeMap::new();
            return Ok(Self { default, by_rank });
        }
        let by_rank = text.split(',').map(|entry| {
            let (rank, streams) = entry.split_once(':')?;
            Some((rank.parse().ok()?, bits(streams)?))
        });
        let by_rank = by_rank.collect::<Option<_>>().ok_or(
            "expected 0 (none), 1 (stdout), 2 (stderr), 3 (both), or a list by local rank such as \
             0:1,1:2",
        )?;
        Ok(Self {
            default: 0,
            by_rank,
        })
    }
}

impl Streams {
    /// Whether no stream of any rank is selected.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.default == 0 && self.by_rank.values().all(|bits| *bits == 0)
    }

    fn contains(&self, local_rank: u32, descriptor: u8) -> bool {
        self.by_rank.get(&local_rank).unwrap_or(&self.default) & descriptor != 0
    }
}

/// The log files of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogFiles {
    /// The run's directory, which gets a subdirectory `attempt_N/LOCAL_RANK` for each attempt.
    pub folder: PathBuf,
    /// The streams that go only to files.
    pub redirects: Streams,
    /// The streams that go to both files and the console.
    pub tee: Streams,
}

/// The log files of one attempt to run a program. Dropping it copies the remaining teed output.
#[derive(Debug)]
pub struct RankLogs {
    folder: PathBuf,
    /// The redirected descriptors and their files.
    files: Vec<(u8, PathBuf)>,
    /// The standard error file, positioned after earlier output, if it is not teed.
    redirected_stderr: Option<File>,
    /// The thread that copies the teed files until the sender is dropped.
    tee: Option<(Sender<()>, JoinHandle<()>)>,
}

impl LogFiles {
    /// Whether any output goes to a file.
    #[must_use]
    pub fn has_redirects(&self) -> bool {
        !self.redirects.is_empty() || !self.tee.is_empty()
    }

    /// Creates the files of one rank. Existing files are appended to.
    ///
    /// # Errors
    /// Returns an error if a file or the thread cannot be created.
    pub fn open(&self, attempt: u64, local_rank: u32) -> io::Result<RankLogs> {
        let folder = self.folder.join(format!("attempt_{attempt}/{local_rank}"));
        fs::create_dir_all(&folder)?;
        let mut files = Vec::new();
        let mut teed = Vec::new();
        let mut redirected_stderr = None;
        for (descriptor, name) in FILES {
            let is_teed = self.tee.contains(local_rank, descriptor);
            if !is_teed && !self.redirects.contains(local_rank, descriptor) {
                continue;
            }
            let path = folder.join(name);
            let mut options = OpenOptions::new();
            let mut file = options.create(true).append(true).read(true).open(&path)?;
            file.seek(SeekFrom::End(0))?;
            files.push((descriptor, path));
            if is_teed {
                teed.push((file, Vec::new()));
            } else if descriptor == STDERR {
                redirected_stderr = Some(file);
            }
        }
        let (stop, stopped) = channel::<()>();
        let thread = thread::Builder::new()
            .name("tee".to_owned())
            .spawn(move || {
                let mut is_last = teed.is_empty();
                let mut last_output = Instant::now();
                while !is_last {
                    let pause = next_pause(POLL_INTERVAL, last_output.elapsed());
                    is_last = stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout);
                    for (file, pending) in &mut teed {
                        // Ignore errors: the output is still in the log file.
                        if copy_lines(file, pending, is_last).unwrap_or_default() {
                            last_output = Instant::now();
                        }
                    }
                }
            })?;
        Ok(RankLogs {
            folder,
            files,
            redirected_stderr,
            tee: Some((stop, thread)),
        })
    }
}

/// Copies new output to standard error. An incomplete line stays in `pending`, so that the lines of
/// two files are not mixed. Returns whether the file has grown.
fn copy_lines(file: &File, pending: &mut Vec<u8>, is_last: bool) -> io::Result<bool> {
    let mut has_grown = false;
    while file.take(MAX_READ_BYTES).read_to_end(pending)? > 0 {
        has_grown = true;
        let end = pending.iter().rposition(|byte| b"\n\r".contains(byte));
        let is_too_long = pending.len() as u64 >= MAX_READ_BYTES;
        let end = end.map_or(if is_too_long { pending.len() } else { 0 }, |end| end + 1);
        io::stderr().write_all(pending.drain(..end).as_slice())?;
    }
    if is_last && !pending.is_empty() {
        pending.push(b'\n');
        io::stderr().write_all(pending)?;
    }
    Ok(has_grown)
}

impl RankLogs {
    /// Returns the file for `TORCHELASTIC_ERROR_FILE`.
    #[must_use]
    pub fn error_file(&self) -> PathBuf {
        self.folder.join("error.json")
    }

    /// Returns a command that redirects its output and then replaces itself with `program`.
    #[must_use]
    pub fn command(&self, program: Vec<String>) -> Vec<String> {
        let redirect = |program: Vec<String>, (descriptor, path): &(u8, PathBuf)| {
            let script = format!(r#"exec "$@" {descriptor}>>"$0""#);
            let shell = ["/bin/sh", "-c", &script, &Path::to_string_lossy(path)].map(str::to_owned);
            shell.into_iter().chain(program).collect()
        };
        self.files.iter().fold(program, redirect)
    }

    /// Copies the remaining teed output. Returns the end of the program's standard error if it went
    /// only to a file.
    #[must_use]
    pub fn finish(mut self) -> Option<String> {
        let mut file = self.redirected_stderr.take()?;
        let start = file.stream_position().ok()?;
        let end = file.metadata().ok()?.len();
        let start = start.max(end.saturating_sub(MAX_READ_BYTES));
        file.seek(SeekFrom::Start(start)).ok()?;
        let mut bytes = Vec::new();
        file.take(MAX_READ_BYTES).read_to_end(&mut bytes).ok()?;
        Some(String::from_utf8_lossy(&bytes).into_owned())
    }
}

impl Drop for RankLogs {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.tee.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_selected_for_all_ranks_or_by_rank() {
        let selected = |text: &str| {
            let streams: Streams = text.parse().unwrap();
            [0, 1, 2].map(|rank| [1, 2].map(|descriptor| streams.contains(rank, descriptor)))
        };
        assert_eq!(selected("2"), [[false, true]; 3]);
        let expected = [[true, false], [false, false], [true, true]];
        assert_eq!(selected("0:1,2:3"), expected);
        for invalid in ["", "4", "0:4", "1,2", "a:1", "0:1,"] {
            assert!(invalid.parse::<Streams>().is_err(), "{invalid}");
        }
    }
}
