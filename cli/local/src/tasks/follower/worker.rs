//! The worker that a follower provides for one job.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use muster_client::{Client, Connector, Options};
use muster_program::input_record;
use muster_program::node::Node;
use muster_rank::CHECKPOINT_SERVER_ENV_VAR;
use muster_runs::failure::Failure;
use muster_runs::notice::{self, WarningKind};
use muster_worker::FIRST_NODE_ENV_VAR;

use crate::coordinator_group::worker_spec;
use crate::output::{Output, RankFilter};
use crate::supervisor::Supervisor;
use crate::tasks::connection::{Tokens, WorkerSettings};
use crate::tasks::outage::Place;

/// The time for which a worker that shuts down may write nothing. The worker has its
/// own limits, so this one only ends a worker that hangs.
pub(super) const SAVE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The settings of a node that has its own launcher.
#[derive(Debug)]
pub struct LocalNode {
    pub node: Node,
    pub num_ranks: u32,
    /// Whether the command line asks for GPUs.
    pub has_gpus: bool,
    /// The GPU of each rank if the job runs on GPUs, or the reason why the node has too few.
    pub gpus: Result<Vec<u32>, String>,
    /// The value of `--shards`.
    pub shards: Option<u32>,
    /// The value of `--spares`.
    pub num_spares: u32,
    /// The ranks whose output is printed; `None` prints no output.
    pub filter: Option<RankFilter>,
    /// The address at which the other nodes reach this one, if the user chose it.
    pub address: Option<IpAddr>,
    /// The value of `--state`.
    pub state: Option<PathBuf>,
    /// The value of `--requeue`.
    pub requeues: bool,
    /// The value of `--insecure`.
    pub is_insecure: bool,
}

/// The worker of one job, and the output of its ranks.
pub(super) struct Worker {
    pub(super) supervisor: Supervisor,
    pub(super) output: Option<Output>,
    /// The worker's state directory.
    state: PathBuf,
}

impl Worker {
    /// Replaces the token of a worker that has not joined yet, because the token may have expired
    /// during an outage. A worker that is refused exits, and reads the new one when it restarts.
    pub(super) fn renew_token(&self, token: &str) {
        if !self.state.join("identity.pem").exists()
            && let Err(error) =
                muster_security::files::write_private(&self.state.join("token"), token)
        {
            tracing::warn!("{error}");
        }
    }
}

/// The settings of a worker that do not come from the first task.
pub(super) struct WorkerOptions<'a> {
    pub(super) place: &'a Place,
    pub(super) local: Option<&'a LocalNode>,
}

impl WorkerOptions<'_> {
    pub(super) async fn start(
        &self,
        settings: &WorkerSettings,
        tokens: &Tokens,
        folder: &Path,
    ) -> Result<Worker, Failure> {
        // A killed worker of the previous job may still hold the lock on its directory.
        let mut folder = folder.join(&self.place.worker);
        std::fs::create_dir_all(&folder)
            .and_then(|()| tempfile::Builder::new().prefix("job-").tempdir_in(&folder))
            .map(|unique| folder = unique.keep())
            .map_err(|error| Failure::failed(format!("{}: {error}", folder.display())))?;
        // Some file systems have no modes. That must not prevent a run.
        let _ = muster_security::files::restrict(&folder, 0o700);
        let mut node = self.node(settings)?;
        let record = folder.join("inputs");
        if let Some(node) = node.as_mut().filter(|_| settings.checkpoints.is_some()) {
            node.input_record = input_record::create_for_machine(&record)
                .ok()
                .map(|()| record);
        }
        let local = self.local;
        let mut output = None;
        if let Some(filter) = local.and_then(|local| local.filter.clone()) {
            let node = Some(self.place.worker.clone());
            let output = output.insert(Output::new(true, RankFilter { node, ..filter }));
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
        let mut spec = worker_spec(
            &folder,
            &self.place.worker,
            &settings.join,
            token,
            &arguments,
        )?;
        spec.variables
            .extend(node.as_ref().map(Node::to_variable).transpose()?);
        if let Some(access) = settings
            .checkpoints
            .as_ref()
            .filter(|access| !access.probe.exists())
        {
            spec.variables
                .push((CHECKPOINT_SERVER_ENV_VAR.to_owned(), access.server.clone()));
        } else if let (Some(_), Some(address)) = (&settings.checkpoints, settings.join.first()) {
            // The ranks save their state by themselves if they cannot reach this address.
            spec.variables
                .push((FIRST_NODE_ENV_VAR.to_owned(), address.clone()));
        }
        if let Some(address) = local.and_then(|local| local.address) {
            spec.arguments
                .extend(["--host".to_owned(), address.to_string()]);
        }
        let mut supervisor = Supervisor::new(SAVE_TIMEOUT)?;
        supervisor.start_worker(spec)?;
        Ok(Worker {
            supervisor,
            output,
            state: folder.join(&self.place.worker),
        })
    }

    /// Returns the `--gpus` value of this task's worker.
    fn gpus(&self, settings: &WorkerSettings) -> Result<String, Failure> {
        let indices = match self.local {
            _ if !settings.has_gpus => None,
            Some(local) => Some(local.gpus.as_ref().map_err(|reason| {
                Failure::bad_input(format!(
                    "the first node gives each rank a GPU, but on this node {reason}; start fewer \
                     ranks here, or pass --device cpu on every node"
                ))
            })?),
            None if settings.task_gpus.is_empty() => return Ok("all".to_owned()),
            None => settings.task_gpus.get(&self.place.number),
        };
        let list = |indices: &Vec<u32>| indices.iter().map(u32::to_string).collect::<Vec<_>>();
        Ok(indices.map_or("none".to_owned(), |indices| list(indices).join(",")))
    }

    /// Returns the settings for this machine's ranks.
    fn node(&self, settings: &WorkerSettings) -> Result<Option<Node>, Failure> {
        let Some(mut first) = settings.node.clone() else {
            return Ok(None);
        };
        let Some(local) = self.local else {
            // Use one subdirectory per worker: every machine has the same local rank numbers, and
            // the machines may share the log directory.
            if let Some(files) = &mut first.log_files {
                files.folder.push(&self.place.worker);
            }
            return Ok(Some(first));
        };
        if let Some(difference) = command_difference(&local.node.command, &first.command) {
            if settings.checkpoints.is_some() {
                return Err(Failure::bad_input(format!(
                    "{difference}; {SAME_ARGUMENTS_HINT}"
                )));
            }
            notice::warn(WarningKind::Unknowable, &difference);
        }
        Ok(Some(Node {
            index: Some(self.place.number),
            shards_file: first.shards_file,
            ..local.node.clone()
        }))
    }
}

/// The advice for a `muster.Run` program whose arguments differ between nodes.
pub(crate) const SAME_ARGUMENTS_HINT: &str = "muster.Run needs the same arguments on every node";

/// Describes how a node's program arguments differ from the first node's, if they do. The
/// interpreter and the script's directory may differ.
pub(crate) fn command_difference(own: &[String], first: &[String]) -> Option<String> {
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
