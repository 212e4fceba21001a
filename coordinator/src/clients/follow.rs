//! Streams a job's events to clients: the existing events and, in follow mode, new ones as they are
//! written. Files are open only during a read, so that a large number of clients in follow mode
//! cannot exhaust the file descriptors.

use std::io::{self, SeekFrom};
use std::path::{Path, PathBuf};

use muster_cluster::job::variables;
use muster_proto::v1;
use tokio::fs::File;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncSeekExt as _, BufReader};
use tokio::sync::{Semaphore, mpsc, watch};
use tonic::Status;

/// Limits the number of files open at once across all clients; other readers wait briefly.
static FILE_PERMITS: Semaphore = Semaphore::const_new(32);

/// Bytes to read per batch. The last line is always read to its end.
const MAX_READ_BYTES: u64 = 256 << 10;

/// Sends the lines of a job's event file and, in follow mode, the lines appended later.
pub(super) async fn send_events(
    path: PathBuf,
    mut length: watch::Receiver<u64>,
    request: &v1::EventsRequest,
    sender: &mpsc::Sender<Result<v1::EventRecord, Status>>,
) -> Result<(), Status> {
    let read_error = |error: io::Error| Status::internal(format!("{}: {error}", path.display()));
    let (mut position, mut seq) = (0, 0);
    loop {
        // Bytes past this length may still be overwritten.
        let end = *length.borrow_and_update();
        while position < end {
            let lines = read_lines(&path, position, end).await.map_err(read_error)?;
            if lines.is_empty() {
                return Err(Status::internal(format!(
                    "{}: the file was truncated",
                    path.display()
                )));
            }
            for line in lines {
                position += line.len() as u64;
                let is_wanted = seq >= request.from;
                let record = v1::EventRecord {
                    seq,
                    json: mask_event(line.trim_end()),
                };
                seq += 1;
                if is_wanted && sender.send(Ok(record)).await.is_err() {
                    return Ok(());
                }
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

/// Masks the secrets that an earlier build stored in the reason of a world. The rest of the line is
/// unchanged.
fn mask_event(line: &str) -> String {
    let event = line
        .contains(variables::KEY)
        .then(|| serde_json::from_str(line).ok());
    let event: serde_json::Value = event.flatten().unwrap_or_default();
    let Some(reason) = event["reason"].as_str() else {
        return line.to_owned();
    };
    let masked = serde_json::Value::from(variables::mask_reason(reason));
    line.replace(&event["reason"].to_string(), &masked.to_string())
}

/// Reads the next batch of lines between two offsets, with their line endings. Returns no lines if
/// the file is too short.
async fn read_lines(path: &Path, from: u64, to: u64) -> io::Result<Vec<String>> {
    // The semaphore is never closed.
    let _permit = FILE_PERMITS.acquire().await;
    let mut file = File::open(path).await?;
    file.seek(SeekFrom::Start(from)).await?;
    let mut reader = BufReader::new(file.take(to.saturating_sub(from)));
    let (mut lines, mut num_bytes) = (Vec::new(), 0);
    while num_bytes < MAX_READ_BYTES {
        let mut line = String::new();
        let num_read = reader.read_line(&mut line).await?;
        if num_read == 0 {
            break;
        }
        num_bytes += num_read as u64;
        lines.push(line);
    }
    Ok(lines)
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
        let task_path = path.clone();
        let sending = async move { send_events(task_path, receiver, &request, &sender).await };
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
