//! `muster run` with torchrun-style command lines. The scripts only print their environment;
//! `python/tests/test_launcher.py` has the tests that use PyTorch.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod nodes;

use std::fs;
use std::process::{Child, Command, Stdio};

use muster_tests::{LONG_DETECT, Network, Sandbox, list_processes};

/// A script that prints its rank variables and its arguments.
const SCRIPT: &str = r#"import os, sys
names = "RANK WORLD_SIZE LOCAL_RANK GROUP_RANK".split()
print(*[os.environ[name] for name in names], *sys.argv[1:])
"#;

/// Returns a sandbox with a script. The sandbox represents one node's private file system.
fn sandbox_with(file: &str, script: &str) -> Sandbox {
    let sandbox = Sandbox::new(env!("CARGO_BIN_EXE_muster"));
    let file = sandbox.path().join(file);
    fs::create_dir_all(file.parent().unwrap()).unwrap();
    fs::write(file, script).unwrap();
    sandbox
}

/// Returns `muster run` with these arguments.
fn launcher(sandbox: &Sandbox, arguments: &str) -> Command {
    let mut command = sandbox.muster();
    command
        .args(["run", LONG_DETECT])
        .args(arguments.split_whitespace());
    command.env_remove("OMP_NUM_THREADS");
    command
}

fn start(command: &mut Command) -> Child {
    let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().unwrap()
}

/// Checks a launcher's exit code. Returns its sorted stdout lines, and its stderr.
#[track_caller]
fn finish(child: Child, code: i32) -> (Vec<String>, String) {
    let output = child.wait_with_output().unwrap();
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    assert_eq!(output.status.code(), Some(code), "{stdout}\n{stderr}");
    let mut lines: Vec<String> = stdout.lines().map(str::to_owned).collect();
    lines.sort();
    (lines, stderr)
}

/// Runs `line` on `num_nodes` machines, starting with the last one, and checks that each launcher
/// prints the ranks of one node. `$HOST` is the first machine, and `$NODE` a machine's number.
fn assert_forms_one_world(network: &mut Network, line: &str, num_nodes: u32, per_node: u32) {
    let (_, arguments) = line.rsplit_once(".py").unwrap();
    let script = line.split(' ').find(|word| word.contains(".py")).unwrap();
    let machines: Vec<_> = (0..num_nodes).map(|_| network.add_machine()).collect();
    let launchers = machines.iter().enumerate().rev().map(|(node, machine)| {
        let sandbox = sandbox_with(script, SCRIPT);
        let line = line.replace("$HOST", &machines[0].ip());
        let mut command = launcher(&sandbox, &line.replace("$NODE", &node.to_string()));
        // Explicit node options take precedence over the task count of a Slurm step.
        command.env("SLURM_STEP_NUM_TASKS", num_nodes.to_string());
        (start(&mut network.command_on(*machine, &command)), sandbox)
    });
    let outputs = launchers
        .collect::<Vec<_>>()
        .into_iter()
        .rev()
        .map(|(child, sandbox)| {
            let (lines, _) = finish(child, 0);
            assert_eq!(list_processes(&sandbox), []);
            lines
        });
    let mut outputs: Vec<_> = outputs.collect();
    // With the c10d rendezvous backend, the order of the other nodes is arbitrary.
    outputs[1..].sort();
    for (node, lines) in (0..).zip(outputs) {
        let expected = (0..per_node).map(|local| {
            let rank = node * per_node + local;
            let size = num_nodes * per_node;
            format!("[{rank}] {rank} {size} {local} {node}{arguments}")
        });
        let mut expected: Vec<_> = expected.collect();
        expected.sort();
        assert_eq!(lines, expected, "{line}");
    }
}

