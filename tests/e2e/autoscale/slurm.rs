//! The Slurm provider against real Slurm daemons, in a network namespace. This needs root, and the
//! Debian packages `slurmctld`, `slurmd`, `slurm-client` and `munge`.

use std::fs;
use std::process::{Command, Stdio};

use muster_tests::{Cluster, Failpoints, Network, baseline_hashes, eventually};

use super::{
    BINARY, PROVIDERS, TIMEOUT, cluster_with_pool, start_autoscaler, wait_for_log, write_script,
};

/// Three nodes, on which the partition `urgent` preempts the partition `spot`.
const CONFIGURATION: &str = "
ClusterName=test
SlurmctldHost=localhost(127.0.0.1)
AuthInfo=socket=FOLDER/munge.socket
SlurmUser=root
StateSaveLocation=FOLDER/slurmctld
SlurmdSpoolDir=FOLDER/slurmd-%n
SlurmctldPidFile=FOLDER/slurmctld.pid
SlurmdPidFile=FOLDER/slurmd-%n.pid
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=batch_sched_delay=0,sched_interval=1
SlurmdParameters=config_overrides
PreemptType=preempt/partition_prio
PreemptMode=CANCEL
NodeName=n[1-3] NodeHostname=localhost NodeAddr=127.0.0.1 Port=[17001-17003] CPUs=1
PartitionName=urgent Nodes=ALL PriorityTier=2 Default=YES
PartitionName=spot Nodes=ALL PriorityTier=1 GraceTime=60
";

/// Gives a worker its own boot id and a disk that vanishes with it, and hides the project.
const ISOLATE: &str = "mount -t tmpfs none disk && mount -t tmpfs none project &&
    cat /proc/sys/kernel/random/uuid > disk/id &&
    mount --bind disk/id /proc/sys/kernel/random/boot_id &&
    MUSTER_WORK=$PWD/disk/work exec \"$@\"";

/// The job takes one step per poll while Slurm starts machines. A wait has fewer than 500 polls.
const STEPS: &str = "train.steps=2000";

/// Returns a command that belongs to the sandbox, and so ends with it.
fn command(cluster: &Cluster, line: &str) -> Command {
    let mut command = Command::new("sh");
    let muster = cluster.sandbox.muster();
    command
        .args(["-c", &format!("exec {line}")])
        .envs(
            muster
                .get_envs()
                .filter_map(|(name, value)| Some((name, value?))),
        )
        .current_dir(cluster.sandbox.path());
    command
}

