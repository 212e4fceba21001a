//! The first task's handle to the other tasks (`muster` processes) of a multi-machine run, and the
//! rendezvous of tasks that Slurm or ssh started. The first task (task 0) listens. Each other task
//! connects, completes the handshake for the step name, and sends its number and its GPUs.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use muster_client::Client;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::connection::{
    CONNECT_TIMEOUT, Connection, RETRY_DELAY, RunState, Tokens, WorkerSettings,
};
use super::handshake::{Refusal, SET_TOKEN_HINT, Trust};
use super::key_files::KeyFiles;
use super::listener::{Listener, Peer};
use super::task::Task;
use crate::failure::{Failure, Outcome, numeric_exit_code};
use crate::local::access::{viewer_token, worker_token};
use crate::local::gpu_pool::{GpuPool, TaskGpu};
use crate::render::output::eprint_line;

/// The rendezvous timeout. Slurm starts all tasks together, but a machine may be slow.
const RENDEZVOUS_TIMEOUT: Duration = Duration::from_secs(120);

/// The time limit for the other tasks to stop their workers.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// The first task's side of the rendezvous.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rendezvous {
    pub(crate) num_tasks: u32,
    /// Whether the run's coordinators require mutual TLS.
    pub(crate) is_secure: bool,
    /// The key files that this task has written.
    pub(super) key_files: Option<KeyFiles>,
    /// The client of the current job's coordinators, which creates the other tasks' tokens.
    pub(super) client: watch::Sender<Option<Client>>,
    /// The prefix of this machine's worker names, if each node has its own launcher.
    pub(crate) worker_prefix: String,
    /// The time that the job waits for more nodes once it has the minimum number. `None` selects
    /// the default.
    pub(crate) last_call_timeout: Option<Duration>,
    /// The address at which the other tasks reach this machine, known once one has connected.
    pub(super) host: watch::Sender<Option<IpAddr>>,
    /// The run's state. Each connected task has a receiver.
    pub(super) state: watch::Sender<RunState>,
    /// An error message, once too few nodes have been connected for too long.
    pub(super) too_few_nodes: watch::Sender<Option<String>>,
    /// Whether all tasks of a Slurm step or of `--hosts` have connected.
    pub(super) all_connected: watch::Sender<bool>,
    /// The GPUs of the other tasks that have connected, by task number.
    pub(super) gpus: watch::Sender<BTreeMap<u32, Vec<TaskGpu>>>,
}

async fn listen(task: &Task) -> Result<TcpListener, Failure> {
    let mut last_error = io::Error::from(io::ErrorKind::AddrInUse);
    for port in &task.ports {
        match TcpListener::bind(("0.0.0.0", *port)).await {
            Ok(listener) => return Ok(listener),
            Err(error) => last_error = error,
        }
    }
    Err(Failure::failed(format!(
        "cannot listen for the other tasks of step {}: {last_error}; tried ports {:?}",
        task.step, task.ports
    )))
}

/// Warns that the peer of a Slurm task is not authenticated.
fn warn_unauthenticated(peer: &str) {
    eprint_line(&format!(
        "warning: {peer} is not authenticated, because it shares no state or home directory with \
         this task; anyone who can reach this run's ports while it starts can take a task's place. \
         In the batch script, {SET_TOKEN_HINT}"
    ));
}

/// Waits until a channel has a value.
async fn wait_for_value<T: Clone>(channel: &watch::Sender<Option<T>>) -> T {
    let mut receiver = channel.subscribe();
    loop {
        if let Some(value) = receiver.borrow_and_update().clone() {
            return value;
        }
        // The sender is borrowed, so the channel stays open.
        let _ = receiver.changed().await;
    }
}

impl Rendezvous {
    /// Listens for the other tasks.
    pub(super) async fn open(task: &Task, trust: Trust) -> Result<Self, Failure> {
        let socket = listen(task).await?;
        let key_files = match &trust {
            Trust::Files(files) => Some(files.clone()),
            Trust::Anyone | Trust::Token(_) => None,
        };
        let rendezvous = Self {
            num_tasks: task.num_tasks,
            is_secure: true,
            key_files: key_files.inspect(KeyFiles::write),
            ..Self::default()
        };
        // This receiver makes `finish` wait for the tasks that have not connected yet.
        let states = rendezvous.state.subscribe();
        let listener = Listener::new(socket, &task.step, trust);
        tokio::spawn(rendezvous.clone().admit_tasks(listener, states));
        Ok(rendezvous)
    }

