//! The information that ranks exchange before they start their programs, and the environment that
//! each rank derives from it.

use std::net::{IpAddr, SocketAddr};

use muster_program::environment::{
    Framework, LaunchSettings, RankPosition, gloo_variable, per_node, variables,
};
use muster_program::launch::Launch;
use muster_program::launch::plan::ScriptWorld;
use muster_program::node::LOCAL_RANK_MACRO;
use muster_proto::v1;
use muster_rank_engine::RankError;
use muster_storage::TemporaryFolder;

use super::ProgramRunner;

/// The information that one rank sends to its peers.
pub(super) struct PeerInfo {
    /// The address of the rendezvous key-value store on rank 0, unless the job has one process per
    /// machine.
    pub(super) store: Option<SocketAddr>,
    /// A free address for the rank's program, for frameworks that need one.
    pub(super) free_address: SocketAddr,
    /// The node rank, if each node has its own launcher.
    pub(super) node: Option<u32>,
    /// The rank's [`ProgramRunner::num_failures`].
    pub(super) num_failures: Option<u64>,
    /// The rank's GPUs, as named in `CUDA_VISIBLE_DEVICES`.
    pub(super) gpu: String,
    /// A name for the set of GPUs that the rank can open.
    pub(super) gpu_set: String,
}

impl PeerInfo {
    pub(super) fn encode(&self) -> Vec<u8> {
        let fields = [
            self.store.map(|store| store.to_string()),
            Some(self.free_address.to_string()),
            self.node.map(|node| node.to_string()),
            self.num_failures.map(|count| count.to_string()),
            Some(self.gpu.clone()),
            Some(self.gpu_set.clone()),
        ];
        let fields = fields.map(Option::unwrap_or_default);
        fields.join("\n").into_bytes()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut fields = std::str::from_utf8(bytes).ok()?.splitn(6, '\n');
        Some(Self {
            store: fields.next()?.parse().ok(),
            free_address: fields.next()?.parse().ok()?,
            node: fields.next()?.parse().ok(),
            num_failures: fields.next()?.parse().ok(),
            gpu: fields.next()?.to_owned(),
            gpu_set: fields.next()?.to_owned(),
        })
    }
}

/// Creates a private folder for a program's error file, in which secrets are not masked.
fn create_error_folder() -> Option<TemporaryFolder> {
    TemporaryFolder::new("muster-error-").ok()
}

