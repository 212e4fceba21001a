//! The first task's listening socket. Handshakes run concurrently and have a time limit, so that
//! unknown callers and half-open connections do not delay the tasks of the run.

use std::collections::{BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use muster_runs::notice::{self, WarningKind};
use serde::de::DeserializeOwned;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::connection::{CONNECT_TIMEOUT, Connection, RETRY_DELAY};
use super::handshake::{Refusal, Trust};

/// The maximum number of concurrent handshakes. A new one ends the oldest, whose task tries again.
const MAX_HANDSHAKES: usize = 256;

/// The maximum number of warnings about refused nodes.
const MAX_WARNINGS: usize = 64;

/// A task that has completed the handshake.
pub(super) struct Peer<T> {
    pub(super) connection: Connection,
    /// The task's first message.
    pub(super) hello: T,
    /// The address of this machine to which the task has connected.
    pub(super) host: Option<IpAddr>,
}

/// The source of a run's peers. Dropping it closes the socket.
pub(super) struct Listener<T> {
    peers: mpsc::Receiver<Peer<T>>,
    _task: AbortOnDropHandle<()>,
}

/// The state that all handshakes share.
struct Handshakes {
    run: String,
    trust: Trust,
    reported: Mutex<BTreeSet<(IpAddr, Refusal)>>,
}

impl<T: DeserializeOwned + Send + 'static> Listener<T> {
    /// Starts to accept the tasks of the run with this name.
    pub(super) fn new(socket: TcpListener, run: &str, trust: Trust) -> Self {
        let (sender, peers) = mpsc::channel(MAX_HANDSHAKES);
        let handshakes = Arc::new(Handshakes {
            run: run.to_owned(),
            trust,
            reported: Mutex::default(),
        });
        let task = tokio::spawn(async move {
            let mut pending = VecDeque::<AbortOnDropHandle<()>>::new();
            loop {
                let Ok((stream, from)) = socket.accept().await else {
                    // This usually means too many open files. There is no notification when one is
                    // closed, so poll.
                    sleep(RETRY_DELAY).await;
                    continue;
                };
                pending.retain(|task| !task.is_finished());
                if pending.len() >= MAX_HANDSHAKES {
                    pending.pop_front();
                }
                let handshakes = Arc::clone(&handshakes);
                let sender = sender.clone();
                pending.push_back(AbortOnDropHandle::new(tokio::spawn(async move {
                    let peer = handshakes.perform(stream, from.ip().to_canonical());
                    if let Ok(Some(peer)) = timeout(CONNECT_TIMEOUT, peer).await {
                        let _ = sender.send(peer).await;
                    }
                })));
            }
        });
        Self {
            peers,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Waits for the next task.
    pub(super) async fn next(&mut self) -> Option<Peer<T>> {
        self.peers.recv().await
    }
}

impl Handshakes {
    async fn perform<T: DeserializeOwned>(
        &self,
        stream: TcpStream,
        from: IpAddr,
    ) -> Option<Peer<T>> {
        let host = stream.local_addr().ok();
        let mut connection = Connection::new(stream);
        let verdict = self.trust.answer(&self.run, &mut connection).await.ok()?;
        let verdict = verdict.inspect_err(|refusal| self.report(from, *refusal));
        verdict.ok()?;
        Some(Peer {
            hello: connection.receive().await.ok()?,
            connection,
            host: host.map(|host| host.ip().to_canonical()),
        })
    }

    /// Prints a refusal, once per machine and reason.
    fn report(&self, from: IpAddr, refusal: Refusal) {
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        if reported.len() < MAX_WARNINGS && reported.insert((from, refusal)) {
            let reason = refusal.describe("that node");
            notice::warn(
                WarningKind::Service,
                &format!("refused a node at {from}: {reason}"),
            );
        }
    }
}
