//! The format of a job's log files: one JSON object per line of output.

use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};

use muster_history::EventFile;
use muster_proto::v1;
use serde::{Deserialize, Serialize};

use crate::event_files::{file_path, list_jsonl};

/// The end of the stem of a job's rotated file. No job's key has this character.
pub(super) const ROTATED_SUFFIX: &str = "~1";

/// The number of bytes that are read first from the end of a file.
const TAIL_BYTES: u64 = 16 << 10;

/// Tells whether a reader needs no lines before this one.
type IsEarly = dyn Fn(&v1::LogRecord) -> bool;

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

/// Reads a job's output from the data directory of a coordinator, which need not be running.
///
/// # Errors
/// Returns an error if a file exists but cannot be read.
pub fn read_stored_output(data: &Path, job: &str) -> io::Result<Vec<v1::LogRecord>> {
    let path = |suffix| file_path(&data.join("logs"), &format!("{job}{suffix}"));
    read_tail(&[path(""), path(ROTATED_SUFFIX)], 0)
}

/// Returns the last lines of a job's files, oldest first. They include the last line and all lines
/// from number `from`. `paths` has the newest file first.
pub(super) fn read_tail(paths: &[PathBuf], from: u64) -> io::Result<Vec<v1::LogRecord>> {
    let num_bytes = if from <= 1 { u64::MAX } else { TAIL_BYTES };
    read_files(paths, num_bytes, &move |record| record.seq <= from)
}

/// Like [`read_tail`], but reads back at least to the last line for which `is_early` holds.
pub(super) fn read_back_to(
    paths: &[PathBuf],
    is_early: &IsEarly,
) -> io::Result<Vec<v1::LogRecord>> {
    read_files(paths, TAIL_BYTES, is_early)
}

fn read_files(
    paths: &[PathBuf],
    num_bytes: u64,
    is_early: &IsEarly,
) -> io::Result<Vec<v1::LogRecord>> {
    let mut records = Vec::new();
    for path in paths {
        let mut older = read_file_tail(path, num_bytes, is_early)?;
        older.append(&mut records);
        records = older;
        if records.iter().any(is_early) {
            break;
        }
    }
    Ok(records)
}

fn read_file_tail(
    path: &Path,
    mut num_bytes: u64,
    is_early: &IsEarly,
) -> io::Result<Vec<v1::LogRecord>> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        file => file?,
    };
    let len = file.metadata()?.len();
    loop {
        let mut bytes = Vec::new();
        file.seek(SeekFrom::Start(len.saturating_sub(num_bytes)))?;
        file.read_to_end(&mut bytes)?;
        let lines = bytes.split(|byte| *byte == b'\n');
        // Skip a line that the tail cuts, or that was only partly written before a crash.
        let records: Vec<_> = lines.filter_map(decode).collect();
        if num_bytes >= len || records.iter().any(is_early) {
            return Ok(records);
        }
        num_bytes *= 8;
    }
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

    #[test]
    fn tail_reaches_the_requested_line_in_either_file() {
        let folder = tempfile::tempdir().unwrap();
        let paths = ["current", "rotated"].map(|name| folder.path().join(name));
        for (path, numbers) in paths.iter().zip([101..201, 1..101]) {
            let record = |seq| v1::LogRecord {
                seq,
                text: "x".repeat(5000),
                ..Default::default()
            };
            let lines = numbers.flat_map(|seq| encode(&record(seq)).unwrap());
            std::fs::write(path, lines.collect::<Vec<u8>>()).unwrap();
        }
        for (from, expected_first) in [(0, 1..=1), (95, 2..=95), (190, 102..=190), (999, 191..=200)]
        {
            let tail = read_tail(&paths, from).unwrap();
            let numbers: Vec<u64> = tail.iter().map(|line| line.seq).collect();
            assert!(expected_first.contains(&numbers[0]), "{from}: {numbers:?}");
            assert_eq!(numbers, Vec::from_iter(numbers[0]..=200));
        }
    }
}
