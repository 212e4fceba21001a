//! Connects a running command to the leader's call. A resumable command outlives a call that a
//! leader change has ended, and continues in the client's next one without losing a message.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::pending;
use std::sync::{Arc, PoisonError, Weak};
use std::time::Duration;

use muster_proto::replay_buffer::ReplayBuffer;
use muster_proto::v1;
use tokio::sync::{Mutex, mpsc, watch};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, Streaming};
use v1::exec_output::Output;

use super::failure;

/// The time for which a resumable command waits for its client's next call.
const RESUME_TIMEOUT: Duration = Duration::from_secs(30);

/// A job, one of its processes, and the bytes with which a client has named its command.
type SessionId = (String, u64, Vec<u8>);

/// The resumable commands. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Sessions(Arc<std::sync::Mutex<BTreeMap<SessionId, Weak<Session>>>>);

/// A command or a forwarded connection. It ends when this is dropped.
#[derive(Debug)]
pub(super) struct Session {
    /// Locked by the current call.
    streams: Mutex<Streams>,
    /// Notifies the current call that a newer one replaces it.
    replaced: watch::Sender<()>,
    is_resumable: bool,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct Streams {
    inputs: mpsc::Sender<v1::ExecInput>,
    num_inputs: u64,
    outputs: mpsc::Receiver<Output>,
    /// The outputs after `Started`, if the command is resumable.
    sent: Option<ReplayBuffer<Output>>,
}

impl Sessions {
    /// Creates the session of the `task` that reads `inputs` and writes `outputs`.
    pub(super) fn insert(
        &self,
        order: &v1::OpenExec,
        request: &v1::ExecRequest,
        inputs: mpsc::Sender<v1::ExecInput>,
        outputs: mpsc::Receiver<Output>,
        task: AbortOnDropHandle<()>,
    ) -> Arc<Session> {
        let is_resumable = !request.session.is_empty() && request.port == 0;
        let streams = Streams {
            inputs,
            num_inputs: 0,
            outputs,
            sent: is_resumable.then(ReplayBuffer::default),
        };
        let session = Arc::new(Session {
            streams: Mutex::new(streams),
            replaced: watch::Sender::new(()),
            is_resumable,
            _task: task,
        });
        if is_resumable {
            let mut sessions = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            sessions.retain(|_, other| other.strong_count() > 0);
            sessions.insert(id(order, request), Arc::downgrade(&session));
        }
        session
    }

    pub(super) fn find(
        &self,
        order: &v1::OpenExec,
        request: &v1::ExecRequest,
    ) -> Option<Arc<Session>> {
        let sessions = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        sessions.get(&id(order, request))?.upgrade()
    }
}

impl Session {
    /// Relays messages until `call` ends, or a newer one replaces it. `num_outputs` is set if the
    /// call resumes the command.
    pub(super) async fn attach(
        &self,
        num_outputs: Option<u64>,
        inputs: Streaming<v1::ExecInput>,
        outputs: mpsc::Sender<Output>,
        call: AbortOnDropHandle<Result<(), Status>>,
    ) -> Result<(), Status> {
        self.replaced.send_replace(());
        let mut replaced = self.replaced.subscribe();
        let relaying = async {
            let mut streams = self.streams.lock().await;
            streams.relay(num_outputs, inputs, &outputs).await
        };
        let result = tokio::select! {
            result = call => result.unwrap_or(Ok(())),
            _ = replaced.changed() => return Ok(()),
            never = relaying => match never {},
        };
        // The leader ends a call without an error if the client has finished or disappeared.
        if result.is_err() && self.is_resumable {
            let _ = tokio::time::timeout(RESUME_TIMEOUT, replaced.changed()).await;
        }
        result
    }
}

impl Streams {
    /// This method is cancel safe: each message is counted or kept before the next `await`.
    async fn relay(
        &mut self,
        num_outputs: Option<u64>,
        mut inputs: Streaming<v1::ExecInput>,
        outputs: &mpsc::Sender<Output>,
    ) -> Infallible {
        let started = Output::Started(v1::ExecStarted {
            num_inputs: self.sent.is_some().then_some(self.num_inputs),
        });
        let mut first_outputs = Vec::new();
        if let Some(num_outputs) = num_outputs {
            let Some(missed) = self.sent.as_ref().and_then(|sent| sent.after(num_outputs)) else {
                let _ = outputs.send(failure(&ended())).await;
                pending().await
            };
            first_outputs.push(started.clone());
            first_outputs.extend(missed);
        }
        let receiving = async {
            while let Ok(permit) = self.inputs.reserve().await
                && let Ok(Some(input)) = inputs.message().await
            {
                permit.send(input);
                self.num_inputs += 1;
            }
        };
        let sending = async {
            for output in first_outputs {
                outputs.send(output).await.ok()?;
            }
            loop {
                let mut output = self.outputs.recv().await?;
                if matches!(output, Output::Started(_)) {
                    output = started.clone();
                } else if let Some(sent) = &mut self.sent {
                    sent.push(output.clone(), output.encoded_len());
                }
                outputs.send(output).await.ok()?;
            }
        };
        let ((), _): ((), Option<Infallible>) = tokio::join!(receiving, sending);
        pending().await
    }
}

/// The refusal of a request to resume a command.
pub(super) fn ended() -> Status {
    Status::aborted("the command cannot be resumed")
}

fn id(order: &v1::OpenExec, request: &v1::ExecRequest) -> SessionId {
    (order.job.clone(), order.process, request.session.clone())
}
