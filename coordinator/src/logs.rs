//! Stores the output of ranks for users to read, in one current and one rotated file per job. Files
//! and subscriptions name a job by its [`JobKey`].
//!
//! The leader numbers the lines, and a file has them in ascending order. The files are never synced,
//! so lines can be lost: `replication` fetches them from the other members, and `gaps` reports those
//! that no member has. `worker_stream` acknowledges a worker's lines, and `open_logs` knows whether
//! more are still to come. `reader` passes the stored lines to a client, a few at a time.

mod fetch;
mod gaps;
mod open_logs;
mod reader;
mod replication;
mod stored;
mod worker_stream;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, MutexGuard, PoisonError};

use muster_coordinator_core::{JobKey, RemovedJobs};
use muster_proto::{convert, v1};
use tokio::fs::{self, File, OpenOptions};
use tokio::io::{AsyncWriteExt as _, BufWriter};
use tokio::sync::{Mutex, broadcast};

pub(crate) use self::fetch::member_request_key;
use self::open_logs::{LogId, OpenLogs};
use self::reader::Reader;
use self::replication::{LineNumbers, Replication};
use self::stored::ROTATED_SUFFIX;
pub use self::stored::read_stored_output;
pub(crate) use self::stored::rename_rotated_files;
use self::worker_stream::NewestLines;
pub(crate) use self::worker_stream::WorkerOutput;
use crate::event_files::{delete_jsonl, list_jsonl};
use crate::task;

/// A job's file is rotated once it exceeds this size, replacing the previously rotated file.
const MAX_FILE_BYTES: u64 = 8 << 20;

/// Maximum number of files open at once.
const MAX_OPEN_FILES: usize = 128;

/// Longer lines are truncated.
const MAX_LINE_BYTES: usize = 16 << 10;

/// Maximum number of lines that a subscriber may lag by before it misses older lines.
const MAX_LINE_LAG: usize = 4096;

/// A job's current log file.
#[derive(Debug)]
struct OpenFile {
    /// Flushed before the lock on the files is released.
    file: BufWriter<File>,
    num_bytes: u64,
    next_seq: u64,
    newest: NewestLines,
}

type OpenFiles = BTreeMap<String, OpenFile>;

/// A job's existing lines, and a subscription to the new lines of all jobs.
pub(crate) type Lines = (Reader, broadcast::Receiver<(String, v1::LogRecord)>);

