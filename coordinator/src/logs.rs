//! Stores the output of ranks for users to read, in one current and one rotated file per job. Logs
//! are best effort: nothing depends on them, lost lines are not resent, and the files are never
//! synced. Files and subscriptions name a job by its [`JobKey`].

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard, PoisonError};

use muster_coordinator_core::{JobKey, RemovedJobs};
use muster_proto::{convert, v1};
use serde::{Deserialize, Serialize};
use tokio::fs::{self, File, OpenOptions};
use tokio::io::{AsyncWriteExt as _, BufWriter};
use tokio::sync::{Mutex, broadcast};

use crate::event_files::{delete_jsonl, list_jsonl};

/// A job's file is rotated once it exceeds this size, replacing the previously rotated file.
const MAX_FILE_BYTES: u64 = 8 << 20;

/// Maximum number of files open at once.
const MAX_OPEN_FILES: usize = 128;

/// Longer lines are truncated.
const MAX_LINE_BYTES: usize = 16 << 10;

/// Maximum number of lines that a subscriber may lag by before it misses older lines.
const MAX_LINE_LAG: usize = 4096;

/// One JSON line in a job's log file.
#[derive(Debug, Serialize, Deserialize)]
struct StoredLine {
    time: f64,
    /// The generation (sequence number) of the job's process group that the rank belonged to.
    generation: u64,
    rank: u32,
    text: String,
    /// The line's sequence number within the job, starting at 1.
    seq: u64,
}

/// A job's current log file.
#[derive(Debug)]
struct OpenFile {
    /// Flushed before the lock on the files is released.
    file: BufWriter<File>,
    num_bytes: u64,
    next_seq: u64,
}

#[derive(Debug)]
struct Inner {
    folder: PathBuf,
    files: Mutex<BTreeMap<String, OpenFile>>,
    /// The key of each job whose key is not its name. Workers know only names.
    keys: std::sync::Mutex<BTreeMap<String, String>>,
    /// Broadcasts every new line, with its job's key, to clients.
    live: broadcast::Sender<(String, v1::LogRecord)>,
    /// Broadcasts new lines received from workers to the other coordinators.
    from_workers: broadcast::Sender<(String, v1::LogRecord)>,
}

/// The logs of all jobs.
#[derive(Clone, Debug)]
pub(crate) struct Logs(Arc<Inner>);

impl Logs {
    pub(crate) fn open(folder: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(folder)?;
        let live = broadcast::Sender::new(MAX_LINE_LAG);
        Ok(Self(Arc::new(Inner {
            folder: folder.to_owned(),
            files: Mutex::new(BTreeMap::new()),
            keys: std::sync::Mutex::default(),
            live,
            from_workers: broadcast::Sender::new(MAX_LINE_LAG),
        })))
    }

    /// Stores the future lines of a job under this key.
    pub(crate) fn set_key(&self, key: &JobKey) {
        if key.removal_round > 0 {
            self.keys().insert(key.name.to_string(), key.to_string());
        }
    }

