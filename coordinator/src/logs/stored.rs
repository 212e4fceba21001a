//! The format of a job's log files: one JSON object per line of output.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Read as _, Seek as _, SeekFrom};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use muster_history::EventFile;
use muster_proto::v1;
use serde::{Deserialize, Serialize};

use crate::event_files::{file_path, list_jsonl};

/// The end of the stem of a job's rotated file. No job's key has this character.
pub(super) const ROTATED_SUFFIX: &str = "~1";

/// The number of bytes that are read first from the end of a file.
const TAIL_BYTES: u64 = 16 << 10;

/// The memory that the lines of one chunk take. The last line may exceed it.
const CHUNK_BYTES: usize = 256 << 10;

/// Tells whether a reader needs no lines before these.
type IsEnough<'a> = dyn Fn(&[v1::LogRecord]) -> bool + 'a;

#[derive(Debug, Serialize, Deserialize)]
struct StoredLine {
    time: f64,
    /// The generation (sequence number) of the job's process group that the rank belonged to.
    generation: u64,
    rank: u32,
    text: String,
    /// The line's sequence number within the job, starting at 1.
    seq: u64,
    /// The worker's number of the line; 0 if it has none.
    #[serde(default, rename = "n")]
    worker_line: u64,
}

/// Renames the rotated files of earlier builds. They called that of job `a` `a.1.jsonl`, which is
/// also the current file of job `a.1`. Only a job has a file in `events`.
pub(crate) fn rename_rotated_files(logs: &Path, events: &Path) -> io::Result<()> {
    if !logs.exists() {
        return Ok(());
    }
    for stem in list_jsonl(logs, |_| true)? {
        if let Some(job) = stem.strip_suffix(".1")
            && EventFile::exists(&file_path(events, job))
            && !EventFile::exists(&file_path(events, &stem))
        {
            let rotated = file_path(logs, &format!("{job}{ROTATED_SUFFIX}"));
            std::fs::rename(file_path(logs, &stem), rotated)?;
        }
    }
    Ok(())
}

pub(super) fn encode(record: &v1::LogRecord) -> io::Result<Vec<u8>> {
    let line = StoredLine {
        time: record.time,
        generation: record.generation,
        rank: record.rank,
        text: record.text.clone(),
        seq: record.seq,
        worker_line: record.worker_line,
    };
    let mut text = serde_json::to_vec(&line).map_err(io::Error::other)?;
    text.push(b'\n');
    Ok(text)
}

/// Reads a job's last lines from the data directory of a coordinator, which need not be running. It
/// reads further back until `is_enough` accepts the lines, or there are no more.
///
/// # Errors
/// Returns an error if a file exists but cannot be read.
pub fn read_stored_output(
    data: &Path,
    job: &str,
    is_enough: &IsEnough<'_>,
) -> io::Result<Vec<v1::LogRecord>> {
    let path = |suffix| file_path(&data.join("logs"), &format!("{job}{suffix}"));
    read_tail(&[path(""), path(ROTATED_SUFFIX)], is_enough)
}

/// Returns the last lines of a job's files, oldest first. `paths` has the newest file first.
pub(super) fn read_tail(
    paths: &[PathBuf],
    is_enough: &IsEnough<'_>,
) -> io::Result<Vec<v1::LogRecord>> {
    let mut records = Vec::new();
    for mut file in open_all(paths)? {
        let mut end = file.metadata()?.len();
        let mut num_bytes = TAIL_BYTES;
        while end > 0 {
            let start = end.saturating_sub(num_bytes);
            let mut bytes = vec![0; (end - start) as usize];
            file.seek(SeekFrom::Start(start))?;
            file.read_exact(&mut bytes)?;
            let mut lines = bytes.split(|byte| *byte == b'\n');
            // The next read has the whole of the line that this one cuts.
            end = match start {
                0 => 0,
                _ => start + lines.next().map_or(0, <[u8]>::len) as u64,
            };
            // Skip a line that was only partly written before a crash.
            records.splice(..0, lines.filter_map(decode));
            if is_enough(&records) {
                return Ok(records);
            }
            num_bytes *= 4;
        }
    }
    Ok(records)
}

/// Returns the first of the stored lines with these numbers, up to [`CHUNK_BYTES`].
pub(super) fn read_chunk(
    paths: &[PathBuf],
    wanted: &RangeInclusive<u64>,
) -> io::Result<Vec<v1::LogRecord>> {
    let mut records = Vec::new();
    if wanted.is_empty() {
        return Ok(records);
    }
    // The newest file is opened first, so a rotation in between hides no line.
    for file in open_all(paths)?.iter().rev() {
        let mut num_bytes = 0;
        for record in lines_from(file, offset_before(file, *wanted.start())?)? {
            let record = record?;
            if record.seq > *wanted.end() || num_bytes >= CHUNK_BYTES {
                break;
            }
            if wanted.contains(&record.seq) {
                num_bytes += size_of_val(&record) + record.text.len();
                records.push(record);
            }
        }
        if !records.is_empty() {
            break;
        }
    }
    Ok(records)
}

