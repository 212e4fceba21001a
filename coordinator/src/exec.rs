//! The `Exec` gRPC service: authorizes commands in jobs and connections to their ports, and relays
//! their data between a client and a worker. The data never passes through the driver.
//!
//! `tickets` matches a worker's calls with the client's, and `audit` records the requests.

mod audit;
mod tickets;

use std::future::pending;
use std::time::Duration;

use muster_cluster::access::Role;
use muster_cluster::command::Command;
use muster_cluster::ids::JobName;
use muster_cluster::state::StopReason;
use muster_coordinator_core::ExecTarget;
use muster_proto::v1;
use muster_proto::v1::exec_server::Exec;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming};
use v1::exec_input::Input;
use v1::exec_output::Output;

use crate::access::Principal;
use crate::driver_handle::{Call, Handle};
use crate::task;
use audit::{Auditor, Kind};
use tickets::{MAX_BUFFERED_MESSAGES, Tickets, WorkerLink};

/// The time limit for a stream's first message, and for a worker to call back.
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

type ReplyStream<T> = ReceiverStream<Result<T, Status>>;
type Reply<T> = Result<Response<T>, Status>;
type Inputs = Streaming<v1::ExecInput>;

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

    async fn serve(&self, kind: Kind, call: Request<Inputs>) -> Reply<ReplyStream<v1::ExecOutput>> {
        let caller = Principal::of(&call)?;
        let mut inputs = call.into_inner();
        let leadership = self.driver.leadership().borrow().clone();
        leadership.require_leader()?;
        let Some(Input::Open(mut request)) = first_message(&mut inputs).await?.input else {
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
        // A client that receives an error decides itself whether to cancel its job.
        let (keep_job, is_job_kept) = oneshot::channel();
        let mut link = match self.open(kind, &caller, &request, is_job_kept).await {
            Ok(link) => link,
            Err(status) => {
                let _ = keep_job.send(());
                if status.code() != Code::Unavailable {
                    // The caller needs the reason even if it cannot be recorded.
                    let _ = self.auditor.refused(kind, &caller, &request).await;
                }
                return Err(status);
            }
        };
        let (sender, receiver) = mpsc::channel(MAX_BUFFERED_MESSAGES);
        let driver = self.driver.clone();
        task::spawn(async move {
            let result = tokio::select! {
                () = relay_inputs(inputs, link.inputs.clone()) => Ok(()),
                result = relay_outputs(&mut link, &sender) => result,
                // This includes a revoked login, whose connection the gate closes.
                () = sender.closed() => Ok(()),
                _ = driver.leadership_lost(leadership.epoch) => {
                    Err(Status::aborted("the cluster's leader changed; connect again"))
                }
            };
            // The command must end even if the client is not reading.
            drop(link);
            if let Err(status) = result {
                let _ = keep_job.send(());
                let _ = sender.send(Err(status)).await;
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    /// Returns once the worker has started the command or connected to the port.
    async fn open(
        &self,
        kind: Kind,
        caller: &Principal,
        request: &v1::ExecRequest,
        is_job_kept: oneshot::Receiver<()>,
    ) -> Result<WorkerLink, Status> {
        let target = self.authorize(caller, request).await?;
        check_port(kind, request.port)?;
        if request.cancels_job && kind == Kind::Command {
            self.cancel_unless_kept(caller, &request.job, is_job_kept);
        }
        let mut link = self.tickets.issue(&target.worker, &target.owner)?;
        // A command is recorded before it can run. A connection is recorded before it carries data,
        // but after the worker has checked the port.
        if kind == Kind::Command {
            self.auditor.accepted(kind, caller, request).await?;
        }
        let order = v1::OpenExec {
            ticket: link.ticket.clone(),
            job: request.job.clone(),
            process: target.process,
            owner: target.owner.clone(),
            is_authenticated: caller.identity().is_some(),
            is_program: target.is_program,
        };
        let is_sent = self.driver.request(|responder| Call::OpenExec {
            order,
            rank: request.rank,
            target,
            responder,
        });
        if !is_sent.await? {
            return Err(Status::aborted(
                "the rank has just ended or moved; try again",
            ));
        }
        let Ok(Ok(Output::Ticket(_))) = timeout(OPEN_TIMEOUT, link.next_output()).await else {
            return Err(Status::failed_precondition(format!(
                "worker {} did not respond; if it runs an older version of Muster, upgrade it",
                link.worker
            )));
        };
        let input = Input::Open(request.clone());
        // If the worker has refused, its reason is the next output.
        let _ = link.inputs.send(Ok(input.into())).await;
        let Output::Started(_) = link.next_output().await? else {
            return Err(link.lost());
        };
        if kind == Kind::Port {
            self.auditor.accepted(kind, caller, request).await?;
        }
        Ok(link)
    }

    /// Cancels a job on behalf of the caller once the sender of `is_kept` is dropped unused.
    fn cancel_unless_kept(&self, caller: &Principal, job: &str, is_kept: oneshot::Receiver<()>) {
        let Ok(job) = JobName::new(job) else { return };
        let driver = self.driver.clone();
        let actor = caller.actor();
        task::spawn(async move {
            if is_kept.await.is_err() {
                let reason = StopReason::Cancelled;
                // The job may have ended already.
                let _ = driver
                    .apply(None, actor, Command::Stop { job, reason })
                    .await;
            }
        });
    }

    async fn authorize(
        &self,
        caller: &Principal,
        request: &v1::ExecRequest,
    ) -> Result<ExecTarget, Status> {
        check_role(caller)?;
        let name = request.job.clone();
        let rank = request.rank;
        let found = self.driver.read_linearizable(move |coordinator, _| {
            let job = coordinator.job(&JobName::new(&name).ok()?)?;
            Some((job.spec.owner.clone(), coordinator.exec_target(&name, rank)))
        });
        let job = &request.job;
        let (owner, target) = found.await?.ok_or_else(|| {
            Status::not_found(format!(
                "no job named {job:?}; run `muster ps` to list jobs"
            ))
        })?;
        caller.check_job(job, &owner)?;
        target.map_err(Status::failed_precondition)
    }
}

/// Refuses viewers. The gate admits them only so that their attempts reach the audit log.
fn check_role(caller: &Principal) -> Result<(), Status> {
    match caller.identity() {
        Some(actor) if !matches!(actor.role, Role::Submitter | Role::Admin) => {
            Err(Status::permission_denied(format!(
                "{actor} is not allowed to connect to a job, which requires the role submitter or \
                 admin"
            )))
        }
        _ => Ok(()),
    }
}

/// Checks the port, by which the worker tells the two kinds of request apart.
fn check_port(kind: Kind, port: u32) -> Result<(), Status> {
    match (kind, port) {
        (Kind::Command, 0) | (Kind::Port, 1..=65_535) => Ok(()),
        (Kind::Command, _) => Err(Status::invalid_argument("a command takes no port")),
        (Kind::Port, _) => Err(Status::invalid_argument(format!(
            "invalid port {port}; expected 1 to 65535"
        ))),
    }
}

async fn first_message<T>(stream: &mut Streaming<T>) -> Result<T, Status> {
    let first = timeout(OPEN_TIMEOUT, stream.message()).await;
    let first = first.unwrap_or(Ok(None))?;
    first.ok_or_else(|| Status::invalid_argument("the stream is empty"))
}

/// Returns when the client hangs up.
async fn relay_inputs(mut client: Inputs, worker: mpsc::Sender<Result<v1::ExecInput, Status>>) {
    while let Ok(Some(input)) = client.message().await {
        if worker.send(Ok(input)).await.is_err() {
            // The worker's last outputs may still be on their way.
            pending::<()>().await;
        }
    }
}

async fn relay_outputs(
    link: &mut WorkerLink,
    client: &mpsc::Sender<Result<v1::ExecOutput, Status>>,
) -> Result<(), Status> {
    let mut next = Output::Started(v1::ExecStarted {});
    while !matches!(next, Output::Finished(_)) {
        if client.send(Ok(next.into())).await.is_err() {
            break;
        }
        next = link.next_output().await?;
    }
    Ok(())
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
            .redeem(&caller, &ticket, |it| it.inputs.take())?;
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
            .redeem(&caller, ticket, |it| it.outputs.take())?;
        while let Some(output) = next {
            // The next line notices a closed channel.
            let _ = sender.send(output).await;
            next = tokio::select! {
                biased;
                () = sender.closed() => None,
                message = outputs.message() => message?.and_then(|it| it.output),
            };
        }
        Ok(Response::new(v1::EndOfData {}))
    }
}
