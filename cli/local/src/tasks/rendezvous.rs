//! The first task's handle to the other tasks of a multi-machine run. It sends them the worker
//! settings, their tokens and the exit code, however they have joined.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use muster_client::Client;
use muster_runs::failure::{Failure, Outcome, numeric_exit_code};
use muster_runs::notice::{self, WarningKind};
use tokio::sync::watch;
use tokio::time::timeout;

use super::connection::{Connection, FirstTask, RunState, Tokens, WorkerSettings};
use super::key_files::KeyFiles;
use super::outage::record_exit_code;
use crate::access::{viewer_token, worker_token};
use crate::gpu_pool::{GpuPool, TaskGpu};

/// The rendezvous timeout. Slurm starts all tasks together, but a machine may be slow.
pub(super) const RENDEZVOUS_TIMEOUT: Duration = Duration::from_secs(120);

/// The time limit for the other tasks to stop their workers. The job has ended by then, so no
/// checkpoint depends on it.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(30);

/// The first task's side of the rendezvous.
#[derive(Clone, Debug, Default)]
pub struct Rendezvous {
    pub num_tasks: u32,
    /// The time for which a task that has lost this one tries to join again.
    pub join_timeout: Duration,
    pub(super) first: FirstTask,
    /// The state directory.
    pub(super) folder: PathBuf,
    /// Whether a connection has ended without being closed. Its task may still be running.
    pub(super) has_lost_task: Arc<AtomicBool>,
    /// The key files that this task has written.
    pub(super) key_files: Option<KeyFiles>,
    /// The client of the current job's coordinators, which creates the other tasks' tokens.
    pub(super) client: watch::Sender<Option<Client>>,
    /// The prefix of this machine's worker names if each node has its own launcher, and `None`
    /// under Slurm or ssh.
    pub(crate) worker_prefix: Option<String>,
    /// The time that the job waits for more nodes once it has the minimum number. `None` selects
    /// the default.
    pub last_call_timeout: Option<Duration>,
    /// The address at which the other tasks reach this machine, known once one has connected.
    pub(super) host: watch::Sender<Option<IpAddr>>,
    /// The run's state. Each connected task has a receiver.
    pub(super) state: watch::Sender<RunState>,
    /// An error message, once too few nodes have been connected for too long.
    pub(super) too_few_nodes: watch::Sender<Option<String>>,
    /// The GPUs of the other Slurm or ssh tasks that have connected, by task number.
    pub(super) gpus: watch::Sender<BTreeMap<u32, Vec<TaskGpu>>>,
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
    pub(super) fn remove_key_files(&self) {
        if let Some(files) = &self.key_files {
            files.remove();
        }
    }

    /// Sends the run's state to another task until that task disconnects. The task first sends the
    /// name of its worker, when it is ready to start one. That calls `on_ready`.
    pub(super) async fn serve(
        self,
        task: Connection,
        states: watch::Receiver<RunState>,
        on_ready: impl FnOnce(),
    ) {
        // `states` keeps `finish` waiting until the loss is recorded.
        let result = self.send_states(task, states.clone(), on_ready).await;
        if result.is_err_and(|error| error.kind() != io::ErrorKind::UnexpectedEof) {
            self.has_lost_task.store(true, Ordering::SeqCst);
        }
    }

    async fn send_states(
        &self,
        mut task: Connection,
        mut states: watch::Receiver<RunState>,
        on_ready: impl FnOnce(),
    ) -> io::Result<()> {
        let worker: String = task.receive().await?;
        on_ready();
        let mut sent = RunState::default();
        states.mark_changed();
        loop {
            tokio::select! {
                // The channel stays open, because `self` has a sender.
                _ = states.changed() => {}
                warning = task.receive::<String>() => {
                    notice::warn(WarningKind::Service, &warning?);
                    continue;
                }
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
                        notice::warn(WarningKind::Service, &error);
                        state.error = Some(error);
                        state.code = Some(1);
                    }
                }
            }
            task.send(&state).await?;
            sent = state;
        }
    }

    async fn create_tokens(&self, worker: &str) -> Result<Tokens, Failure> {
        let client = wait_for_value(&self.client).await;
        Ok(Tokens {
            worker: worker_token(&client, worker).await?,
            // Only launchers that were started per node print their own ranks' output.
            viewer: match self.worker_prefix {
                Some(_) => viewer_token(&client).await?,
                None => None,
            },
        })
    }

    /// Returns the address at which the other tasks reach this machine.
    ///
    /// # Errors
    /// Returns an error if this machine has no address that they can reach.
    pub async fn host(&self) -> Result<IpAddr, Failure> {
        let host = timeout(RENDEZVOUS_TIMEOUT, wait_for_value(&self.host)).await;
        host.map_err(|_| {
            let seconds = RENDEZVOUS_TIMEOUT.as_secs();
            Failure::failed(format!(
                "no other machine connected within {seconds} s; under srun, check that \
                 every task runs the same command, and set MUSTER_TOKEN if one was refused"
            ))
        })
    }

    /// Whether `others` has an entry for every task except the first.
    pub(super) fn has_all_tasks(&self, others: &BTreeMap<u32, Vec<TaskGpu>>) -> bool {
        others.len() + 1 >= self.num_tasks as usize
    }

    /// Waits until all other Slurm or ssh tasks have connected.
    pub(super) async fn wait_for_all(&self) {
        let mut gpus = self.gpus.subscribe();
        let _ = gpus.wait_for(|others| self.has_all_tasks(others)).await;
    }

    /// Returns the GPUs of all tasks, given those of this one. A task that does not connect in time
    /// contributes none.
    pub async fn gpu_pool(&self, own: Vec<TaskGpu>) -> GpuPool {
        let _ = timeout(RENDEZVOUS_TIMEOUT, self.wait_for_all()).await;
        let mut tasks = self.gpus.borrow().clone();
        tasks.insert(0, own);
        GpuPool::of_tasks(&tasks)
    }

    /// Completes with an error once the job has had too few nodes for too long.
    pub async fn wait_for_too_few_nodes(&self) -> Failure {
        Failure::failed(wait_for_value(&self.too_few_nodes).await)
    }

    /// Returns one task's share of `number` processes.
    #[must_use]
    pub fn processes_per_task(&self, number: u32) -> u32 {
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
    pub async fn finish(&self, outcome: &Outcome) {
        if self.state.borrow().code.is_some() {
            return;
        }
        if let Err(failure) = outcome {
            self.send_error(&failure.text);
        }
        let code = numeric_exit_code(outcome);
        self.state.send_modify(|state| state.code = Some(code));
        // A task whose machine has failed never disconnects.
        let closed = timeout(SHUTDOWN_TIMEOUT, self.state.closed()).await;
        if closed.is_err() || self.has_lost_task.load(Ordering::SeqCst) {
            record_exit_code(&self.folder, &self.first, code);
        }
        self.remove_key_files();
    }
}