#[track_caller]
fn run(cluster: &Cluster, line: &str) -> String {
    let output = command(cluster, line).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn spawn(cluster: &mut Cluster, line: &str) {
    let mut command = command(cluster, line);
    cluster.spawn("slurm", command.stdout(Stdio::null()));
}

fn start_slurm(cluster: &mut Cluster) {
    let folder = cluster.sandbox.path().display().to_string();
    let file = format!("{folder}/slurm.conf");
    fs::write(&file, CONFIGURATION.replace("FOLDER", &folder)).unwrap();
    cluster
        .sandbox
        .environment
        .push(("SLURM_CONF".to_owned(), file));
    run(cluster, "mungekey --keyfile=munge.key-file");
    let files = ["socket", "pid-file", "seed-file", "key-file"];
    let options = files.map(|name| format!("--{name}={folder}/munge.{name}"));
    spawn(
        cluster,
        &format!("munged --foreground --force {}", options.join(" ")),
    );
    eventually(TIMEOUT, "munged", || {
        fs::metadata(format!("{folder}/munge.socket")).ok()
    });
    spawn(cluster, "slurmctld -D");
    for node in 1..=3 {
        spawn(cluster, &format!("slurmd -D -N n{node}"));
    }
    eventually(TIMEOUT, "Slurm's nodes", || {
        (run(cluster, "sinfo --noheader --format=%T") == "idle\n").then_some(())
    });
}

/// Returns whether the job has had worlds of these sizes in this order, with any others between.
fn has_had_worlds(cluster: &Cluster, sizes: &[u64]) -> bool {
    let mut worlds = cluster.events_of_kind("digits", "generation").into_iter();
    sizes
        .iter()
        .all(|size| worlds.any(|world| world["world_size"] == *size))
}

#[test]
#[ignore = "needs root and Slurm, and takes minutes"]
fn elastic_job_survives_scancel_and_preemption() {
    if !rustix::process::geteuid().is_root() || Command::new("slurmd").arg("-V").output().is_err() {
        eprintln!("SKIPPED: this test needs root and Slurm");
        return;
    }
    let Some(_network) = Network::enter_privileged("elastic_job_survives_scancel_and_preemption")
    else {
        return;
    };
    let keys = "max = 3\nenv.MUSTER = './isolated'\nenv.SBATCH_ARGS = '--partition=spot'";
    let mut cluster = cluster_with_pool(&format!("{PROVIDERS}/slurm.sh"), keys);
    let folder = cluster.sandbox.path().to_owned();
    run(&cluster, "mkdir disk project");
    let failpoints = Failpoints::new();
    let (variable, address) = failpoints.env_var();
    // A worker with a loopback address would assume that the checkpoint folder is shared.
    let worker = format!(
        "env {variable}={address} {BINARY} \"$@\" --host={}",
        Network::HOST
    );
    write_script(
        &cluster,
        "isolated",
        &format!("exec unshare --mount sh -c '{ISOLATE}' sh {worker}"),
    );
    start_slurm(&mut cluster);
    start_autoscaler(&mut cluster);

    let checkpoints = format!("checkpoint.folder={}/disk/checkpoints", folder.display());
    cluster.submit("small.toml", &[STEPS, "workers.max=1", &checkpoints]);
    let job = "name = 'report'\nprogram.command = ['sh', 'run.sh']\nworkers.max = 1";
    fs::write(folder.join("project/job.toml"), job).unwrap();
    fs::write(folder.join("project/run.sh"), "printf done > result").unwrap();
    let _ = cluster.run_ok(&["submit", "project/job.toml", "--after=digits"]);
    let mut pause = None;
    let mut wait_for_worlds = |sizes: &[u64]| {
        drop(pause.take());
        let description = format!("worlds of {sizes:?} ranks");
        failpoints.step_until(&description, TIMEOUT, || {
            has_had_worlds(&cluster, sizes).then_some(())
        });
        // Hold the job until the next wait.
        pause = Some(failpoints.pause_when(|point| point.rank == 0 && point.name == "reduce"));
    };
    wait_for_worlds(&[1]);
    let history = || {
        cluster.json(&["show", "digits", "--json"])["history"]
            .as_u64()
            .unwrap()
    };
    let first_history = history();
    let first = run(&cluster, "squeue --noheader --format=%i");
    assert_eq!(first.lines().count(), 1);
    let _ = cluster.run_ok(&["scale", "digits", "4"]);
    wait_for_worlds(&[1, 3]);
    assert_eq!(run(&cluster, "squeue --noheader").lines().count(), 3);

    run(&cluster, &format!("scancel {first}"));
    wait_for_worlds(&[1, 3, 2, 3]);
    run(&cluster, "sbatch --partition=urgent --wrap=true");
    wait_for_worlds(&[1, 3, 2, 3, 2, 3]);
    assert_eq!(history(), first_history, "the job rolled back");
    drop(pause);
    drop(failpoints);
    let _ = cluster.run_ok(&["wait", "report"]);
    let hashes = cluster.hashes("digits");

    eventually(TIMEOUT, "the cluster to shrink to zero", || {
        let left = run(&cluster, "squeue --noheader") + &cluster.run_ok(&["nodes", "--json"]);
        left.is_empty().then_some(())
    });
    println!("{}", wait_for_log(&cluster, "its files are safe"));
    assert!(!folder.join("project/result").exists());
    let _ = cluster.run_ok(&["download", "report", "-o", "saved"]);
    assert_eq!(
        fs::read_to_string(folder.join("saved/result")).unwrap(),
        "done"
    );
    assert_eq!(run(&cluster, "find disk -name '*.safetensors'"), "");
    let _ = cluster.run_ok(&["export", "digits", "model.safetensors"]);
    assert_eq!(hashes, baseline_hashes(BINARY, "small.toml", &[STEPS]));
}