    fn keys(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.0.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the size of a job's files. Blocks on the disk.
    pub(crate) fn num_bytes(&self, job: &str) -> u64 {
        let size = |extension| std::fs::metadata(self.path(job, extension)).map(|it| it.len());
        // Only a job that has a current file can have a rotated one.
        size("jsonl").map_or(0, |current| current + size("1.jsonl").unwrap_or_default())
    }

    /// Deletes the files of removed jobs.
    pub(crate) async fn delete(&self, removed: Arc<RemovedJobs>) -> io::Result<()> {
        self.keys().retain(|_, key| !removed.contains(key));
        (self.0.files.lock().await).retain(|key, _| !removed.contains(key));
        let is_obsolete = move |stem: &str| {
            // `a.1.jsonl` is the rotated file of job `a`, or the current file of job `a.1`.
            let owners = [Some(stem), stem.strip_suffix(".1")].into_iter().flatten();
            let mut owners = owners.filter(|key| JobKey::parse(key).is_some()).peekable();
            owners.peek().is_some() && owners.all(|key| removed.contains(key))
        };
        let folder = self.0.folder.clone();
        let delete = move || delete_jsonl(&folder, &list_jsonl(&folder, is_obsolete)?);
        tokio::task::spawn_blocking(delete).await?
    }

    /// Assigns sequence numbers to lines that ranks printed, and stores them.
    pub(crate) async fn append(&self, lines: &[v1::LogLine]) {
        // Hold the lock so that subscribers receive the lines in sequence order.
        let mut files = self.0.files.lock().await;
        for line in lines {
            self.append_line(&mut files, line).await;
        }
        flush(&mut files).await;
    }

    async fn append_line(&self, files: &mut BTreeMap<String, OpenFile>, line: &v1::LogLine) {
        let Some(key) = &line.key else { return };
        // Validate the job name, because it becomes a file name.
        if convert::job_name(&key.job).is_err() {
            return;
        }
        let job = self.keys().get(&key.job).unwrap_or(&key.job).clone();
        let mut text = line.text.clone();
        text.truncate(text.floor_char_boundary(MAX_LINE_BYTES));
        let mut record = v1::LogRecord {
            rank: key.rank,
            time: line.time,
            text,
            generation: key.generation,
            seq: 0,
        };
        if let Err(error) = self.write(files, &job, &mut record).await {
            tracing::warn!("dropped a rank log line of job {}: {error}", key.job);
        }
        // There may be no subscribers.
        let _ = self.0.from_workers.send((job.clone(), record.clone()));
        let _ = self.0.live.send((job, record));
    }

    /// Subscribes to new lines from workers.
    pub(crate) fn subscribe(&self) -> broadcast::Receiver<(String, v1::LogRecord)> {
        self.0.from_workers.subscribe()
    }

    /// Stores a line that the leader has already numbered, so that it is available after a
    /// failover.
    pub(crate) async fn append_numbered(&self, line: v1::PeerLine) {
        let Some(mut record) = line.record else {
            return;
        };
        // Validate the key, because it becomes a file name.
        if JobKey::parse(&line.job).is_none() {
            return;
        }
        let mut files = self.0.files.lock().await;
        if let Some(log_file) = files.get_mut(&line.job) {
            log_file.next_seq = log_file.next_seq.max(record.seq);
        }
        if let Err(error) = self.write(&mut files, &line.job, &mut record).await {
            tracing::warn!("dropped a rank log line of job {}: {error}", line.job);
        }
        flush(&mut files).await;
        let _ = self.0.live.send((line.job, record));
    }

    /// Assigns the next sequence number to a line and appends it.
    async fn write(
        &self,
        files: &mut BTreeMap<String, OpenFile>,
        job: &str,
        record: &mut v1::LogRecord,
    ) -> io::Result<()> {
        if let Some(full_file) = files
            .get_mut(job)
            .filter(|log_file| log_file.num_bytes > MAX_FILE_BYTES)
        {
            full_file.file.flush().await?;
            fs::rename(self.path(job, "jsonl"), self.path(job, "1.jsonl")).await?;
            *full_file = self.open_file(job, full_file.next_seq).await?;
        }
        if !files.contains_key(job) {
            if files.len() >= MAX_OPEN_FILES {
                flush(files).await;
                files.clear();
            }
            let last = self
                .stored_lines(job)
                .await?
                .last()
                .map_or(0, |line| line.seq);
            let log_file = self.open_file(job, record.seq.max(last + 1)).await?;
            files.insert(job.to_owned(), log_file);
        }
        let log_file = files
            .get_mut(job)
            .ok_or_else(|| io::Error::other("the file was not opened"))?;
        record.seq = log_file.next_seq;
        log_file.next_seq += 1;
        let line = StoredLine {
            time: record.time,
            generation: record.generation,
            rank: record.rank,
            text: record.text.clone(),
            seq: record.seq,
        };
        let mut text = serde_json::to_vec(&line).map_err(io::Error::other)?;
        text.push(b'\n');
        log_file.file.write_all(&text).await?;
        log_file.num_bytes += text.len() as u64;
        Ok(())
    }

    async fn open_file(&self, job: &str, next_seq: u64) -> io::Result<OpenFile> {
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(self.path(job, "jsonl"))
            .await?;
        let num_bytes = file.metadata().await?.len();
        Ok(OpenFile {
            file: BufWriter::new(file),
            num_bytes,
            next_seq,
        })
    }

    fn path(&self, job: &str, extension: &str) -> PathBuf {
        self.0.folder.join(format!("{job}.{extension}"))
    }

    /// Returns a job's stored lines, oldest first, and a subscription to the new lines of all jobs.
    pub(crate) async fn read(
        &self,
        job: &str,
    ) -> io::Result<(
        Vec<v1::LogRecord>,
        broadcast::Receiver<(String, v1::LogRecord)>,
    )> {
        // Hold the lock so that no line is missed between reading and subscribing.
        let _files = self.0.files.lock().await;
        let live = self.0.live.subscribe();
        Ok((self.stored_lines(job).await?, live))
    }

    /// Reads the lines in a job's files, oldest first.
    async fn stored_lines(&self, job: &str) -> io::Result<Vec<v1::LogRecord>> {
        let mut records = Vec::new();
        for extension in ["1.jsonl", "jsonl"] {
            let bytes = match fs::read(self.path(job, extension)).await {
                Ok(bytes) => bytes,
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(error) => return Err(error),
            };
            let lines = bytes.split(|byte| *byte == b'\n');
            // Skip any line that was only partly written before a crash.
            records.extend(
                lines
                    .filter_map(|line| serde_json::from_slice::<StoredLine>(line).ok())
                    .map(|line| v1::LogRecord {
                        rank: line.rank,
                        time: line.time,
                        text: line.text,
                        generation: line.generation,
                        seq: line.seq,
                    }),
            );
        }
        Ok(records)
    }
}

async fn flush(files: &mut BTreeMap<String, OpenFile>) {
    for (job, log_file) in files {
        if let Err(error) = log_file.file.flush().await {
            tracing::warn!("cannot write the rank log of job {job}: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(text: &str) -> v1::LogLine {
        v1::LogLine {
            key: Some(v1::RankKey {
                job: "digits".to_owned(),
                ..Default::default()
            }),
            text: text.to_owned(),
            ..Default::default()
        }
    }

    async fn stored_lines(logs: &Logs) -> Vec<(u64, String)> {
        let (stored, _) = logs.read("digits").await.unwrap();
        stored
            .into_iter()
            .map(|line| (line.seq, line.text))
            .collect()
    }

    #[tokio::test]
    async fn sequence_numbers_continue_after_restart_and_rotation() {
        let folder = tempfile::tempdir().unwrap();
        let logs = Logs::open(folder.path()).unwrap();
        logs.append(&[line("one")]).await;
        drop(logs);
        let logs = Logs::open(folder.path()).unwrap();
        let (_, mut live) = logs.read("digits").await.unwrap();
        logs.append(&[line("two")]).await;
        assert_eq!(live.recv().await.unwrap().1.seq, 2);
        let expected = [(1, "one".to_owned()), (2, "two".to_owned())];
        assert_eq!(stored_lines(&logs).await, expected);
        // Mark the file as full so that it is rotated.
        let mut files = logs.0.files.lock().await;
        files.get_mut("digits").unwrap().num_bytes = MAX_FILE_BYTES + 1;
        drop(files);
        logs.append(&[line("three")]).await;
        assert_eq!(
            stored_lines(&logs).await.last(),
            Some(&(3, "three".to_owned()))
        );
        drop(logs);
        let logs = Logs::open(folder.path()).unwrap();
        logs.append(&[line("four")]).await;
        assert_eq!(
            stored_lines(&logs).await.last(),
            Some(&(4, "four".to_owned()))
        );
    }
}
