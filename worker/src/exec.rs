//! Serves `muster exec` and `muster port-forward`. For each request, the worker opens a new
//! connection to the leader, so that its data never queues ahead of a heartbeat. It then starts
//! `muster enter` under the job's account and limits, and only relays that process's messages.

mod session;

use std::collections::BTreeMap;
use std::future::pending;
use std::io;
use std::process::Stdio;
use std::sync::{Arc, Weak};

use muster_proto::v1::exec_client::ExecClient;
use muster_proto::{address, frame, v1};
use muster_security::Connector;
use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, ChildStdout, Command};
use tokio::sync::{Mutex, mpsc};
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;
use v1::exec_input::Input;
use v1::exec_output::Output;

use self::session::{Session, Sessions};
use crate::account::Account;
use crate::child::LaunchOptions;
use crate::limits::{RankGroup, Subgroup};
use crate::probe::invoked_name;

const MAX_BUFFERED_MESSAGES: usize = 4;

/// The limit on a message from `muster enter`, which the job's owner can control.
const MAX_OUTPUT_BYTES: u32 = 128 << 10;

/// The state that all requests share.
#[derive(Clone, Debug, Default)]
pub(crate) struct ExecServer {
    /// Whether callers without a verified identity are served.
    pub(crate) allows_unauthenticated: bool,
    /// The address of the coordinator that has the worker's control stream.
    leader: String,
    connector: Connector,
    /// The requests in progress, by the pid of their `muster enter`.
    entered: Arc<Mutex<BTreeMap<u32, Weak<Target>>>>,
    sessions: Sessions,
}

/// The rank that a request refers to.
#[derive(Debug)]
pub(crate) struct Target {
    pub(crate) order: v1::OpenExec,
    /// `None` if the rank has exited.
    pub(crate) pid: Option<u32>,
    /// The pids of all of the job's ranks on this worker.
    pub(crate) job_pids: Vec<u32>,
    pub(crate) launch: LaunchOptions,
}

impl ExecServer {
    pub(crate) fn set_leader(&mut self, address: String, connector: Connector) {
        self.leader = address;
        self.connector = connector;
    }

    /// Serves one request, until the leader ends it or the connection fails.
    pub(crate) async fn serve(self, target: Target) -> Result<(), Status> {
        let endpoint = address::endpoint(&self.leader).map_err(Status::unavailable)?;
        let mut client = ExecClient::new(self.connector.connect_lazy(&endpoint));
        let ticket = target.order.ticket.clone();
        let first = tokio_stream::once(Output::Ticket(ticket.clone()));
        let inputs = client.read_input(v1::ExecTicket { ticket }).await?;
        let mut inputs = inputs.into_inner();
        let (sender, receiver) = mpsc::channel(MAX_BUFFERED_MESSAGES);
        let outputs = first.chain(ReceiverStream::new(receiver));
        let outputs = outputs.map(v1::ExecOutput::from);
        let call = crate::task::spawn(async move { client.write_output(outputs).await.map(drop) });
        let call = AbortOnDropHandle::new(call);
        let Some(Input::Open(request)) = inputs.message().await?.and_then(|it| it.input) else {
            return Ok(());
        };
        let num_outputs = request.num_outputs;
        let session = match num_outputs {
            None => Some(self.start(target, &request)),
            Some(_) => self.sessions.find(&target.order, &request),
        };
        let Some(session) = session else {
            let _ = sender.send(failure(&session::ended())).await;
            return call.await.unwrap_or(Ok(()));
        };
        session.attach(num_outputs, inputs, sender, call).await
    }

    /// Starts serving a new request. Dropping the session closes the input of `muster enter`, which
    /// then ends its command.
    fn start(&self, target: Target, request: &v1::ExecRequest) -> Arc<Session> {
        let (input_sender, inputs) = mpsc::channel(MAX_BUFFERED_MESSAGES);
        let (outputs, output_receiver) = mpsc::channel(MAX_BUFFERED_MESSAGES);
        // Cannot fail: the channel is new and empty.
        let _ = input_sender.try_send(Input::Open(request.clone()).into());
        let order = target.order.clone();
        let server = self.clone();
        let task = crate::task::spawn(async move {
            let last = match server.relay(target, inputs, &outputs).await {
                Ok(()) => Output::Finished(v1::EndOfData {}),
                Err(status) => failure(&status),
            };
            let _ = outputs.send(last).await;
        });
        let task = AbortOnDropHandle::new(task);
        (self.sessions).insert(&order, request, input_sender, output_receiver, task)
    }