    /// Admits tasks until all have connected, and then closes the port.
    async fn admit_tasks(
        self,
        mut listener: Listener<(u32, Vec<TaskGpu>)>,
        states: watch::Receiver<RunState>,
    ) {
        let mut has_warned = false;
        while self.gpus.borrow().len() + 1 < self.num_tasks as usize {
            let Some(Peer {
                mut connection,
                hello: (number, gpus),
                host,
                is_authenticated,
            }) = listener.next().await
            else {
                return;
            };
            // A task connects again if its attempt has timed out.
            let is_allowed = is_authenticated || !self.gpus.borrow().contains_key(&number);
            if !is_allowed
                || !(1..self.num_tasks).contains(&number)
                || connection.send(&()).await.is_err()
            {
                continue;
            }
            if !is_authenticated && !std::mem::replace(&mut has_warned, true) {
                warn_unauthenticated(&format!("task {number}"));
            }
            self.gpus.send_modify(|all| drop(all.insert(number, gpus)));
            self.host.send_replace(host);
            tokio::spawn(self.clone().serve(connection, states.clone()));
        }
        self.remove_key_files();
        self.all_connected.send_replace(true);
    }

    fn remove_key_files(&self) {
        if let Some(files) = &self.key_files {
            files.remove();
        }
    }

    /// Sends the run's state to another task until that task disconnects. The task first sends the
    /// name of its worker.
    pub(super) async fn serve(self, mut task: Connection, mut states: watch::Receiver<RunState>) {
        let Ok(worker) = task.receive::<String>().await else {
            return;
        };
        let mut sent = RunState::default();
        states.mark_changed();
        loop {
            tokio::select! {
                // The channel stays open, because `self` has a sender.
                _ = states.changed() => {}
                // The other task sends nothing more, so this means that it has disconnected.
                _ = task.receive::<()>() => return,
            }
            let mut state = states.borrow_and_update().clone();
            state.tokens = sent.tokens.clone();
            if state.code.is_none() && state.settings != sent.settings {
                let tokens = tokio::select! {
                    tokens = self.create_tokens(&worker) => tokens,
                    // The coordinators may have exited with their job.
                    _ = states.changed() => {
                        states.mark_changed();
                        continue;
                    }
                };
                match tokens {
                    Ok(tokens) => state.tokens = tokens,
                    Err(failure) => {
                        let error = format!("cannot admit worker {worker:?}: {}", failure.text);
                        eprint_line(&format!("warning: {error}"));
                        (state.error, state.code) = (Some(error), Some(1));
                    }
                }
            }
            if task.send(&state).await.is_err() {
                return;
            }
            sent = state;
        }
    }

    async fn create_tokens(&self, worker: &str) -> Result<Tokens, Failure> {
        let client = wait_for_value(&self.client).await;
        Ok(Tokens {
            worker: worker_token(&client, worker).await?,
            // Only launchers that were started per node print their own ranks' output.
            viewer: match self.worker_prefix.is_empty() {
                true => None,
                false => viewer_token(&client).await?,
            },
        })
    }

    /// Returns the address at which the other tasks reach this machine.
    pub(crate) async fn host(&self) -> Result<IpAddr, Failure> {
        let host = timeout(RENDEZVOUS_TIMEOUT, wait_for_value(&self.host)).await;
        host.map_err(|_| {
            let seconds = RENDEZVOUS_TIMEOUT.as_secs();
            Failure::failed(format!(
                "no other machine connected within {seconds} s; under srun, check that \
                 every task runs the same command"
            ))
        })
    }

    /// Waits until all other tasks have connected.
    pub(super) async fn wait_for_all(&self) {
        let mut all_connected = self.all_connected.subscribe();
        let _ = all_connected.wait_for(|connected| *connected).await;
    }

    /// Returns the GPUs of all tasks, given those of this one. A task that does not connect in time
    /// contributes none.
    pub(crate) async fn gpu_pool(&self, own: Vec<TaskGpu>) -> GpuPool {
        let _ = timeout(RENDEZVOUS_TIMEOUT, self.wait_for_all()).await;
        let mut tasks = self.gpus.borrow().clone();
        tasks.insert(0, own);
        GpuPool::of_tasks(&tasks)
    }