impl ProgramRunner<'_> {
    /// Builds the launch settings of this rank's program from the [`PeerInfo`] of all ranks, and
    /// opens its log files.
    pub(super) fn launch_in_world(
        &mut self,
        assignment: &v1::Assignment,
        hosts: &[IpAddr],
        peer_infos: &[Vec<u8>],
    ) -> Result<Launch, RankError> {
        let peers = peer_infos.iter().map(|peer| PeerInfo::decode(peer));
        let peers = peers.collect::<Option<Vec<_>>>().unwrap_or_default();
        let first = peers
            .first()
            .ok_or_else(|| RankError::Fault("the ranks did not send valid addresses".to_owned()))?;
        let nodes = hosts.iter().zip(&peers);
        // Ranks that cannot open each other's GPUs count as separate nodes, so that each local rank
        // is a valid device index.
        let nodes = nodes.map(|(host, peer)| (*host, peer.node, peer.gpu_set.as_str()));
        let nodes: Vec<_> = nodes.collect();
        let position = RankPosition::from_hosts(&nodes, assignment.rank);
        // A planned restart may look like a failure to some ranks, so the lowest count is the
        // correct one. If no rank has run before, all earlier worlds are counted.
        let counts = peers.iter().filter_map(|peer| peer.num_failures);
        let attempt = counts.min();
        let attempt = attempt.unwrap_or(assignment.generation.saturating_sub(1));
        // This world counts as a failure unless it ends in a planned restart.
        self.num_failures = Some(attempt + 1);
        if let Some(files) = self.node.as_ref().and_then(|node| node.log_files.as_ref()) {
            let logs = files.open(attempt, position.local_rank).map_err(|error| {
                let folder = files.folder.display();
                RankError::Failed(format!("--log-dir: cannot write to {folder}: {error}"))
            })?;
            self.logs = Some(logs);
        }
        let mut launch = match first.store {
            Some(store) => {
                let own_node = nodes[assignment.rank as usize];
                let local_peers = peers.iter().zip(&nodes);
                let local_peers = local_peers.filter(|(_, node)| **node == own_node);
                let gpus = Vec::from_iter(local_peers.map(|(peer, _)| peer.gpu.as_str()));
                let addresses = Vec::from_iter(peers.iter().map(|peer| peer.free_address));
                let variables = self.torchrun_variables(assignment, &position, store, attempt);
                let mut launch = self.launch_as_rank(variables, &position, &addresses, &gpus);
                launch.set_world(ScriptWorld::Ranks {
                    num_ranks: position.size,
                    num_local_ranks: position.local_size,
                    store_host: store.ip(),
                    store_port: store.port(),
                });
                launch
            }
            None => self.launch_as_node(assignment, first.free_address, attempt),
        };
        // The job's own variables come later, and take precedence.
        launch
            .variables
            .splice(..0, gloo_variable(self.host, hosts));
        if let Some(logs) = &self.logs {
            launch.command = logs.command(launch.command);
        }
        Ok(launch)
    }

    /// Returns torchrun's variables, and creates the folder of the error file that they name.
    fn torchrun_variables(
        &mut self,
        assignment: &v1::Assignment,
        position: &RankPosition,
        store: SocketAddr,
        attempt: u64,
    ) -> Vec<(String, String)> {
        self.error_folder = create_error_folder();
        let folder = self.error_folder.as_ref();
        if let Some(folder) = folder {
            self.program.remove_at_exit(folder.path());
        }
        let error_file = match &self.logs {
            Some(logs) => logs.error_file(),
            None => {
                let file = folder.map(|folder| folder.path().join("error.json"));
                // PyTorch writes no file if the path is empty.
                file.unwrap_or_default()
            }
        };
        let nccl_error_handling = std::env::var("TORCH_NCCL_ASYNC_ERROR_HANDLING").ok();
        let node = self.node.as_ref();
        let run_id = node.and_then(|node| node.run_id.as_deref());
        let settings = LaunchSettings {
            run_id: run_id.unwrap_or(&assignment.job),
            role: node.and_then(|node| node.role.as_deref()),
            store,
            attempt,
            max_restarts: self.spec.restarts.unwrap_or_default(),
            error_file: &error_file.display().to_string(),
            nccl_error_handling: nccl_error_handling.as_deref(),
        };
        variables(position, &settings)
    }

    /// Returns the launch of a torchrun script, given each rank's free address, and the GPUs of the
    /// ranks on this node.
    fn launch_as_rank(
        &self,
        mut variables: Vec<(String, String)>,
        position: &RankPosition,
        addresses: &[SocketAddr],
        gpus: &[&str],
    ) -> Launch {
        let framework = self.program_spec.framework;
        if let Some(framework) = framework {
            variables.extend(framework.variables(position, addresses));
        }
        let mut launch = self.launch(variables, position.rank == 0);
        // A program selects its GPU by local rank from all of the job's GPUs on its node.
        // TensorFlow uses every GPU that it sees, so it keeps seeing only the rank's own. So does a
        // program with several GPUs per rank.
        let selects_gpu = framework != Some(Framework::TensorFlow);
        if selects_gpu && gpus.iter().all(|gpu| !gpu.is_empty() && !gpu.contains(',')) {
            launch.set_gpus(gpus);
        }
        if self.node.is_some() {
            for argument in launch.command.iter_mut().skip(1) {
                *argument = argument.replace(LOCAL_RANK_MACRO, &position.local_rank.to_string());
            }
        }
        if let Some(framework) = framework {
            launch.command = framework.command(launch.command);
        }
        launch
    }

    /// Returns the launch of a machine's only process. Nothing listens on `first` yet.
    fn launch_as_node(
        &self,
        assignment: &v1::Assignment,
        first: SocketAddr,
        attempt: u64,
    ) -> Launch {
        let num_nodes = assignment.num_ranks();
        let mut variables = per_node::variables(assignment.rank, num_nodes, first, attempt);
        let gpus = assignment
            .cuda
            .and_then(|_| std::env::var("MUSTER_RANK_GPU_NUMBERS").ok());
        if gpus.is_some() {
            // The numbers are those of nvidia-smi.
            variables.push(("CUDA_DEVICE_ORDER".to_owned(), "PCI_BUS_ID".to_owned()));
        }
        let mut launch = self.launch(variables, assignment.rank == 0);
        if let Some(gpus) = &gpus {
            launch.set_gpus(&Vec::from_iter(gpus.split(',')));
        }
        launch.set_world(ScriptWorld::Nodes { num_nodes });
        launch
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn error_folder_is_private() {
        let folder = create_error_folder().unwrap();
        let mode = folder.path().metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o700);
    }
}
