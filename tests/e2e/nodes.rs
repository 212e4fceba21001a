//! Jobs with one process per machine, and jobs that end with their first rank.
//! `python/tests/network/test_launchers.py` has the real launchers.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::time::Duration;

use muster_tests::{Cluster, Signal, eventually};

use crate::gpu_assignment::Machine;
use crate::programs::{assert_exited, run, sandbox};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

/// Submits a shell script as the job `job`, and returns the standard error of that command.
fn submit(cluster: &Cluster, options: &str, script: &str) -> String {
    let mut command = cluster.sandbox.muster();
    command.args(["submit", "--name=job", "--coordinator", cluster.address()]);
    command.args(options.split(' '));
    let output = command.args(["--", "sh", "-c", script]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stderr).unwrap()
}

/// Waits until a script has written a line to a file, and returns it.
fn read_line(cluster: &Cluster, name: &str) -> String {
    eventually(TIMEOUT, name, || {
        let text = fs::read_to_string(cluster.sandbox.path().join(name)).ok()?;
        Some(text.strip_suffix('\n')?.to_owned())
    })
}

#[test]
fn node_gets_its_position_and_no_variables_of_a_rank() {
    let sandbox = sandbox();
    let script = "echo $NODE_RANK/$NNODES $MASTER_ADDR $PET_NNODES '${local_rank}'; \
        env | grep -E '^(RANK|WORLD_SIZE|LOCAL_RANK|TORCHELASTIC_.*|OMP_NUM_THREADS)=' || true";
    let mut command = run(&sandbox, &["--nodes", "1"], script);
    // Kubeflow sets these for the launcher.
    command.env("RANK", "0").env("WORLD_SIZE", "1");
    command.env_remove("OMP_NUM_THREADS");
    let (lines, _) = assert_exited(&sandbox, &command.output().unwrap(), 0);
    assert_eq!(lines, ["0/1 127.0.0.1 1 ${local_rank}"]);
}

#[test]
fn contradicting_options_are_refused() {
    let sandbox = sandbox();
    for (options, message) in [
        ("--nodes 2", "name the others with --hosts"),
        ("--nodes 2 --nnodes 3", "differs from --nnodes"),
        ("--nodes 1 --nproc-per-node 2", "to the launcher"),
        ("--nodes 1 --nproc 2", "cannot be used with"),
        ("--nodes 1 --adapt", "cannot be used with"),
        ("--nodes 0", "expected a number"),
        ("--until-rank-0-exits --shards 2", "cannot be used with"),
    ] {
        let options = Vec::from_iter(options.split(' '));
        let output = run(&sandbox, &options, "true").output().unwrap();
        let (_, stderr) = assert_exited(&sandbox, &output, 2);
        assert!(stderr.contains(message), "{options:?}: {stderr}");
    }
}

#[test]
fn each_node_gets_the_numbers_of_all_gpus_that_its_worker_offers() {
    let mut cluster = Cluster::new(BINARY);
    for (name, visible) in [("a", "0,1"), ("b", "3,2")] {
        let arguments = format!("worker --name {name} --join {}", cluster.address);
        let mut worker = Machine::new(&cluster.sandbox, 4).muster(&arguments);
        let state = cluster.sandbox.state_dir().join(name);
        worker.arg("--state").arg(state);
        worker.env("CUDA_VISIBLE_DEVICES", visible);
        cluster.spawn(name, worker.env_remove("OMP_NUM_THREADS"));
    }
    cluster.wait_for_workers(2);
    let script = "echo $CUDA_VISIBLE_DEVICES $CUDA_DEVICE_ORDER $NNODES ${OMP_NUM_THREADS-unset} \
        > seen-$NODE_RANK";
    let stderr = submit(&cluster, "--nodes 2", script);
    assert!(stderr.contains("requesting 2 GPUs on each"), "{stderr}");
    assert!(cluster.run_ok(&["wait", "job"]).contains("completed"));
    let mut seen = ["seen-0", "seen-1"].map(|name| read_line(&cluster, name));
    seen.sort();
    assert_eq!(seen, ["0,1 PCI_BUS_ID 2 unset", "3,2 PCI_BUS_ID 2 unset"]);
}