#[derive(Debug)]
struct Inner {
    folder: PathBuf,
    files: Mutex<OpenFiles>,
    /// The key of each job whose key is not its name. Workers know only names.
    keys: std::sync::Mutex<BTreeMap<String, String>>,
    /// Broadcasts every new line, with its job's key, to clients.
    live: broadcast::Sender<(String, v1::LogRecord)>,
    /// Broadcasts new lines received from workers to the other coordinators.
    from_workers: broadcast::Sender<(String, v1::LogRecord)>,
    replication: Replication,
    open_logs: OpenLogs,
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
            replication: Replication::default(),
            open_logs: OpenLogs::default(),
        })))
    }

    /// Stores the future lines of a job under this key, and fetches those that this member lacks.
    pub(crate) fn set_key(&self, key: &JobKey) {
        self.expect(&key.to_string(), 0);
        if key.removal_round > 0 {
            self.keys().insert(key.name.to_string(), key.to_string());
        }
    }

    fn keys(&self) -> MutexGuard<'_, BTreeMap<String, String>> {
        self.0.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the size of a job's files. Blocks on the disk.
    pub(crate) fn num_bytes(&self, job: &str) -> u64 {
        let size = |suffix| std::fs::metadata(self.path(job, suffix)).map(|it| it.len());
        // Only a job that has a current file can have a rotated one.
        size("").map_or(0, |current| {
            current + size(ROTATED_SUFFIX).unwrap_or_default()
        })
    }

    /// Deletes the files of removed jobs.
    pub(crate) async fn delete(&self, removed: Arc<RemovedJobs>) -> io::Result<()> {
        self.keys().retain(|_, key| !removed.contains(key));
        self.0.replication.forget(&removed);
        self.0.open_logs.forget(|key| removed.contains(key));
        (self.0.files.lock().await).retain(|key, _| !removed.contains(key));
        let is_obsolete =
            move |stem: &str| removed.contains(stem.strip_suffix(ROTATED_SUFFIX).unwrap_or(stem));
        let folder = self.0.folder.clone();
        let delete = move || delete_jsonl(&folder, &list_jsonl(&folder, is_obsolete)?);
        task::spawn_blocking(delete).await?
    }

    /// Assigns sequence numbers to lines that ranks printed, and stores them.
    pub(crate) async fn append(&self, lines: &[v1::LogLine]) {
        let records = lines.iter().filter_map(|it| self.to_record(it)).collect();
        self.append_records(records).await;
    }

    /// Like [`Self::append`]. Returns the number of the last new line of each job.
    async fn append_records(&self, mut records: Vec<(String, v1::LogRecord)>) -> LineNumbers {
        let mut last_lines = LineNumbers::new();
        for (job, record) in &mut records {
            record.seq = self.first_free_seq(job).await;
        }
        // Hold the lock so that subscribers receive the lines in sequence order.
        let mut files = self.0.files.lock().await;
        for (job, mut record) in records {
            if let Ok(log_file) = self.current_file(&mut files, &job).await
                && !log_file.newest.advance(&record)
            {
                last_lines.insert(job, log_file.next_seq - 1);
                continue;
            }
            self.store(&mut files, &job, &mut record).await;
            self.0.replication.count(&job, record.seq);
            last_lines.insert(job.clone(), record.seq);
            // There may be no subscribers.
            let _ = self.0.from_workers.send((job, record));
        }
        flush(&mut files).await;
        last_lines
    }

    /// Returns the key of a line's job, and the line without a sequence number.
    fn to_record(&self, line: &v1::LogLine) -> Option<(String, v1::LogRecord)> {
        let key = line.key.as_ref()?;
        // Validate the job name, because it becomes a file name.
        convert::job_name(&key.job).ok()?;
        let (job, _) = self.log_id(key);
        let record = v1::LogRecord {
            rank: key.rank,
            time: line.time,
            text: line.text[..line.text.floor_char_boundary(MAX_LINE_BYTES)].to_owned(),
            generation: key.generation,
            worker_line: line.number,
            ..v1::LogRecord::default()
        };
        Some((job, record))
    }

    fn log_id(&self, key: &v1::RankKey) -> LogId {
        let job = self.keys().get(&key.job).unwrap_or(&key.job).clone();
        (job, key.process)
    }

    pub(crate) fn open_logs(&self) -> &OpenLogs {
        &self.0.open_logs
    }

    /// Records all processes of a worker that have yet to send output.
    pub(crate) fn on_worker_connected(&self, worker: &str, processes: &[v1::RankKey]) {
        let logs = processes.iter().map(|key| self.log_id(key)).collect();
        self.0.open_logs.reset(worker, logs);
    }

    pub(crate) fn on_log_opened(&self, worker: &str, process: &v1::RankKey) {
        self.0.open_logs.open(worker, self.log_id(process));
    }

    /// Call this once the process's lines are stored.
    pub(crate) fn on_log_closed(&self, process: &v1::RankKey) {
        self.0.open_logs.close(self.log_id(process));
    }

    /// Subscribes to new lines from workers.
    pub(crate) fn subscribe(&self) -> broadcast::Receiver<(String, v1::LogRecord)> {
        self.0.from_workers.subscribe()
    }

    /// Stores a line that the leader has forwarded. If earlier lines were dropped on the way, it is
    /// fetched with them later.
    pub(crate) async fn append_numbered(&self, line: v1::PeerLine) {
        // Validate the key, because it becomes a file name.
        let Some(mut record) = line.record.filter(|_| JobKey::parse(&line.job).is_some()) else {
            return;
        };
        let mut files = self.0.files.lock().await;
        match self.current_file(&mut files, &line.job).await {
            Ok(log_file) if log_file.next_seq == record.seq => {
                self.store(&mut files, &line.job, &mut record).await;
                flush(&mut files).await;
            }
            _ => self.expect(&line.job, record.seq),
        }
    }

    /// Stores those of the ascending `records` that follow the job's last stored line.
    async fn append_fetched(&self, job: &str, records: impl IntoIterator<Item = v1::LogRecord>) {
        let mut files = self.0.files.lock().await;
        for mut record in records {
            let log_file = self.current_file(&mut files, job).await;
            if log_file.is_ok_and(|log_file| record.seq >= log_file.next_seq) {
                self.store(&mut files, job, &mut record).await;
            }
        }
        flush(&mut files).await;
    }

    /// Writes a line and sends it to the subscribers.
    async fn store(&self, files: &mut OpenFiles, job: &str, record: &mut v1::LogRecord) {
        if let Err(error) = self.write(files, job, record).await {
            tracing::warn!("dropped a rank log line of job {job}: {error}");
        }
        // There may be no subscribers.
        let _ = self.0.live.send((job.to_owned(), record.clone()));
    }

    /// Appends a line, after raising its sequence number above those of the stored lines.
    async fn write(
        &self,
        files: &mut OpenFiles,
        job: &str,
        record: &mut v1::LogRecord,
    ) -> io::Result<()> {
        let log_file = self.current_file(files, job).await?;
        record.seq = record.seq.max(log_file.next_seq);
        log_file.next_seq = record.seq.saturating_add(1);
        if log_file.num_bytes > MAX_FILE_BYTES {
            log_file.file.flush().await?;
            fs::rename(self.path(job, ""), self.path(job, ROTATED_SUFFIX)).await?;
            let mut next_file = self.open_file(job, log_file.next_seq).await?;
            next_file.newest = std::mem::take(&mut log_file.newest);
            *log_file = next_file;
        }
        let text = stored::encode(record)?;
        log_file.file.write_all(&text).await?;
        log_file.num_bytes += text.len() as u64;
        Ok(())
    }

    async fn current_file<'a>(
        &self,
        files: &'a mut OpenFiles,
        job: &str,
    ) -> io::Result<&'a mut OpenFile> {
        if !files.contains_key(job) {
            if files.len() >= MAX_OPEN_FILES {
                flush(files).await;
                files.clear();
            }
            let next_seq = self.last_seq(job).await?.saturating_add(1);
            files.insert(job.to_owned(), self.open_file(job, next_seq).await?);
        }
        Ok(files.get_mut(job).expect("the file was opened"))
    }

    async fn open_file(&self, job: &str, next_seq: u64) -> io::Result<OpenFile> {
        let file = OpenOptions::new()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(self.path(job, ""))
            .await?;
        let num_bytes = file.metadata().await?.len();
        Ok(OpenFile {
            file: BufWriter::new(file),
            num_bytes,
            next_seq,
            newest: NewestLines::default(),
        })
    }

    fn path(&self, job: &str, suffix: &str) -> PathBuf {
        self.0.folder.join(format!("{job}{suffix}.jsonl"))
    }

    /// Returns the paths of a job's files, the newest first.
    fn paths(&self, job: &str) -> [PathBuf; 2] {
        ["", ROTATED_SUFFIX].map(|suffix| self.path(job, suffix))
    }

    /// Returns this member's lines of a job from number `from`, oldest first, and a subscription to
    /// the new lines of all jobs.
    pub(crate) async fn read_local(&self, job: &str, from: u64) -> io::Result<Lines> {
        // Hold the lock so that no line is missed between reading and subscribing.
        let _files = self.0.files.lock().await;
        let live = self.0.live.subscribe();
        let last = self.last_seq(job).await?;
        Ok((Reader::new(job, self.paths(job), from, last), live))
    }

    /// Returns the number of a job's last stored line, or 0.
    async fn last_seq(&self, job: &str) -> io::Result<u64> {
        let paths = self.paths(job);
        let read = move || stored::read_tail(&paths, &|lines| !lines.is_empty());
        let tail = task::spawn_blocking(read).await??;
        Ok(tail.last().map_or(0, |line| line.seq))
    }
}

async fn flush(files: &mut OpenFiles) {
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
        let (reader, _) = logs.read("digits", 0).await.unwrap();
        let stored = reader.read_all().await;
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
        let (_, mut live) = logs.read("digits", 0).await.unwrap();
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

    #[tokio::test]
    async fn forwarded_lines_keep_their_numbers_and_wait_for_dropped_ones() {
        let folder = tempfile::tempdir().unwrap();
        let logs = Logs::open(folder.path()).unwrap();
        let record = |seq: u64| v1::LogRecord {
            seq,
            text: seq.to_string(),
            ..Default::default()
        };
        for seq in [1, 1, 3] {
            let job = "digits".to_owned();
            let record = Some(record(seq));
            logs.append_numbered(v1::PeerLine { job, record }).await;
        }
        assert_eq!(stored_lines(&logs).await, [(1, "1".to_owned())]);
        logs.append_fetched("digits", [1, 2, 3].map(record)).await;
        let expected = [1, 2, 3].map(|seq: u64| (seq, seq.to_string()));
        assert_eq!(stored_lines(&logs).await, expected);
    }
}
