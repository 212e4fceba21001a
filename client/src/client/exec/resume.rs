//! Keeps a command connected across leader changes. Both sides count the messages that they have
//! received, and repeat the rest in the next call, so that none is lost or delivered twice.

use std::future::pending;
use std::time::Duration;

use muster_proto::replay_buffer::ReplayBuffer;
use muster_proto::v1::exec_input::Input;
use muster_proto::v1::exec_output::Output;
use muster_proto::{JobState, v1};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Code;

use super::{ExecCall, ExecOutputs, INPUT_CAPACITY, Method, Source};
use crate::client::{Client, random_id};
use crate::coordinators::RETRY_DELAY;
use crate::error::Error;

/// The time in which a new leader must be elected and reach the command's worker.
const RESUME_TIMEOUT: Duration = Duration::from_secs(15);

/// A command, across its calls.
struct Session {
    client: Client,
    request: v1::ExecRequest,
    inputs: mpsc::Receiver<Input>,
    outputs: mpsc::Sender<Result<Output, Error>>,
    sent: ReplayBuffer<Input>,
    num_outputs: u64,
}

impl Client {
    /// Like [`Client::exec`], but the command survives a change of leader.
    pub async fn exec_resumable(&self, mut request: v1::ExecRequest) -> Result<ExecCall, Error> {
        request.session = random_id()?;
        let (call, _) = Box::pin(self.open_exec(Method::Run, request.clone())).await?;
        let (input, inputs) = mpsc::channel(INPUT_CAPACITY);
        let (outputs, output) = mpsc::channel(1);
        let session = Session {
            client: self.clone(),
            request,
            inputs,
            outputs,
            sent: ReplayBuffer::default(),
            num_outputs: 0,
        };
        tokio::spawn(Box::pin(session.run(call)));
        let output = ExecOutputs(Source::Session(output));
        Ok(ExecCall { input, output })
    }
}

impl Session {
    async fn run(mut self, mut call: ExecCall) {
        let mut missed = Vec::new();
        while let Err(error) = self.relay(call, missed).await {
            let Some(resumed) = self.resume().await else {
                // The caller may be gone.
                let _ = self.outputs.send(Err(error)).await;
                return;
            };
            (call, missed) = resumed;
        }
    }

    /// Passes messages both ways until the command ends, the caller hangs up or the call breaks.
    async fn relay(&mut self, mut call: ExecCall, missed: Vec<Input>) -> Result<(), Error> {
        let sending = async {
            let mut missed = missed.into_iter();
            loop {
                let input = match missed.next() {
                    Some(input) => input,
                    None => {
                        let Some(input) = self.inputs.recv().await else {
                            return;
                        };
                        self.sent.push(input.clone(), input.encoded_len());
                        input
                    }
                };
                if call.input.send(input).await.is_err() {
                    // The outputs end with the cause.
                    pending::<()>().await;
                }
            }
        };
        let receiving = async {
            while let Some(output) = call.output.next().await? {
                self.num_outputs += 1;
                if self.outputs.send(Ok(output)).await.is_err() {
                    break;
                }
            }
            Ok(())
        };
        tokio::select! {
            () = sending => Ok(()),
            result = receiving => result,
            () = self.outputs.closed() => Ok(()),
        }
    }

    /// Returns a new call, and the inputs that the worker has not received.
    async fn resume(&self) -> Option<(ExecCall, Vec<Input>)> {
        let request = v1::ExecRequest {
            num_outputs: Some(self.num_outputs),
            ..self.request.clone()
        };
        let deadline = Instant::now() + RESUME_TIMEOUT;
        while Instant::now() < deadline && !self.outputs.is_closed() {
            match self.client.job(&request.job).await {
                Ok(job) if job.state != JobState::Running || job.is_storing_outputs => return None,
                Err(Error::Refused { .. }) => return None,
                _ => {}
            }
            match self.client.open_exec(Method::Run, request.clone()).await {
                Ok((call, started)) => return Some((call, self.sent.after(started.num_inputs?)?)),
                // A failed precondition is a worker that has yet to connect to the new leader.
                Err(Error::Refused { code, .. }) if code != Code::FailedPrecondition => {
                    return None;
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
        None
    }
}
