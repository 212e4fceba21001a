//! Accepts the connections of a rank's programs, reads their statuses, and answers their queries.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::thread;

use muster_training::group::Event;
use muster_training::spike::{Query, SkipPolicy};
use rustix::net::sockopt::socket_peercred;
use rustix::process::{Pid, getuid};

use crate::failure::FailedBatch;
use crate::keeper::ExitReason;

/// The program enforces lower limits, with better messages.
const MAX_LINE_BYTES: u64 = 1 << 30;

/// A message from one of the threads that watch the program.
#[derive(Debug)]
pub(super) enum Message {
    Connected(Pid, UnixStream),
    Event(Pid, io::Result<Event>),
    /// The program has left its loop in the middle of this micro-batch.
    Failed(Pid, FailedBatch),
    Exited(io::Result<ExitReason>),
}

/// Serves one connection at a time, on a thread that runs until the process exits.
pub(super) fn serve(
    listener: UnixListener,
    policy: SkipPolicy,
    post: Arc<dyn Fn(Message) + Send + Sync>,
) -> io::Result<()> {
    let thread = thread::Builder::new().name("attach".to_owned());
    let serve = move || {
        for stream in listener.incoming().flatten() {
            // The keeper reports the exit that has broken a connection.
            let _ = read_statuses(stream, &policy, &*post);
        }
    };
    thread.spawn(serve).map(drop)
}

fn read_statuses(
    stream: UnixStream,
    policy: &SkipPolicy,
    post: &dyn Fn(Message),
) -> io::Result<()> {
    let peer = socket_peercred(&stream)?;
    // Any user on this machine can connect to an abstract socket.
    if peer.uid != getuid() {
        return Ok(());
    }
    post(Message::Connected(peer.pid, stream.try_clone()?));
    let mut reader = BufReader::new(stream);
    loop {
        let mut line = Vec::new();
        let len = (&mut reader)
            .take(MAX_LINE_BYTES)
            .read_until(b'\n', &mut line)?;
        if line.last() != Some(&b'\n') && (len as u64) < MAX_LINE_BYTES {
            return Ok(());
        }
        if let Ok([query]) = serde_json::from_slice::<[Query; 1]>(&line) {
            let mut answer = serde_json::to_vec(&policy.answer(&query))?;
            answer.push(b'\n');
            reader.get_mut().write_all(&answer)?;
            continue;
        }
        if let Ok(skipping) = serde_json::from_slice(&line) {
            crate::skipping::record_own(skipping);
            continue;
        }
        if let Ok(batch) = serde_json::from_slice(&line) {
            post(Message::Failed(peer.pid, batch));
            continue;
        }
        let saved = serde_json::from_slice(&line).map(Event::Saved);
        let event = saved.or_else(|_| serde_json::from_slice(&line).map(Event::Status));
        post(Message::Event(peer.pid, event.map_err(Into::into)));
    }
}
