//! The connection between the first task (task 0) of a multi-machine run and another task. A task
//! is one `muster` process. After a handshake, the first task sends the [`RunState`] whenever it
//! changes. Each message is one line of JSON, which is encrypted after the handshake.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use muster_program::node::Node;
use muster_runs::failure::Failure;
use muster_security::Session;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::gpu_pool::GpusByTask;
use crate::identity::{machine_name, secret};

/// The timeout for one connection attempt or handshake, and the delay before a connection is
/// retried.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The maximum length of a message, which may contain a program's command line.
const MAX_LINE_BYTES: usize = 2 << 20;

/// The maximum length of a message of the handshake.
const MAX_HANDSHAKE_BYTES: usize = 1 << 10;

/// The time after which a machine that does not respond is considered lost.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// The identity of the first task, which it sends to each task that it admits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FirstTask {
    /// A secret that differs for each start of the command.
    pub(super) id: String,
    pub(super) machine: String,
}

impl FirstTask {
    pub(super) fn this_process() -> Result<Self, Failure> {
        Ok(Self {
            id: secret()?,
            machine: machine_name(),
        })
    }
}

/// The state of the run, which the first task sends to the other tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RunState {
    /// The settings of the current job. New settings replace the workers of the previous job.
    pub(super) settings: Option<WorkerSettings>,
    /// The tokens that go with the settings. Each task receives its own.
    pub(super) tokens: Tokens,
    /// Whether the first task has received a stop signal.
    pub(super) is_stopping: bool,
    /// The reason that the run failed, if known.
    pub(super) error: Option<String>,
    /// The exit code, once the run has finished.
    pub(super) code: Option<u8>,
}

/// The tokens of one task. Both are `None` if the coordinator is open.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tokens {
    /// The token of the task's worker.
    pub(super) worker: Option<String>,
    /// The token with which the task reads the output of its ranks, if it prints that.
    pub(super) viewer: Option<String>,
}

impl std::fmt::Debug for Tokens {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tokens").finish_non_exhaustive()
    }
}

/// The settings with which the other tasks start their workers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WorkerSettings {
    /// The job's name.
    pub(crate) job: String,
    /// The coordinator addresses.
    pub(crate) join: Vec<String>,
    /// The number of CPU ranks per machine.
    pub(crate) slots: u32,
    /// The number of compute threads per rank.
    pub(crate) threads: usize,
    /// Whether the workers offer their GPUs.
    pub(crate) has_gpus: bool,
    /// The GPUs that each task offers. If empty, the tasks choose their own.
    pub(crate) task_gpus: GpusByTask,
    /// The first task's settings for the ranks of `muster run`.
    pub(crate) node: Option<Node>,
    /// The checkpoint directory, if Muster writes the job's checkpoints.
    pub(crate) checkpoints: Option<CheckpointAccess>,
}

/// The ways to reach the first task's checkpoint directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CheckpointAccess {
    /// A marker file in the directory. A task that can see this file shares the file system.
    pub(crate) probe: PathBuf,
    /// The server through which the ranks of the other tasks reach the directory.
    pub(crate) server: String,
}

/// A stream of messages.
pub(super) struct Connection {
    stream: BufReader<TcpStream>,
    /// The bytes received so far of an incomplete line.
    pending: Vec<u8>,
    /// The keys, once the handshake is complete.
    session: Option<Session>,
}

impl Connection {
    pub(super) fn new(stream: TcpStream) -> Self {
        let probe_interval = SILENCE_TIMEOUT / 6;
        let keepalive = TcpKeepalive::new()
            .with_time(probe_interval)
            .with_interval(probe_interval);
        // Without these options, a failed machine is noticed later.
        let socket = SockRef::from(&stream);
        let _ = socket.set_tcp_keepalive(&keepalive);
        let _ = socket.set_tcp_user_timeout(Some(SILENCE_TIMEOUT));
        // The handshake consists of small messages that wait for each other.
        let _ = stream.set_nodelay(true);
        Self {
            stream: BufReader::new(stream),
            pending: Vec::new(),
            session: None,
        }
    }

    /// Encrypts all further messages.
    pub(super) fn encrypt(&mut self, session: Session) {
        self.session = Some(session);
    }

    pub(super) async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_string(message)?;
        if let Some(session) = &mut self.session {
            line = session.seal(line.as_bytes()).map_err(io::Error::other)?;
        }
        line.push('\n');
        self.stream.write_all(line.as_bytes()).await
    }

    /// Returns the next message, or `UnexpectedEof` if the peer has closed the connection. This
    /// method is cancel safe.
    pub(super) async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<T> {
        let limit = match self.session {
            Some(_) => MAX_LINE_BYTES,
            None => MAX_HANDSHAKE_BYTES,
        };
        let limit = limit.saturating_sub(self.pending.len());
        let mut stream = (&mut self.stream).take(limit as u64);
        if stream.read_until(b'\n', &mut self.pending).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut line = std::mem::take(&mut self.pending);
        if let Some(session) = &mut self.session {
            let opened = session.open(line.trim_ascii_end());
            line = opened.ok_or(io::ErrorKind::InvalidData)?;
        }
        Ok(serde_json::from_slice(&line)?)
    }
}
