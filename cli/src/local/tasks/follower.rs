//! A follower: any task (`muster` process) of a multi-machine run except the first (task 0). A
//! follower provides a worker for the first task's job, and exits with that job's exit code.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use muster_client::{Client, Connector, Options};
use muster_program::node::Node;
use muster_rank::CHECKPOINT_SERVER_ENV_VAR;
use muster_storage::deletion::delete_or_warn;
use tokio::time::{Instant, sleep_until};

use super::connection::{Connection, RunState, Tokens, WorkerSettings};
use crate::failure::{Failure, INTERRUPTED, Outcome};
use crate::local::output::{Output, RankFilter};
use crate::local::signals::StopRequest;
use crate::local::{OUTPUT_TIMEOUT, SHUTDOWN_TIMEOUT, Signals, Supervisor, worker_spec};
use crate::render::output::eprint_line;
use crate::render::status_bar::StatusBar;

/// The time that a launcher waits after a stop signal before it leaves the job. If the first
/// launcher received the signal too, the whole job stops instead.
const SIGNAL_DELAY: Duration = Duration::from_secs(1);

/// The time limit for a launcher's worker to shut down. Its ranks may still be saving their state.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(600);

/// The subdirectory of the state directory that holds the followers' worker directories.
const WORKERS_DIR: &str = "lent";

/// The settings of a node that has its own launcher.
pub(crate) struct LocalNode {
    pub(crate) node: Node,
    pub(crate) num_ranks: u32,
    /// Whether the command line asks for GPUs.
    pub(crate) has_gpus: bool,
    /// The GPU of each rank if the job runs on GPUs, or the reason why the node has too few.
    pub(crate) gpus: Result<Vec<u32>, String>,
    /// The value of `--shards`.
    pub(crate) shards: Option<u32>,
    /// The ranks whose output is printed; `None` prints no output.
    pub(crate) filter: Option<RankFilter>,
    /// The address at which the other nodes reach this one, if the user chose it.
    pub(crate) address: Option<IpAddr>,
    /// The value of `--state`.
    pub(crate) state: Option<PathBuf>,
}

/// A task that is connected to task 0.
pub(super) struct Follower {
    pub(super) connection: Connection,
    /// The worker's name.
    pub(super) name: String,
    /// The task's number.
    pub(super) number: u32,
    /// A name for the run that is unique on this machine.
    pub(super) run_name: String,
    /// The task's own settings. If `None`, the task uses the settings of task 0, and task 0 prints
    /// all output and handles all signals.
    pub(super) local: Option<LocalNode>,
}

/// The worker of one job, and the output of its ranks.
struct Worker {
    supervisor: Supervisor,
    output: Option<Output>,
}

impl Follower {
    /// Provides a worker until the run ends. `state` is the state directory.
    pub(super) async fn run(mut self, state: &Path, mut signals: Signals) -> Outcome {
        // Use one directory per run, because another run may also have a worker on this machine.
        let workers_dir = state.join(WORKERS_DIR);
        remove_expired_folders(&workers_dir);
        let folder = workers_dir.join(&self.run_name);
        let mut current = RunState::default();
        let mut worker = None::<Worker>;
        let mut leave_at = None;
        // If this write fails, the next read detects the broken connection.
        let _ = self.connection.send(&self.name).await;
        let code = loop {
            let failure = async { worker.as_mut()?.supervisor.failure_rx.recv().await };
            let next: RunState = tokio::select! {
                next = self.connection.receive() => match next {
                    Ok(next) => next,
                    Err(_) => break Err(Failure::failed("lost the connection to the first node, so the run has stopped")),
                },
                Some(failure) = failure => break Err(failure),
                request = signals.next() => {
                    if request == StopRequest::Immediate {
                        return Ok(ExitCode::from(INTERRUPTED));
                    }
                    leave_at = self.local.as_ref().map(|_| Instant::now() + SIGNAL_DELAY);
                    continue;
                }
                () = sleep_until(leave_at.unwrap_or_else(Instant::now)), if leave_at.is_some() && !current.is_stopping => {
                    eprint_line("leaving the job; the other nodes continue");
                    break Ok(INTERRUPTED);
                }
            };
            let previous = std::mem::replace(&mut current, next);
            if let Some(code) = current.code {
                break Ok(code);
            }
            if let Some(settings) = &current.settings
                && current.settings != previous.settings
            {
                // The previous job was discarded, so its processes are killed.
                drop(worker.take());
                worker = Some(
                    self.start_worker(settings, &current.tokens, &folder)
                        .await?,
                );
            }
        };
        if let Some(Worker { supervisor, output }) = worker {
            let shutdown = async {
                supervisor.shutdown().await;
                if let Some(output) = output.filter(|_| code.is_ok()) {
                    output.finish(None).await;
                }
            };
            tokio::select! {
                () = shutdown => {}
                () = signals.wait_for_immediate() => {}
            }
        }
        let code = code?;
        if code == 0 {
            // The logs of a successful run are not needed.
            delete_or_warn(&folder.join(&self.name));
            let _ = std::fs::remove_dir(&folder);
        }
        if let Some(error) = current.error.filter(|_| self.local.is_some()) {
            eprint_line(&format!("the job failed: {error}"));
        }
        Ok(ExitCode::from(code))
    }

