//! The first task's handle to the other tasks of a multi-machine run. It sends them the worker
//! settings, their tokens and the exit code, however they have joined.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use muster_client::Client;
use tokio::sync::watch;
use tokio::time::timeout;

use super::connection::{Connection, RunState, Tokens, WorkerSettings};
use super::key_files::KeyFiles;
use crate::failure::{Failure, Outcome, numeric_exit_code};
use crate::local::access::{viewer_token, worker_token};
use crate::local::gpu_pool::{GpuPool, TaskGpu};
use crate::render::output::eprint_line;

/// The rendezvous timeout. Slurm starts all tasks together, but a machine may be slow.
pub(super) const RENDEZVOUS_TIMEOUT: Duration = Duration::from_secs(120);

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
    /// The prefix of this machine's worker names if each node has its own launcher, and `None`
    /// under Slurm or ssh.
    pub(crate) worker_prefix: Option<String>,
    /// The time that the job waits for more nodes once it has the minimum number. `None` selects
    /// the default.
    pub(crate) last_call_timeout: Option<Duration>,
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
                        state.error = Some(error);
                        state.code = Some(1);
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
            viewer: match self.worker_prefix {
                Some(_) => viewer_token(&client).await?,
                None => None,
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