#[test]
fn first_rank_ends_the_job_although_the_others_run_or_fail() {
    let sandbox = sandbox();
    // Rank 0 outlives rank 2, as a driver does whose shutdown has made a server fail.
    let script = r#"case $RANK in
        0) until [ -e ready ] && [ -s pid ] && ! kill -0 $(cat pid) 2>/dev/null; do sleep 0.02; done ;;
        1) trap 'echo stopped; exit 9' TERM; touch ready; sleep 600 & wait ;;
        2) echo $$ > pid; exit 1 ;;
    esac"#;
    let options = ["--nproc", "3", "--until-rank-0-exits"];
    let output = run(&sandbox, &options, script).output().unwrap();
    let (lines, _) = assert_exited(&sandbox, &output, 0);
    assert_eq!(lines, ["[1] stopped"]);
}

#[test]
fn job_that_ends_with_its_first_rank_has_the_code_of_a_failure() {
    for (script, code) in [
        ("[ $RANK = 0 ] && exit 7; sleep 600", 7),
        ("[ $RANK = 1 ] && exit 5; sleep 600", 5),
    ] {
        let sandbox = sandbox();
        let options = ["--nproc=2", "--until-rank-0-exits", "--shutdown-timeout=1"];
        let output = run(&sandbox, &options, script).output().unwrap();
        assert_exited(&sandbox, &output, code);
    }
}

#[test]
#[ignore = "waits for the 30 s after which a script counts as started"]
fn script_without_the_store_is_restarted_once_it_has_run_for_long() {
    let sandbox = sandbox();
    let script = "echo $MUSTER_RESTART_COUNT; [ -e again ] || { touch again; sleep 31; }; exit 3";
    let options = ["--nodes=1", "--max-restarts=1"];
    let output = run(&sandbox, &options, script).output().unwrap();
    let (lines, _) = assert_exited(&sandbox, &output, 3);
    assert_eq!(lines, ["0", "1"]);
}

#[test]
fn all_nodes_can_save_together_when_one_machine_leaves() {
    let mut cluster = Cluster::new(BINARY);
    let workers = ["a", "b"].map(|name| cluster.start_worker(name, 1));
    cluster.wait_for_workers(2);
    let script = r#"save() {
            touch saving-$NODE_RANK
            until [ -e saving-0 ] && [ -e saving-1 ]; do sleep 0.02; done
            echo together > saved-$NODE_RANK; exit 0
        }
        trap save TERM
        echo $$ > pid-$NODE_RANK
        sleep 600 & wait"#;
    submit(&cluster, "--nodes 2", script);
    for name in ["pid-0", "pid-1"] {
        read_line(&cluster, name);
    }
    cluster.sandbox.kill(workers[1], Signal::TERM);
    for name in ["saved-0", "saved-1"] {
        assert_eq!(read_line(&cluster, name), "together");
    }
}

#[test]
fn exit_that_a_leaving_machine_causes_is_no_failure() {
    let mut cluster = Cluster::new(BINARY);
    let workers = [("a", 2), ("b", 2)].map(|(name, slots)| cluster.start_worker(name, slots));
    cluster.wait_for_workers(2);
    // Node 1 gets the notice and makes its peer fail, and itself exits only afterwards.
    let script = r#"[ -e noticed ] && exit 0
        trap 'touch noticed; until [ -e failed ]; do sleep 0.02; done; exit 0' TERM
        [ $NODE_RANK = 1 ] || trap '' TERM
        echo $$ > pid-$NODE_RANK
        until [ -e noticed ]; do sleep 0.02; done
        touch failed; exit 1"#;
    submit(&cluster, "--nodes 2 --max-restarts 0", script);
    for name in ["pid-0", "pid-1"] {
        read_line(&cluster, name);
    }
    cluster.start_worker("c", 1);
    cluster.wait_for_workers(3);
    cluster.sandbox.kill(workers[1], Signal::TERM);
    assert!(cluster.run_ok(&["wait", "job"]).contains("completed"));
    assert!(cluster.sandbox.path().join("failed").exists());
}
