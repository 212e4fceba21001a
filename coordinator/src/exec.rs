//! The `Exec` gRPC service: authorizes commands in jobs and connections to their ports, and relays
//! their data between a client and a worker. The data never passes through the driver.
//!
//! 1. A client calls `Run` or `Forward`. `checks` authorizes the request, and `audit` records it.
//! 2. The worker receives a ticket, and calls back with `ReadInput` and `WriteOutput`. `tickets`
//!    matches those calls with the client's.
//! 3. `relay` passes data both ways. Afterwards, `cancel` cancels the job if the client asked for it.
//!
//! `idle_shells` cancels the shells that no client is attached to.

mod audit;
mod cancel;
mod checks;
mod idle_shells;
mod relay;
mod tickets;

use std::time::Duration;

use muster_coordinator_core::ExecTarget;
use muster_proto::v1;
use muster_proto::v1::exec_server::Exec;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};
use v1::exec_input::Input;
use v1::exec_output::Output;

use crate::access::Principal;
use crate::driver_handle::{Call, Handle};
use audit::{Auditor, Kind};
use cancel::CancelGuard;
use checks::{authorize, check_port, check_role};
use relay::Inputs;
use tickets::{Tickets, WorkerLink};

/// The time limit for a stream's first message, and for a worker to call back.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

type ReplyStream<T> = ReceiverStream<Result<T, Status>>;
type Reply<T> = Result<Response<T>, Status>;

/// The implementation of the `Exec` service.
pub(crate) struct ExecService {
    driver: Handle,
    tickets: Tickets,
    auditor: Auditor,
}

impl ExecService {
    /// The maximum size of a message, which leaves room for a long command line.
    pub(crate) const MAX_MESSAGE_BYTES: usize = 256 << 10;

    pub(crate) fn new(driver: Handle) -> Self {
        Self {
            auditor: Auditor::new(driver.clone()),
            tickets: Tickets::default(),
            driver,
        }
    }

    /// Returns the work that must run beside the service.
    pub(crate) fn background_task(&self) -> impl Future<Output = ()> + use<> {
        idle_shells::run(self.driver.clone(), self.tickets.clone())
    }

    /// Opens a client's command or connection, and returns its outputs.
    async fn serve(&self, kind: Kind, call: Request<Inputs>) -> Reply<ReplyStream<v1::ExecOutput>> {
        let caller = Principal::of(&call)?;
        let mut inputs = call.into_inner();
        let leadership = self.driver.leadership().borrow().clone();
        leadership.require_leader()?;

        // Read the request, and resolve its job's name.
        let first = first_message(&mut inputs).await?;
        let Some(Input::Open(mut request) | Input::Resume(mut request)) = first.input else {
            check_role(&caller)?;
            return Err(Status::invalid_argument("the first message must be `open`"));
        };
        request.job = match caller.resolve_job(&self.driver, &request.job).await {
            Err(status) if status.code() == Code::PermissionDenied => {
                let _ = self.auditor.refused(kind, &caller, &request).await;
                return Err(status);
            }
            job => job?,
        };

        // Connect to the worker.
        let mut cancel_guard = CancelGuard::Unarmed;
        let link = match self.open(kind, &caller, &request, &mut cancel_guard).await {
            Ok(link) => link,
            Err(status) => {
                cancel_guard.disarm();
                if status.code() != Code::Unavailable {
                    // The caller needs the reason even if it cannot be recorded.
                    let _ = self.auditor.refused(kind, &caller, &request).await;
                }
                return Err(status);
            }
        };

        let driver = self.driver.clone();
        let outputs = relay::spawn(driver, leadership.epoch, inputs, link, cancel_guard);
        Ok(Response::new(outputs))
    }

    /// Returns once the worker has started the command or connected to the port. Arms
    /// `cancel_guard` as soon as a request with `cancels_job` is authorized.
    async fn open(
        &self,
        kind: Kind,
        caller: &Principal,
        request: &v1::ExecRequest,
        cancel_guard: &mut CancelGuard,
    ) -> Result<WorkerLink, Status> {
        let target = authorize(&self.driver, caller, request).await?;
        check_port(kind, request.port)?;
        if request.cancels_job && kind == Kind::Command {
            *cancel_guard = CancelGuard::for_job(self.driver.clone(), caller, &request.job);
        }

        let mut link = (self.tickets).issue(&target.worker, &target.owner, &request.job)?;
        // A command is recorded before it can run. A connection is recorded before it carries data,
        // but after the worker has checked the port.
        if kind == Kind::Command {
            self.auditor.accepted(kind, caller, request).await?;
        }
        self.notify_worker(caller, request, target, link.ticket.clone())
            .await?;
        handshake(&mut link, request).await?;
        if kind == Kind::Port {
            self.auditor.accepted(kind, caller, request).await?;
        }
        Ok(link)
    }