#[test]
fn multi_node_command_lines_of_tutorials_form_one_world() {
    let Some(mut network) = Network::enter("multi_node_command_lines_of_tutorials_form_one_world")
    else {
        return;
    };
    // From the nanoGPT README.
    let line = "--nproc_per_node=8 --nnodes=2 --node_rank=$NODE --master_addr=$HOST --master_port=1234 train.py";
    assert_forms_one_world(&mut network, line, 2, 8);
    // From PyTorch's tutorial "Getting Started with Distributed Data Parallel".
    let line = "--nnodes=2 --nproc_per_node=8 --rdzv_id=100 --rdzv_backend=c10d --rdzv_endpoint=$HOST:29400 elastic_ddp.py";
    assert_forms_one_world(&mut network, line, 2, 8);
    // From the Slurm script of PyTorch's DDP tutorial series, with a relative path.
    let line = "--nnodes 4 --nproc_per_node 1 --rdzv_id 2024 --rdzv_backend c10d --rdzv_endpoint $HOST:29500 examples/multinode_torchrun.py 50 10";
    assert_forms_one_world(&mut network, line, 4, 1);
}

#[test]
fn single_node_command_lines_of_tutorials_run() {
    // From the nanoGPT README.
    let sandbox = sandbox_with("train.py", SCRIPT);
    let line = "--standalone --nproc_per_node=8 train.py config/train_gpt2.py";
    let (lines, _) = finish(start(&mut launcher(&sandbox, line)), 0);
    let expected = (0..8).map(|rank| format!("[{rank}] {rank} 8 {rank} 0 config/train_gpt2.py"));
    assert_eq!(lines, expected.collect::<Vec<_>>());
    // From torchtitan's launch script.
    let sandbox = sandbox_with("torchtitan/train.py", SCRIPT);
    let line = "--nproc_per_node=8 --rdzv_backend c10d --rdzv_endpoint=localhost:0 --local-ranks-filter 0 \
        --role rank --tee 3 -m torchtitan.train --module llama3 --config llama3_debugmodel";
    let (lines, _) = finish(
        start(launcher(&sandbox, line).env("TMPDIR", sandbox.path())),
        0,
    );
    assert_eq!(
        lines,
        ["[0] 0 8 0 0 --module llama3 --config llama3_debugmodel"]
    );
}

#[test]
fn output_is_redirected_to_a_file_per_local_rank() {
    let sandbox = sandbox_with("a.sh", "echo out $1; echo err $1 >&2");
    let line = "--nproc-per-node 3 --log-dir logs --rdzv-id x/y -r 0:3,1:1 -t 1:2 --no-python sh a.sh ${local_rank}";
    let (lines, _) = finish(start(&mut launcher(&sandbox, line)), 0);
    assert_eq!(lines, ["[1] err 1", "[2] err 2", "[2] out 2"]);
    let run = fs::read_dir(sandbox.path().join("logs"))
        .unwrap()
        .next()
        .unwrap()
        .unwrap();
    assert!(
        run.file_name().to_string_lossy().starts_with("x-y_"),
        "{run:?}"
    );
    let files = [0, 1, 2].map(|rank| {
        let read =
            |name| fs::read_to_string(run.path().join(format!("attempt_0/{rank}/{name}.log")));
        ["stdout", "stderr"].map(|name| read(name).unwrap_or_default())
    });
    assert_eq!(
        files,
        [["out 0\n", "err 0\n"], ["out 1\n", "err 1\n"], ["", ""]]
    );

    fs::write(
        sandbox.path().join("a.sh"),
        "echo no such column >&2; exit 3",
    )
    .unwrap();
    let (lines, stderr) = finish(
        start(&mut launcher(&sandbox, "--log-dir logs -r 3 sh a.sh")),
        3,
    );
    assert!(
        lines.is_empty() && stderr.contains("code 3: no such column"),
        "{stderr}"
    );
}

#[test]
fn environment_variables_match_torchrun() {
    let script = "echo ${OMP_NUM_THREADS:-unset} $TORCH_NCCL_ASYNC_ERROR_HANDLING $ROLE_NAME $TORCHELASTIC_RUN_ID";
    let sandbox = sandbox_with("a.sh", script);
    let mut command = launcher(&sandbox, "--role r --rdzv_id 7 sh a.sh");
    let child = start(command.env("TORCH_NCCL_ASYNC_ERROR_HANDLING", "3"));
    assert_eq!(finish(child, 0).0, ["unset 3 r 7"]);
    let mut command = launcher(&sandbox, "--nproc 2 sh a.sh");
    let child = start(command.env("PET_NPROC_PER_NODE", "3"));
    assert_eq!(
        finish(child, 0).0,
        ["[0] 1 1 default sh", "[1] 1 1 default sh"]
    );
}