    /// Completes with an error once the job has had too few nodes for too long.
    pub(crate) async fn wait_for_too_few_nodes(&self) -> Failure {
        Failure::failed(wait_for_value(&self.too_few_nodes).await)
    }

    /// Returns one task's share of `number` processes.
    pub(crate) fn processes_per_task(&self, number: u32) -> u32 {
        number.div_ceil(self.num_tasks)
    }

    /// Sends the worker settings to the other tasks, with tokens that `client` creates.
    pub(crate) fn send_worker_settings(&self, settings: WorkerSettings, client: &Client) {
        self.client.send_replace(Some(client.clone()));
        self.state
            .send_modify(|state| state.settings = Some(settings));
    }

    /// Sends the reason for the job's failure to the other tasks.
    pub(crate) fn send_error(&self, error: &str) {
        self.state
            .send_modify(|state| state.error = Some(error.to_owned()));
    }

    /// Sends the run's exit code to the other tasks and waits until their workers have exited.
    /// Later calls do nothing.
    pub(crate) async fn finish(&self, outcome: &Outcome) {
        if self.state.borrow().code.is_some() {
            return;
        }
        if let Err(failure) = outcome {
            self.send_error(&failure.text);
        }
        let code = Some(numeric_exit_code(outcome));
        self.state.send_modify(|state| state.code = code);
        // A task whose machine has failed never disconnects.
        let _ = timeout(SHUTDOWN_TIMEOUT, self.state.closed()).await;
        self.remove_key_files();
    }
}

/// Resolves a host to an IPv4 address, because the first task listens only on IPv4.
async fn resolve_ipv4(host: &str) -> Option<IpAddr> {
    let addresses = tokio::net::lookup_host((host, 0)).await.ok()?;
    addresses.map(|address| address.ip()).find(IpAddr::is_ipv4)
}

/// Connects to the first task if it listens on this address.
async fn try_connect(
    address: (IpAddr, u16),
    task: &Task,
    trust: &Trust,
    gpus: &[TaskGpu],
) -> io::Result<Result<Connection, Refusal>> {
    let mut connection = Connection::new(TcpStream::connect(address).await?);
    let is_authenticated = match trust.greet(&task.step, &mut connection).await? {
        Ok(is_authenticated) => is_authenticated,
        Err(refusal) => return Ok(Err(refusal)),
    };
    connection.send(&(task.number, gpus)).await?;
    connection.receive::<()>().await?;
    if !is_authenticated {
        warn_unauthenticated("the first task");
    }
    Ok(Ok(connection))
}

/// Connects to the first task, trying each candidate host and port until the timeout.
pub(super) async fn connect(
    task: &Task,
    trust: &Trust,
    gpus: &[TaskGpu],
) -> Result<Connection, Failure> {
    let search = async {
        loop {
            let mut refusal = None;
            for host in &task.hosts {
                let Ok(Some(ip)) = timeout(CONNECT_TIMEOUT, resolve_ipv4(host)).await else {
                    continue;
                };
                for port in &task.ports {
                    let attempt = try_connect((ip, *port), task, trust, gpus);
                    match timeout(CONNECT_TIMEOUT, attempt).await {
                        Ok(Ok(Ok(connection))) => return Ok(connection),
                        Ok(Ok(Err(reason))) => refusal = Some(reason),
                        Ok(Err(_)) | Err(_) => {}
                    }
                }
            }
            // A refusal is not authenticated, so it counts only if no other port has the first
            // task.
            if let Some(refusal) = refusal {
                let (step, reason) = (&task.step, refusal.describe("this node"));
                return Err(Failure::bad_input(format!(
                    "cannot join step {step}: {reason}"
                )));
            }
            // There is no notification when the first task starts listening, so poll.
            sleep(RETRY_DELAY).await;
        }
    };
    timeout(RENDEZVOUS_TIMEOUT, search).await.map_err(|_| {
        Failure::failed(format!(
            "cannot find the first task of step {} within {} s, at {} on ports {:?}",
            task.step,
            RENDEZVOUS_TIMEOUT.as_secs(),
            task.hosts.join(" or "),
            task.ports
        ))
    })?
}

#[cfg(test)]
mod tests;
