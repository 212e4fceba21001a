//! The environment of a job with one process per machine. That process is usually a launcher, which
//! takes torchrun's variables for ranks as a sign that another launcher has already done its work.

use std::net::SocketAddr;

/// The variables that the process must not inherit. A platform such as Kubeflow may have set them
/// for `muster run` itself.
pub(crate) const REMOVED_VARIABLES: &[&str] = &[
    "RANK",
    "WORLD_SIZE",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "GROUP_RANK",
    "TORCHELASTIC_RUN_ID",
    "TORCHELASTIC_USE_AGENT_STORE",
    "PET_RDZV_BACKEND",
    "PET_RDZV_ENDPOINT",
    "PET_RDZV_CONF",
    // The worker limits the threads of the rank, which is not the machine's only one.
    "RAYON_NUM_THREADS",
];

/// Returns the variables of one node. `first` is a free address on node 0, and `attempt` the number
/// of restarts after failures.
#[must_use]
pub fn variables(
    node: u32,
    num_nodes: u32,
    first: SocketAddr,
    attempt: u64,
) -> Vec<(String, String)> {
    let position = [
        ("NODE_RANK", node.to_string()),
        ("NNODES", num_nodes.to_string()),
        ("MASTER_ADDR", first.ip().to_string()),
        ("MASTER_PORT", first.port().to_string()),
    ];
    let mut variables = vec![
        ("MUSTER_RESTART_COUNT".to_owned(), attempt.to_string()),
        // Show the program's output immediately.
        ("PYTHONUNBUFFERED".to_owned(), "1".to_owned()),
    ];
    for (name, value) in position {
        // torchrun reads the defaults of its options from these.
        variables.push((format!("PET_{name}"), value.clone()));
        variables.push((name.to_owned(), value));
    }
    variables
}
