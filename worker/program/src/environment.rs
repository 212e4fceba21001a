//! The environment variables that give a program its position in a world.
//!
//! The variables of `torchrun` are set unless the job is [`per_node`]. Those of other frameworks are
//! set only if the program uses that framework, because some libraries would otherwise assume a
//! different launcher.

mod gloo;
pub mod per_node;

use std::net::SocketAddr;

pub use gloo::gloo_variable;

/// The variable that selects a process's GPUs.
pub const VISIBLE_GPUS_ENV_VAR: &str = "CUDA_VISIBLE_DEVICES";

/// The position of one rank in a world, as passed to its program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RankPosition {
    /// The global rank.
    pub rank: u32,
    /// The number of ranks in the world.
    pub size: u32,
    /// The index among the ranks on the same machine.
    pub local_rank: u32,
    /// The number of ranks on the same machine.
    pub local_size: u32,
    /// The index of the machine in the world.
    pub node: u32,
    /// The number of machines in the world.
    pub num_nodes: u32,
}

impl RankPosition {
    /// Computes the position of `rank`, given the host of each rank. Machines are numbered in order
    /// of their lowest rank.
    ///
    /// # Panics
    /// Panics if `rank` is out of range.
    #[must_use]
    pub fn from_hosts<Host: Copy + PartialEq>(hosts: &[Host], rank: u32) -> Self {
        let own_host = hosts[rank as usize];
        let mut nodes: Vec<Host> = Vec::new();
        for host in hosts {
            if !nodes.contains(host) {
                nodes.push(*host);
            }
        }
        let count = |hosts: &[Host]| hosts.iter().filter(|host| **host == own_host).count();
        let to_u32 = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        Self {
            rank,
            size: to_u32(hosts.len()),
            local_rank: to_u32(count(&hosts[..rank as usize])),
            local_size: to_u32(count(hosts)),
            node: to_u32(
                nodes
                    .iter()
                    .position(|host| *host == own_host)
                    .unwrap_or_default(),
            ),
            num_nodes: to_u32(nodes.len()),
        }
    }
}

/// The settings for one launch of a program, in addition to its position.
#[derive(Clone, Debug)]
pub struct LaunchSettings<'a> {
    /// The rendezvous id, or the job's name.
    pub run_id: &'a str,
    /// The name of the ranks' role, if the user chose one.
    pub role: Option<&'a str>,
    /// The address of this world's key-value store.
    pub store: SocketAddr,
    /// The number of restarts after failures. It must be the same on all ranks, because PyTorch
    /// prefixes store keys with it.
    pub attempt: u64,
    /// The maximum number of restarts.
    pub max_restarts: u32,
    /// The file that `torch.distributed.elastic`'s `record` writes the program's error to.
    pub error_file: &'a str,
    /// The user's value of `TORCH_NCCL_ASYNC_ERROR_HANDLING`, if any.
    pub nccl_error_handling: Option<&'a str>,
}

/// Returns the `torchrun` variables for one rank.
#[must_use]
pub fn variables(position: &RankPosition, settings: &LaunchSettings<'_>) -> Vec<(String, String)> {
    let pairs = [
        ("RANK", position.rank.to_string()),
        ("WORLD_SIZE", position.size.to_string()),
        ("LOCAL_RANK", position.local_rank.to_string()),
        ("LOCAL_WORLD_SIZE", position.local_size.to_string()),
        ("GROUP_RANK", position.node.to_string()),
        ("GROUP_WORLD_SIZE", position.num_nodes.to_string()),
        ("ROLE_NAME", settings.role.unwrap_or("default").to_owned()),
        ("ROLE_RANK", position.rank.to_string()),
        ("ROLE_WORLD_SIZE", position.size.to_string()),
        ("MASTER_ADDR", settings.store.ip().to_string()),
        ("MASTER_PORT", settings.store.port().to_string()),
        ("TORCHELASTIC_RUN_ID", settings.run_id.to_owned()),
        ("TORCHELASTIC_RESTART_COUNT", settings.attempt.to_string()),
        (
            "TORCHELASTIC_MAX_RESTARTS",
            settings.max_restarts.to_string(),
        ),
        // The store is already running, so no rank should start one.
        ("TORCHELASTIC_USE_AGENT_STORE", "True".to_owned()),
        ("TORCHELASTIC_ERROR_FILE", settings.error_file.to_owned()),
        (
            "TORCH_NCCL_ASYNC_ERROR_HANDLING",
            settings.nccl_error_handling.unwrap_or("1").to_owned(),
        ),
        // Show the program's output immediately.
        ("PYTHONUNBUFFERED", "1".to_owned()),
    ];
    let pairs = pairs.into_iter();
    pairs
        .map(|(name, value)| (name.to_owned(), value))
        .collect()
}

/// A framework that needs additional variables.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framework {
    /// `jax.distributed.initialize()` without arguments.
    Jax,
    /// `tf.distribute.MultiWorkerMirroredStrategy()`.
    TensorFlow,
    /// MPICH's `MPI_Init`. Rank 0's address must be that of a [`crate::pmi::Pmi`] server.
    Mpi,
    /// `mxnet.kvstore.create("dist_sync")`, which needs parameter servers and a scheduler. Each is
    /// another instance of the same program, which MXNet turns into a server on import.
    Mxnet,
}