    async fn relay(
        &self,
        target: Target,
        mut inputs: mpsc::Receiver<v1::ExecInput>,
        outputs: &mpsc::Sender<Output>,
    ) -> Result<(), Status> {
        let target = Arc::new(target);
        let key = (target.order.job.clone(), target.order.process);
        let group = target.launch.registry.group(&key);
        let num_kills = |group: &RankGroup| group.num_oom_kills(Subgroup::Exec);
        let num_earlier_kills = group.as_ref().map_or(0, num_kills);
        let mut child = self.enter(&target).await?;
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (mut stdin, mut stdout) = pipes.ok_or_else(rank_ended)?;
        let writing = async {
            while let Some(input) = inputs.recv().await
                && stdin.write_all(&frame::encode(&input)).await.is_ok()
            {}
            pending::<()>().await;
        };
        let reading = async {
            while let Some(output) = read_output(&mut stdout).await {
                if matches!(output, Output::ExitCode(1..))
                    && let Some(group) = &group
                    && num_kills(group) > num_earlier_kills
                    && let Some(reason) = group.out_of_memory_reason(Subgroup::Exec)
                {
                    // The client's terminal may be in raw mode.
                    let line = format!("muster: {reason}\r\n");
                    let _ = outputs.send(Output::Stderr(line.into())).await;
                }
                if outputs.send(output).await.is_err() {
                    break;
                }
            }
        };
        tokio::select! {
            () = writing => {}
            () = reading => {}
        }
        drop((stdin, stdout));
        if child.wait().await?.success() {
            Ok(())
        } else {
            Err(rank_ended())
        }
    }

    /// Starts `muster enter`, if this worker allows the request.
    async fn enter(&self, target: &Arc<Target>) -> Result<Child, Status> {
        let order = &target.order;
        let launch = &target.launch;
        let is_authenticated = order.is_authenticated && self.connector.is_secure();
        if !is_authenticated && !self.allows_unauthenticated {
            return Err(Status::permission_denied(
                "exec, shell and port-forward are off on a cluster without --secure; pass \
                 --allow-exec to `muster worker` or `muster up` to let everyone who can reach the \
                 cluster use them",
            ));
        }
        let account = launch.isolation.account_for(&order.owner).await;
        let account =
            account.map_err(|refusal| Status::failed_precondition(refusal.into_reason()))?;
        let pid = target.pid.ok_or_else(rank_ended)?;
        let actual = Account::of_process(pid).ok_or_else(rank_ended)?;
        if !account
            .as_ref()
            .map_or(actual.is_current(), |it| it.uid == actual.uid)
        {
            return Err(Status::failed_precondition(
                "--run-as has changed since the rank started; restart the job",
            ));
        }
        let mut command = Command::new(&launch.program);
        command.arg0(invoked_name()).arg("enter");
        command.args(order.is_program.then_some("--program"));
        command.arg(pid.to_string());
        command.args(target.job_pids.iter().map(u32::to_string));
        let mut entered = self.entered.lock().await;
        entered.retain(|_, other| other.strong_count() > 0);
        for (pid, other) in &*entered {
            if other.upgrade().is_some_and(|it| it.order.job == order.job) {
                command.arg(pid.to_string());
            }
        }
        command.env_remove("MUSTER_TOKEN").stderr(Stdio::null());
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let failed = |error: io::Error| {
            Status::failed_precondition(format!("cannot start a process in the job: {error}"))
        };
        if let Some(group) = launch.registry.group(&(order.job.clone(), order.process)) {
            group.add(Subgroup::Exec, &mut command).map_err(failed)?;
        }
        if let Some(account) = account {
            account.configure(&mut command, None);
        } else {
            command.process_group(0);
        }
        let child = command.spawn().map_err(failed)?;
        entered.extend(child.id().map(|pid| (pid, Arc::downgrade(target))));
        Ok(child)
    }
}

fn failure(status: &Status) -> Output {
    Output::Failure(v1::ExecFailure {
        code: status.code() as i32,
        message: status.message().to_owned(),
    })
}

fn rank_ended() -> Status {
    Status::aborted("the rank has ended, or its processes were killed; see `muster show`")
}

/// Returns the next message of `muster enter`, or `None` if there is no valid one.
async fn read_output(pipe: &mut ChildStdout) -> Option<Output> {
    let len = pipe.read_u32_le().await.ok();
    let mut bytes = vec![0; len.filter(|len| *len <= MAX_OUTPUT_BYTES)? as usize];
    pipe.read_exact(&mut bytes).await.ok()?;
    v1::ExecOutput::decode(&bytes[..]).ok()?.output
}