fn open_all(paths: &[PathBuf]) -> io::Result<Vec<File>> {
    let exists = |file: &io::Result<File>| !matches!(file, Err(error) if error.kind() == io::ErrorKind::NotFound);
    paths.iter().map(File::open).filter(exists).collect()
}

/// Returns an offset shortly before the line with number `seq`, by binary search.
fn offset_before(file: &File, seq: u64) -> io::Result<u64> {
    let mut low = 0;
    let mut high = file.metadata()?.len();
    while high - low > TAIL_BYTES {
        let middle = low.midpoint(high);
        match lines_from(file, middle)?.next().transpose()? {
            Some(line) if line.seq <= seq => low = middle,
            _ => high = middle,
        }
    }
    Ok(low)
}

/// Iterates over the whole lines from an offset on.
fn lines_from(
    mut file: &File,
    offset: u64,
) -> io::Result<impl Iterator<Item = io::Result<v1::LogRecord>>> {
    file.seek(SeekFrom::Start(offset))?;
    let lines = BufReader::new(file).split(b'\n');
    Ok(lines.filter_map(|line| line.map(|line| decode(&line)).transpose()))
}

fn decode(bytes: &[u8]) -> Option<v1::LogRecord> {
    let line: StoredLine = serde_json::from_slice(bytes).ok()?;
    Some(v1::LogRecord {
        rank: line.rank,
        time: line.time,
        text: line.text,
        generation: line.generation,
        seq: line.seq,
        num_missing: 0,
        worker_line: line.worker_line,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotated_file_of_an_earlier_build_is_renamed_unless_it_is_another_jobs() {
        let [logs, events] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        for (folder, stems) in [(&logs, ["a", "a.1", "b.1"]), (&events, ["a", "b", "b.1"])] {
            for stem in stems {
                File::create(file_path(folder.path(), stem)).unwrap();
            }
        }
        rename_rotated_files(logs.path(), events.path()).unwrap();
        let mut stems = list_jsonl(logs.path(), |_| true).unwrap();
        stems.sort();
        assert_eq!(stems, ["a", "a~1", "b.1"]);
    }

    /// Writes the lines 1 to 200, of which the second half is in the current file.
    fn write_files(folder: &Path) -> [PathBuf; 2] {
        let paths = ["current", "rotated"].map(|name| folder.join(name));
        for (path, numbers) in paths.iter().zip([101..201, 1..101]) {
            let record = |seq| v1::LogRecord {
                seq,
                text: "x".repeat(seq as usize * 97 % 20_000),
                ..Default::default()
            };
            let lines = numbers.flat_map(|seq| encode(&record(seq)).unwrap());
            std::fs::write(path, lines.collect::<Vec<u8>>()).unwrap();
        }
        paths
    }

    fn numbers(lines: &[v1::LogRecord]) -> Vec<u64> {
        lines.iter().map(|line| line.seq).collect()
    }

    #[test]
    fn tail_reaches_the_requested_line_in_either_file() {
        let folder = tempfile::tempdir().unwrap();
        let paths = write_files(folder.path());
        for (from, expected_first) in [(0, 1..=1), (95, 2..=95), (190, 102..=190), (999, 191..=200)]
        {
            let tail = read_tail(&paths, &|lines| lines.iter().any(|it| it.seq <= from));
            let numbers = numbers(&tail.unwrap());
            assert!(expected_first.contains(&numbers[0]), "{from}: {numbers:?}");
            assert_eq!(numbers, Vec::from_iter(numbers[0]..=200));
        }
    }

    #[test]
    fn chunks_are_small_and_have_every_wanted_line_once() {
        let folder = tempfile::tempdir().unwrap();
        let paths = write_files(folder.path());
        for first in [1, 2, 57, 100, 101, 190, 191] {
            let mut lines = Vec::new();
            loop {
                let chunk = read_chunk(&paths, &(first + lines.len() as u64..=190)).unwrap();
                if chunk.is_empty() {
                    break;
                }
                let num_bytes: usize = chunk.iter().map(|line| line.text.len()).sum();
                assert!(num_bytes < CHUNK_BYTES + 20_000, "{num_bytes}");
                lines.extend(chunk);
            }
            assert_eq!(numbers(&lines), Vec::from_iter(first..=190));
        }
    }
}