/// Starts a parameter server next to each MXNet worker, plus the scheduler on rank 0.
const MXNET_LAUNCH_SCRIPT: &str =
    r#"DMLC_ROLE=server "$@" & [ "$RANK" != 0 ] || DMLC_ROLE=scheduler "$@" & exec "$@""#;

impl Framework {
    /// The framework names used in job files.
    pub const NAMES: &[&str] = muster_cluster::job::keys::program::FRAMEWORKS;

    /// Returns the framework with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        match name {
            "jax" => Some(Self::Jax),
            "tensorflow" => Some(Self::TensorFlow),
            "mpi" => Some(Self::Mpi),
            "mxnet" => Some(Self::Mxnet),
            _ => None,
        }
    }

    /// Returns the command that launches `program` under this framework.
    #[must_use]
    pub fn command(self, program: Vec<String>) -> Vec<String> {
        match self {
            Self::Jax | Self::TensorFlow | Self::Mpi => program,
            Self::Mxnet => {
                let shell = ["sh", "-c", MXNET_LAUNCH_SCRIPT, "sh"].map(str::to_owned);
                shell.into_iter().chain(program).collect()
            }
        }
    }

    /// Returns the framework's variables for one rank. Each rank may listen on its entry in
    /// `addresses`.
    #[must_use]
    pub fn variables(
        self,
        position: &RankPosition,
        addresses: &[SocketAddr],
    ) -> Vec<(String, String)> {
        let pairs = match self {
            // JAX reads the world size and rank from Open MPI's variables if this URI is set.
            Self::Jax => vec![
                ("JAX_COORDINATOR_ADDRESS", addresses[0].to_string()),
                ("OMPI_MCA_orte_hnp_uri", "muster".to_owned()),
                ("OMPI_COMM_WORLD_RANK", position.rank.to_string()),
                ("OMPI_COMM_WORLD_SIZE", position.size.to_string()),
                (
                    "OMPI_COMM_WORLD_LOCAL_RANK",
                    position.local_rank.to_string(),
                ),
            ],
            Self::TensorFlow => {
                let config = serde_json::json!({
                    "cluster": { "worker": addresses },
                    "task": { "type": "worker", "index": position.rank },
                });
                vec![("TF_CONFIG", config.to_string())]
            }
            Self::Mpi => vec![
                ("PMI_PORT", addresses[0].to_string()),
                ("PMI_ID", position.rank.to_string()),
                ("MPI_LOCALRANKID", position.local_rank.to_string()),
                ("MPI_LOCALNRANKS", position.local_size.to_string()),
            ],
            Self::Mxnet => vec![
                ("DMLC_ROLE", "worker".to_owned()),
                ("DMLC_PS_ROOT_URI", addresses[0].ip().to_string()),
                ("DMLC_PS_ROOT_PORT", addresses[0].port().to_string()),
                (
                    "DMLC_NODE_HOST",
                    addresses[position.rank as usize].ip().to_string(),
                ),
                ("DMLC_NUM_WORKER", position.size.to_string()),
                ("DMLC_NUM_SERVER", position.size.to_string()),
            ],
        };
        let pairs = pairs.into_iter();
        pairs
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    #[test]
    fn frameworks_receive_the_addresses_of_all_ranks() {
        let addresses = [1, 2].map(|last| SocketAddr::from(([10, 0, 0, last], 5000)));
        let position = RankPosition::from_hosts(&addresses.map(|address| address.ip()), 1);
        let variables_for = |name| {
            let framework = Framework::from_name(name).unwrap();
            framework.variables(&position, &addresses)
        };
        let config = "{\"cluster\":{\"worker\":[\"10.0.0.1:5000\",\"10.0.0.2:5000\"]},\
                      \"task\":{\"index\":1,\"type\":\"worker\"}}";
        assert_eq!(
            variables_for("tensorflow"),
            [("TF_CONFIG".to_owned(), config.to_owned())]
        );
        let expected = (
            "JAX_COORDINATOR_ADDRESS".to_owned(),
            "10.0.0.1:5000".to_owned(),
        );
        assert_eq!(variables_for("jax")[0], expected);
        let expected = ("PMI_PORT".to_owned(), "10.0.0.1:5000".to_owned());
        assert_eq!(variables_for("mpi")[0], expected);
        let expected = ("DMLC_PS_ROOT_URI".to_owned(), "10.0.0.1".to_owned());
        assert_eq!(variables_for("mxnet")[1], expected);
    }

    #[test]
    fn local_ranks_are_correct_when_hosts_are_interleaved() {
        let hosts = [1, 2, 1, 2, 2].map(|last| IpAddr::from([10, 0, 0, last]));
        let position = |rank| {
            let position = RankPosition::from_hosts(&hosts, rank);
            assert_eq!(
                (position.rank, position.size, position.num_nodes),
                (rank, 5, 2)
            );
            (position.node, position.local_rank, position.local_size)
        };
        let positions = [0, 1, 2, 3, 4].map(position);
        assert_eq!(
            positions,
            [(0, 0, 2), (1, 0, 3), (0, 1, 2), (1, 1, 3), (1, 2, 3)]
        );
    }
}
