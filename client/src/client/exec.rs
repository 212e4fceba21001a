//! Commands in running jobs, and connections to their ports.

mod resume;

use muster_proto::v1::exec_client::ExecClient;
use muster_proto::v1::exec_input::Input;
use muster_proto::v1::exec_output::Output;
use muster_proto::{leader, v1};
use tokio::sync::mpsc;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::Client;
use crate::coordinators::{RETRY_DELAY, is_retryable, root_cause};
use crate::error::Error;

/// The number of inputs that may wait to be sent.
const INPUT_CAPACITY: usize = 4;

/// The number of leader changes that opening a call survives.
const MAX_REDIRECTS: u32 = 3;

/// A command or a forwarded connection that has started. Dropping it ends the command.
#[derive(Debug)]
pub struct ExecCall {
    /// The inputs. Send `EndOfData` to close standard input: dropping the sender hangs up.
    pub input: mpsc::Sender<Input>,
    /// The outputs that follow `Started`.
    pub output: ExecOutputs,
}

/// The outputs of an [`ExecCall`].
#[derive(Debug)]
pub struct ExecOutputs(Source);

#[derive(Debug)]
enum Source {
    Call(Box<Streaming<v1::ExecOutput>>),
    /// The task that resumes a command after a leader change.
    Session(mpsc::Receiver<Result<Output, Error>>),
}

impl ExecOutputs {
    /// Returns the next output, or `None` at the end of the call.
    pub async fn next(&mut self) -> Result<Option<Output>, Error> {
        let stream = match &mut self.0 {
            Source::Call(stream) => stream,
            Source::Session(outputs) => return outputs.recv().await.transpose(),
        };
        while let Some(message) = stream.message().await.map_err(|status| broken(&status))? {
            if message.output.is_some() {
                return Ok(message.output);
            }
        }
        Ok(None)
    }
}

#[derive(Clone, Copy)]
enum Method {
    Run,
    Forward,
}

impl Client {
    /// Starts a command beside a rank of a running job. The command runs at most once.
    pub async fn exec(&self, request: v1::ExecRequest) -> Result<ExecCall, Error> {
        Ok(Box::pin(self.open_exec(Method::Run, request)).await?.0)
    }

    /// Opens a TCP connection to a port of a running job.
    pub async fn forward(&self, request: v1::ExecRequest) -> Result<ExecCall, Error> {
        Ok(Box::pin(self.open_exec(Method::Forward, request)).await?.0)
    }

    /// Queries a job, but leaves a refusal to the call that follows, which is audited.
    async fn find_leader(&self, job: &str) -> Result<(), Error> {
        let query = self.coordinators.call(|mut rpc| {
            let job = job.to_owned();
            async move {
                match rpc.show_job(v1::ShowJobRequest { job }).await {
                    Err(status)
                        if !matches!(status.code(), Code::NotFound | Code::PermissionDenied) =>
                    {
                        Err(status)
                    }
                    _ => Ok(()),
                }
            }
        });
        query.await
    }

    async fn open_exec(
        &self,
        method: Method,
        request: v1::ExecRequest,
    ) -> Result<(ExecCall, v1::ExecStarted), Error> {
        let mut redirects = 0..MAX_REDIRECTS;
        loop {
            // A query finds the leader, because retrying the call itself could run a command twice.
            self.find_leader(&request.job).await?;
            // On a shared connection, one stalled call would block the others.
            let mut rpc = ExecClient::new(self.coordinators.dedicated_channel()?);
            let (input, receiver) = mpsc::channel(INPUT_CAPACITY);
            let first = match request.num_outputs {
                Some(_) => Input::Resume(request.clone()),
                None => Input::Open(request.clone()),
            };
            let inputs = tokio_stream::once(first)
                .chain(ReceiverStream::new(receiver))
                .map(v1::ExecInput::from);
            let response = match method {
                Method::Run => rpc.run(inputs).await,
                Method::Forward => rpc.forward(inputs).await,
            };
            let mut output = match response {
                Ok(response) => ExecOutputs(Source::Call(Box::new(response.into_inner()))),
                Err(status) if leader::is_not_leader(&status) && redirects.next().is_some() => {
                    self.coordinators.record_stream_error(&status);
                    tokio::time::sleep(RETRY_DELAY).await;
                    continue;
                }
                Err(status) if is_retryable(&status) => return Err(broken(&status)),
                Err(status) => {
                    return Err(Error::Refused {
                        code: status.code(),
                        reason: self.coordinators.rejection_message(&status),
                    });
                }
            };
            let Some(Output::Started(started)) = output.next().await? else {
                let reason = "the worker closed the connection without a response";
                return Err(Error::StreamRefused(reason.to_owned()));
            };
            return Ok((ExecCall { input, output }, started));
        }
    }
}

fn broken(status: &Status) -> Error {
    Error::StreamRefused(if is_retryable(status) {
        format!(
            "lost the connection to the coordinator ({})",
            root_cause(status)
        )
    } else {
        status.message().to_owned()
    })
}