    /// Sends the ticket to the target's worker over its control stream, so that it calls back.
    async fn notify_worker(
        &self,
        caller: &Principal,
        request: &v1::ExecRequest,
        target: ExecTarget,
        ticket: Vec<u8>,
    ) -> Result<(), Status> {
        let order = v1::OpenExec {
            ticket,
            job: request.job.clone(),
            process: target.process,
            owner: target.owner.clone(),
            is_authenticated: caller.identity().is_some(),
            is_program: target.is_program,
        };
        let reply = self.driver.request(|responder| Call::OpenExec {
            order,
            rank: request.rank,
            target,
            responder,
        });
        let is_sent = reply.await?;
        if !is_sent {
            return Err(Status::aborted(
                "the rank has just ended or moved; try again",
            ));
        }
        Ok(())
    }
}

/// Waits for the worker to call back, sends it the request, and waits until it has started.
async fn handshake(link: &mut WorkerLink, request: &v1::ExecRequest) -> Result<(), Status> {
    let callback = timeout(OPEN_TIMEOUT, link.next_output()).await;
    let Ok(Ok(Output::Ticket(_))) = callback else {
        return Err(Status::failed_precondition(format!(
            "worker {} did not respond; try again, or check it with `muster nodes`",
            link.worker
        )));
    };
    let input = Input::Open(request.clone());
    // If the worker has refused, its reason is the next output.
    let _ = link.inputs.send(Ok(input.into())).await;
    let Output::Started(started) = link.next_output().await? else {
        return Err(link.lost());
    };
    link.started = started;
    Ok(())
}

/// Returns a stream's first message. A stream that stays silent for too long counts as empty.
async fn first_message<T>(stream: &mut Streaming<T>) -> Result<T, Status> {
    let first = timeout(OPEN_TIMEOUT, stream.message()).await;
    let first = first.unwrap_or(Ok(None))?;
    first.ok_or_else(|| Status::invalid_argument("the stream is empty"))
}

#[tonic::async_trait]
impl Exec for ExecService {
    type RunStream = ReplyStream<v1::ExecOutput>;
    type ForwardStream = ReplyStream<v1::ExecOutput>;
    type ReadInputStream = ReplyStream<v1::ExecInput>;

    async fn run(&self, request: Request<Inputs>) -> Reply<Self::RunStream> {
        self.serve(Kind::Command, request).await
    }

    async fn forward(&self, request: Request<Inputs>) -> Reply<Self::ForwardStream> {
        self.serve(Kind::Port, request).await
    }

    async fn read_input(&self, request: Request<v1::ExecTicket>) -> Reply<Self::ReadInputStream> {
        let caller = Principal::of(&request)?;
        let ticket = request.into_inner().ticket;
        let inputs = self
            .tickets
            .redeem(&caller, &ticket, |entry| entry.inputs.take())?;
        Ok(Response::new(ReceiverStream::new(inputs)))
    }

    async fn write_output(
        &self,
        request: Request<Streaming<v1::ExecOutput>>,
    ) -> Reply<v1::EndOfData> {
        let caller = Principal::of(&request)?;
        let mut outputs = request.into_inner();
        let mut next = first_message(&mut outputs).await?.output;
        let Some(Output::Ticket(ticket)) = &next else {
            return Err(Status::invalid_argument(
                "the first message must be a ticket",
            ));
        };
        let sender = self
            .tickets
            .redeem(&caller, ticket, |entry| entry.outputs.take())?;

        // The ticket is passed on too: it tells `handshake` that the worker has called back.
        while let Some(output) = next {
            // The next line notices a closed channel.
            let _ = sender.send(output).await;
            next = tokio::select! {
                biased;
                () = sender.closed() => None,
                message = outputs.message() => message?.and_then(|it| it.output),
            };
        }
        // After an error, the worker keeps a resumable command for the client's next call.
        self.driver.leadership().borrow().require_leader()?;
        Ok(Response::new(v1::EndOfData {}))
    }
}
