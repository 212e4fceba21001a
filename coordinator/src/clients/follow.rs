//! Streams a job's events to clients: the existing events and, in follow mode, new ones as they are
//! written. Files are open only during a read, so that a large number of clients in follow mode
//! cannot exhaust the file descriptors.

use std::io::{self, BufRead as _};
use std::path::{Path, PathBuf};

use muster_cluster::job::{keys, variables};
use muster_coordinator_core::JobKey;
use muster_history::EventFile;
use muster_proto::v1;
use tokio::sync::{Semaphore, mpsc, watch};
use tonic::Status;

use crate::driver_handle::Handle;
use crate::event_files::EventFiles;

/// Limits the number of files open at once across all clients; other readers wait briefly.
static FILE_PERMITS: Semaphore = Semaphore::const_new(32);

/// The events of one job.
pub(super) struct EventStream {
    path: PathBuf,
    length: watch::Receiver<u64>,
    /// The number of events and their size, at one time.
    known_end: (u64, u64),
}

impl EventStream {
    pub(super) async fn open(
        driver: &Handle,
        event_files: &EventFiles,
        key: JobKey,
    ) -> Result<Self, Status> {
        let job = key.to_string();
        let known_end = driver
            .read_local(move |it, _| it.replicated().events_end(&key))
            .await?;
        // Wait until the file contains the events of all applied entries.
        event_files.wait_written().await;
        let (path, length) = event_files.stream(&job);
        Ok(Self {
            path,
            length,
            known_end,
        })
    }

    /// Sends the lines of the job's event file and, in follow mode, the lines appended later.
    pub(super) async fn send(
        self,
        request: &v1::EventsRequest,
        sender: &mpsc::Sender<Result<v1::EventRecord, Status>>,
    ) -> Result<(), Status> {
        let Self {
            path,
            mut length,
            known_end,
        } = self;
        let read_error =
            |error: io::Error| Status::internal(format!("{}: {error}", path.display()));
        let from = request.from;
        let may_skip = from > 0 && (1..=*length.borrow()).contains(&known_end.1);
        let (mut position, mut seq) = if may_skip {
            read(&path, move |file| file.seek(from, known_end))
                .await
                .map_err(read_error)?
        } else {
            (0, 0)
        };
        // A line may span several chunks.
        let mut line = Vec::new();
        loop {
            // Bytes past this length may still be overwritten.
            let end = *length.borrow_and_update();
            while position < end {
                let chunk = read(&path, move |file| file.read_chunk(position..end));
                let chunk = chunk.await.map_err(read_error)?;
                if chunk.is_empty() {
                    return Err(Status::internal(format!(
                        "{}: the file was truncated",
                        path.display()
                    )));
                }
                position += chunk.len() as u64;
                let mut rest = chunk.as_slice();
                while rest.read_until(b'\n', &mut line).is_ok() && line.ends_with(b"\n") {
                    if seq >= from {
                        let json = mask_event(String::from_utf8_lossy(&line).trim_end());
                        if sender
                            .send(Ok(v1::EventRecord { seq, json }))
                            .await
                            .is_err()
                        {
                            return Ok(());
                        }
                    }
                    seq += 1;
                    line.clear();
                }
            }
            if !request.follow {
                return Ok(());
            }
            tokio::select! {
                () = sender.closed() => return Ok(()),
                changed = length.changed() => if changed.is_err() { return Ok(()) },
            }
        }
    }
}

/// Masks the secrets in the reason of a world. The rest of the line is unchanged.
fn mask_event(line: &str) -> String {
    let has_list = line.contains(keys::program::VARIABLES.path())
        || line.contains(keys::program::COMMAND.path());
    let event = has_list.then(|| serde_json::from_str(line).ok());
    let event: serde_json::Value = event.flatten().unwrap_or_default();
    let Some(reason) = event["reason"].as_str() else {
        return line.to_owned();
    };
    let masked = serde_json::Value::from(variables::mask_reason(reason));
    line.replace(&event["reason"].to_string(), &masked.to_string())
}

/// Opens an event file for one blocking operation.
async fn read<T: Send + 'static>(
    path: &Path,
    operation: impl FnOnce(EventFile) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    // The semaphore is never closed.
    let _permit = FILE_PERMITS.acquire().await;
    let path = path.to_owned();
    crate::task::spawn_blocking(move || operation(EventFile::open(&path)?)).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_event_is_sent_without_its_secret() {
        let list = r#"["HF_TOKEN=hunter2"]"#;
        let line = |list: &str| {
            let reason = format!("r; program.variables was {list} and is not set now");
            format!(r#"{{"time":1.50,"reason":{reason:?}}}"#)
        };
        assert_eq!(mask_event(&line(list)), line(&variables::mask(list)));
    }

    #[tokio::test]
    async fn follower_gets_every_line_once_and_keeps_no_file_open() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("job.jsonl");
        // More data than one batch, followed by a line that clients must not see yet.
        let padding = "x".repeat(100 << 10);
        let visible: String = (0..9)
            .map(|number| format!("{number}{padding}\n"))
            .collect();
        std::fs::write(&path, format!("{visible}unfinished")).unwrap();
        let (length, receiver) = watch::channel(visible.len() as u64);
        let (sender, mut events) = mpsc::channel(1);
        let request = v1::EventsRequest {
            from: 1,
            follow: true,
            ..Default::default()
        };
        let stream = EventStream {
            path: path.clone(),
            length: receiver,
            known_end: (9, visible.len() as u64),
        };
        let sending = async move { stream.send(&request, &sender).await };
        let follower = tokio::spawn(sending);
        for number in 1..9 {
            let event = events.recv().await.unwrap().unwrap();
            assert_eq!(event.seq, number);
            assert_eq!(event.json, format!("{number}{padding}"));
        }
        assert_eq!(FILE_PERMITS.available_permits(), 32);
        std::fs::write(&path, format!("{visible}last\n")).unwrap();
        length.send_replace(visible.len() as u64 + 5);
        assert_eq!(events.recv().await.unwrap().unwrap().json, "last");
        drop(length);
        follower.await.unwrap().unwrap();
    }
}
