//! One launcher per node, while nodes fail, join and leave. Each node has its own network
//! namespace, working directory and state directory.

use std::fs;
use std::process::Child;
use std::time::Duration;

use muster_tests::{Machine, Network, Sandbox, Signal, eventually};

use super::{finish, launcher, sandbox_with, start};
use crate::tasks::assert_run_is_secure;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A script that writes its pid to a file named after its restart count, rank and world size. It
/// exits with the code in the file `go`.
const SCRIPT: &str = "echo $$ > pid-$TORCHELASTIC_RESTART_COUNT-$RANK-of-$WORLD_SIZE
    until [ -s go ]; do sleep 0.02; done; echo node $GROUP_RANK local $LOCAL_RANK; exit $(cat go)";

struct Node {
    sandbox: Sandbox,
    launcher: Child,
}

impl Node {
    /// Starts a launcher that is configured only by `PET_*` variables, given as `NAME=value ...`.
    /// `MUSTER_TOKEN` gets no prefix.
    fn start(network: &Network, machine: Machine, variables: &str) -> Self {
        let sandbox = sandbox_with("a.sh", SCRIPT);
        let mut command = launcher(&sandbox, "sh a.sh");
        for variable in variables.split(' ') {
            let (name, value) = variable.split_once('=').unwrap();
            let prefix = if name == "MUSTER_TOKEN" { "" } else { "PET_" };
            command.env(format!("{prefix}{name}"), value);
        }
        let launcher = start(&mut network.command_on(machine, &command));
        Self { sandbox, launcher }
    }

    /// Waits for the process identified by `RESTARTS-RANK-of-SIZE`, and returns its pid.
    fn wait_for(&self, program: &str) -> u32 {
        let file = self.sandbox.path().join(format!("pid-{program}"));
        eventually(TIMEOUT, program, || {
            fs::read_to_string(&file).ok()?.trim().parse().ok()
        })
    }

    fn release(&self, code: u8) {
        fs::write(self.sandbox.path().join("go"), code.to_string()).unwrap();
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn launchers_configured_by_variables_survive_kills() {
    let Some(mut network) = Network::enter("launchers_configured_by_variables_survive_kills")
    else {
        return;
    };
    let machines = [(); 3].map(|()| network.add_machine());
    let node = |machine: usize, rank: u32| {
        let host = machines[0].ip();
        let variables = format!(
            "NNODES=2 NPROC_PER_NODE=2 NODE_RANK={rank} MASTER_ADDR={host} MASTER_PORT=29500 \
             MUSTER_TOKEN=0123456789abcdef"
        );
        Node::start(&network, machines[machine], &variables)
    };
    let second = node(1, 1);
    let first = node(0, 0);
    second.wait_for("0-3-of-4");
    assert_run_is_secure(&first.sandbox, |command| {
        network.command_on(machines[0], &command)
    });
    let options = format!("NNODES=2 NODE_RANK=1 MASTER_ADDR={}", machines[0].ip());
    let outsiders = [" MUSTER_TOKEN=guess", ""]
        .map(|token| Node::start(&network, machines[2], &format!("{options}{token}")));
    let [wrong, missing] = outsiders.map(|node| finish(node.launcher, 2).1);
    assert!(
        wrong.contains("MUSTER_TOKEN differs between this node and the first node"),
        "{wrong}"
    );
    assert!(wrong.contains("warning: MUSTER_TOKEN is short"), "{wrong}");
    assert!(
        missing.contains("is set on the first node, but not on this node"),
        "{missing}"
    );
    first.sandbox.kill(first.wait_for("0-0-of-4"), Signal::KILL);
    first.wait_for("1-0-of-4");
    second.wait_for("1-3-of-4");

    second.sandbox.kill_all();
    let replacement = node(2, 1);
    first.wait_for("2-0-of-4");
    replacement.wait_for("2-3-of-4");
    first.release(0);
    replacement.release(0);
    let (lines, stderr) = finish(first.launcher, 0);
    assert_eq!(
        lines,
        ["[0] node 0 local 0", "[1] node 0 local 1"],
        "{stderr}"
    );
    assert!(
        stderr.contains("MUSTER_TOKEN differs between that node"),
        "{stderr}"
    );
    assert!(!stderr.contains("--insecure"), "{stderr}");
    let (lines, stderr) = finish(replacement.launcher, 0);
    assert_eq!(
        lines,
        ["[2] node 1 local 0", "[3] node 1 local 1"],
        "{stderr}"
    );
}

#[test]
fn elastic_job_resizes_with_its_nodes_and_all_get_its_exit_code() {
    let Some(mut network) =
        Network::enter("elastic_job_resizes_with_its_nodes_and_all_get_its_exit_code")
    else {
        return;
    };
    let machines = [(); 2].map(|()| network.add_machine());
    let node = |machine: usize, id: &str| {
        let host = machines[0].ip();
        let variables = format!(
            "NNODES=1:2 RDZV_BACKEND=c10d RDZV_ENDPOINT={host} RDZV_ID={id} RDZV_CONF=last_call_timeout=0"
        );
        Node::start(&network, machines[machine], &variables)
    };
    let first = node(0, "a");
    first.wait_for("0-0-of-1");
    let other_job_node = node(1, "b");
    let (_, stderr) = finish(other_job_node.launcher, 2);
    assert!(
        stderr.contains(r#"--rdzv-id is "b", but "a" on the first node"#),
        "{stderr}"
    );

    // A restart to add a node does not increase the restart count.
    let second = node(1, "a");
    second.wait_for("0-1-of-2");
    second.sandbox.kill(second.launcher.id(), Signal::TERM);
    finish(second.launcher, 130);
    first.wait_for("1-0-of-1");

    let third = node(1, "a");
    third.wait_for("1-1-of-2");
    first.wait_for("1-0-of-2");
    first.release(7);
    finish(first.launcher, 7);
    let (_, stderr) = finish(third.launcher, 7);
    assert!(stderr.contains("exited with code 7"), "{stderr}");
}

#[test]
fn job_ends_if_a_lost_node_is_not_replaced() {
    let Some(mut network) = Network::enter("job_ends_if_a_lost_node_is_not_replaced") else {
        return;
    };
    // Two launchers on one machine count as two nodes.
    let machine = network.add_machine();
    let [second, first] = ["NODE_RANK=1", "RDZV_CONF=join_timeout=3"]
        .map(|variable| Node::start(&network, machine, &format!("NNODES=2 {variable}")));
    second.wait_for("0-1-of-2");
    second.sandbox.kill_all();
    let (_, stderr) = finish(first.launcher, 1);
    assert!(
        stderr.contains("a lost node was not replaced within 3 s"),
        "{stderr}"
    );
}

#[test]
fn node_that_cannot_reach_the_coordinator_is_refused() {
    let Some(mut network) = Network::enter("node_that_cannot_reach_the_coordinator_is_refused")
    else {
        return;
    };
    let machines = [(); 2].map(|()| network.add_machine());
    let first = Node::start(
        &network,
        machines[0],
        "NNODES=1:2 MASTER_ADDR=localhost RDZV_CONF=last_call_timeout=0",
    );
    first.wait_for("0-0-of-1");
    let variables = format!("NNODES=1:2 NODE_RANK=1 MASTER_ADDR={}", machines[0].ip());
    let (_, stderr) = finish(Node::start(&network, machines[1], &variables).launcher, 2);
    assert!(
        stderr.contains("give the first node a --local-addr"),
        "{stderr}"
    );
    first.release(0);
    finish(first.launcher, 0);
}
