//! Relays the data of an open command or connection between its client and its worker.

use std::future::pending;

use muster_proto::v1;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use v1::exec_output::Output;

use super::cancel::CancelGuard;
use super::tickets::{MAX_BUFFERED_MESSAGES, WorkerLink};
use crate::driver_handle::Handle;
use crate::task;

/// The messages from a client.
pub(super) type Inputs = Streaming<v1::ExecInput>;

/// Starts a task that relays data until either side ends or this coordinator loses its leadership.
/// Returns the messages for the client.
pub(super) fn spawn(
    driver: Handle,
    leader_epoch: u64,
    inputs: Inputs,
    mut link: WorkerLink,
    cancel_guard: CancelGuard,
) -> ReceiverStream<Result<v1::ExecOutput, Status>> {
    let (sender, receiver) = mpsc::channel(MAX_BUFFERED_MESSAGES);
    task::spawn(async move {
        let result = tokio::select! {
            () = relay_inputs(inputs, link.inputs.clone()) => Ok(()),
            result = relay_outputs(&mut link, &sender) => result,
            // This includes a revoked login, whose connection the gate closes.
            () = sender.closed() => Ok(()),
            _ = driver.leadership_lost(leader_epoch) => {
                Err(Status::aborted("the cluster's leader changed; connect again"))
            }
        };
        // The command must end even if the client is not reading.
        drop(link);
        match result {
            // The session is over, which cancels the job if the client asked for that.
            Ok(()) => drop(cancel_guard),
            Err(status) => {
                cancel_guard.disarm();
                let _ = sender.send(Err(status)).await;
            }
        }
    });
    ReceiverStream::new(receiver)
}

/// Passes the client's inputs to the worker. Returns when the client hangs up.
async fn relay_inputs(mut client: Inputs, worker: mpsc::Sender<Result<v1::ExecInput, Status>>) {
    while let Ok(Some(input)) = client.message().await {
        if worker.send(Ok(input)).await.is_err() {
            // The worker's last outputs may still be on their way.
            pending::<()>().await;
        }
    }
}

/// Passes the worker's outputs to the client. Returns when the worker finishes or fails, or the
/// client hangs up.
async fn relay_outputs(
    link: &mut WorkerLink,
    client: &mpsc::Sender<Result<v1::ExecOutput, Status>>,
) -> Result<(), Status> {
    // Opening the link consumed the worker's own `Started` message.
    let mut next = Output::Started(link.started);
    while !matches!(next, Output::Finished(_)) {
        if client.send(Ok(next.into())).await.is_err() {
            break;
        }
        next = link.next_output().await?;
    }
    Ok(())
}