    async fn start_worker(
        &self,
        settings: &WorkerSettings,
        tokens: &Tokens,
        folder: &Path,
    ) -> Result<Worker, Failure> {
        // A killed worker of the previous job may still hold the lock on its directory.
        let mut folder = folder.join(&self.name);
        std::fs::create_dir_all(&folder)
            .and_then(|()| tempfile::Builder::new().prefix("job-").tempdir_in(&folder))
            .map(|unique| folder = unique.keep())
            .map_err(|error| Failure::failed(format!("{}: {error}", folder.display())))?;
        // Some file systems have no modes. That must not prevent a run.
        let _ = muster_security::files::restrict(&folder, 0o700);
        let node = self.node(settings)?;
        let local = self.local.as_ref();
        let mut output = None;
        if let Some(filter) = local.and_then(|local| local.filter.clone()) {
            let node = Some(self.name.clone());
            let output = output.insert(Output::new(
                true,
                RankFilter { node, ..filter },
                StatusBar::default(),
            ));
            let connector = match &tokens.viewer {
                Some(token) => {
                    Connector::default().acting_as(&token.parse().map_err(Failure::failed)?)
                }
                None => Connector::default(),
            };
            let client =
                Client::with_connector(settings.join.clone(), Options::default(), connector)?;
            output.follow(&client, &settings.job).await;
        }
        let slots = local.map_or(settings.slots, |local| local.num_ranks);
        let slots = slots.to_string();
        let threads = settings.threads.to_string();
        let gpus = self.gpus(settings)?;
        let arguments = ["--devices", &slots, "--threads", &threads, "--gpus", &gpus];
        let token = tokens.worker.as_deref();
        let mut spec = worker_spec(&folder, &self.name, &settings.join, token, &arguments)?;
        spec.variables
            .extend(node.as_ref().map(Node::to_variable).transpose()?);
        if let Some(access) = settings
            .checkpoints
            .as_ref()
            .filter(|access| !access.probe.exists())
        {
            spec.variables
                .push((CHECKPOINT_SERVER_ENV_VAR.to_owned(), access.server.clone()));
        }
        if let Some(address) = local.and_then(|local| local.address) {
            spec.arguments
                .extend(["--host".to_owned(), address.to_string()]);
        }
        let mut supervisor = Supervisor::new(match (local, &node) {
            (Some(_), _) => LEAVE_TIMEOUT,
            (None, Some(_)) => OUTPUT_TIMEOUT,
            (None, None) => SHUTDOWN_TIMEOUT,
        })?;
        supervisor.start_worker(spec)?;
        Ok(Worker { supervisor, output })
    }

    /// Returns the `--gpus` value of this task's worker.
    fn gpus(&self, settings: &WorkerSettings) -> Result<String, Failure> {
        let indices = match &self.local {
            _ if !settings.has_gpus => None,
            Some(local) => Some(local.gpus.as_ref().map_err(|reason| {
                Failure::bad_input(format!(
                    "the first node gives each rank a GPU, but on this node {reason}; start fewer \
                     ranks here, or pass --device cpu on every node"
                ))
            })?),
            None if settings.task_gpus.is_empty() => return Ok("all".to_owned()),
            None => settings.task_gpus.get(&self.number),
        };
        let list = |indices: &Vec<u32>| indices.iter().map(u32::to_string).collect::<Vec<_>>();
        Ok(indices.map_or("none".to_owned(), |indices| list(indices).join(",")))
    }

    /// Returns the settings for this machine's ranks.
    fn node(&self, settings: &WorkerSettings) -> Result<Option<Node>, Failure> {
        let Some(mut first) = settings.node.clone() else {
            return Ok(None);
        };
        let Some(local) = &self.local else {
            // Use one subdirectory per worker: every machine has the same local rank numbers, and
            // the machines may share the log directory.
            if let Some(files) = &mut first.log_files {
                files.folder.push(&self.name);
            }
            return Ok(Some(first));
        };
        if let Some(difference) = command_difference(&local.node.command, &first.command) {
            if settings.checkpoints.is_some() {
                return Err(Failure::bad_input(format!(
                    "{difference}; {SAME_ARGUMENTS_HINT}"
                )));
            }
            eprint_line(&format!("warning: {difference}"));
        }
        Ok(Some(Node {
            shards_file: first.shards_file,
            ..local.node.clone()
        }))
    }
}

/// The advice for a `muster.Run` program whose arguments differ between nodes.
pub(super) const SAME_ARGUMENTS_HINT: &str = "muster.Run needs the same arguments on every node";

/// Describes how a node's program arguments differ from the first node's, if they do. The
/// interpreter and the script's directory may differ.
pub(super) fn command_difference(own: &[String], first: &[String]) -> Option<String> {
    let arguments = |command: &[String]| {
        let mut arguments: Vec<String> = command.iter().skip(1).cloned().collect();
        let is_script = |word: &&mut String| Path::new(word).extension() == Some("py".as_ref());
        if let Some(script) = arguments.iter_mut().find(is_script) {
            script.drain(..script.rfind('/').map_or(0, |slash| slash + 1));
        }
        arguments
    };
    let own = arguments(own);
    let first = arguments(first);
    (own != first)
        .then(|| format!("the program's arguments are {own:?}, but {first:?} on the first node"))
}

/// Deletes the directories of failed runs after a week.
fn remove_expired_folders(workers_dir: &Path) {
    const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
    let entries = std::fs::read_dir(workers_dir).into_iter().flatten();
    for entry in entries.flatten() {
        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        if modified.is_ok_and(|modified| modified.elapsed().is_ok_and(|age| age > RETENTION)) {
            delete_or_warn(&entry.path());
        }
    }
}
