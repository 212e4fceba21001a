//! Runs the `sh` blocks of `docs/guides/disaster-recovery.md`, each after the loss that its section
//! is about. A comment before a block marks a daemon (`test: background`).

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use muster_tests::{Cluster, Group, Signal, baseline_hashes, eventually};

use super::{BINARY, TIMEOUT};

const GUIDE: &str = include_str!("../../../docs/guides/disaster-recovery.md");

const TITLE: &str = "Disaster recovery";
const WORKER: &str = "A worker is lost";
const MEMBER: &str = "One member of a group is lost";
const RESTORE: &str = "The coordinator is lost, and you have a backup";
const ROLLBACK: &str = "The coordinator's disk was rolled back";
const NO_BACKUP: &str = "The coordinator is lost, and you have no backup";

/// Returns the guide's blocks, each with its section's heading and whether it starts a daemon.
fn blocks() -> Vec<(&'static str, &'static str, bool)> {
    let parts = Vec::from_iter(GUIDE.split("```"));
    let mut heading = "";
    let blocks = parts.as_chunks().0.iter().map(|[prose, block]| {
        let last = prose.lines().rfind(|line| line.starts_with('#'));
        heading = last.map_or(heading, |line| line.trim_start_matches(['#', ' ']));
        let script = block.strip_prefix("sh\n").unwrap();
        (
            heading,
            script,
            prose.ends_with("<!-- test: background -->\n"),
        )
    });
    blocks.collect()
}

/// Runs one block of a section in the cluster's sandbox, after applying `replacements` to it.
/// Returns its output, or the process id of a daemon.
fn run_block(
    cluster: &mut Cluster,
    heading: &str,
    index: usize,
    replacements: &[(&str, &str)],
) -> String {
    let mut blocks = blocks().into_iter().filter(|block| block.0 == heading);
    let (_, script, is_daemon) = blocks.nth(index).unwrap();
    let root = cluster.sandbox.path().display().to_string();
    let defaults = [
        ("/var/lib/muster", &*format!("{root}/data")),
        ("/backup/", &*format!("{root}/backup-")),
        ("/shared/", &*format!("{root}/")),
        ("10.0.0.1:4600", &cluster.address),
        ("job.toml", "small.toml"),
    ];
    let replace = |script: String, (old, new): &(&str, &str)| script.replace(old, new);
    let script = replacements
        .iter()
        .chain(&defaults)
        .fold(script.to_owned(), replace);
    let mut shell = Command::new("sh");
    shell.args([
        "-ec",
        &if is_daemon {
            format!("exec {script}")
        } else {
            script
        },
    ]);
    for (name, value) in cluster.sandbox.muster().get_envs() {
        match value {
            Some(value) => shell.env(name, value),
            None => shell.env_remove(name),
        };
    }
    let folder = Path::new(BINARY).parent().unwrap().display();
    shell.env(
        "PATH",
        format!("{folder}:{}", std::env::var("PATH").unwrap()),
    );
    shell
        .env("MUSTER_COORDINATOR", &cluster.address)
        .current_dir(&root);
    if is_daemon {
        return cluster
            .spawn("daemon", shell.stdout(Stdio::null()))
            .id()
            .to_string();
    }
    let output = shell.output().unwrap();
    assert!(output.status.success(), "{shell:?}: {output:?}");
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
}

fn wait_for_worker(cluster: &Cluster) {
    eventually(TIMEOUT, "the worker", || {
        let nodes = String::from_utf8(cluster.run(&["nodes", "--json"]).stdout).unwrap();
        nodes.contains("\"connected\":true").then_some(())
    });
}

#[test]
fn every_section_of_the_guide_is_tested() {
    let headings = Vec::from_iter(blocks().into_iter().map(|block| block.0));
    let expected = [
        TITLE, WORKER, WORKER, MEMBER, MEMBER, RESTORE, RESTORE, ROLLBACK, NO_BACKUP, NO_BACKUP,
    ];
    assert_eq!(headings, expected);
}

#[test]
fn guide_recovers_a_finished_job_after_each_loss() {
    let expected = baseline_hashes(BINARY, "small.toml", &[]);
    let mut cluster = Cluster::without_processes(BINARY);
    let root = cluster.sandbox.path().to_owned();
    let checkpoints = format!("--checkpoints={}/checkpoints", root.display());
    let options = ["--secure", &checkpoints];
    cluster.start_coordinator_with(&options);
    cluster.submit("small.toml", &[]);
    run_block(&mut cluster, TITLE, 0, &[]);

    // The job is queued in the backup, and completes afterwards.
    let old_worker = cluster.start_secure_worker("gpu-1", &[]);
    assert_eq!(cluster.hashes("digits"), expected);
    cluster.sandbox.kill(old_worker, Signal::KILL);
    cluster.kill_coordinator();
    fs::remove_dir_all(cluster.data()).unwrap();
    let restored = run_block(&mut cluster, RESTORE, 0, &[]);
    assert!(
        restored.contains("queued or running in the backup: digits"),
        "{restored}"
    );
    run_block(&mut cluster, RESTORE, 1, &[]);
    eventually(TIMEOUT, "the coordinator", || {
        cluster.run(&["ps"]).status.success().then_some(())
    });

    run_block(&mut cluster, WORKER, 0, &[]);
    run_block(
        &mut cluster,
        WORKER,
        1,
        &[("worker-token", "worker-token --run-as worker")],
    );
    wait_for_worker(&cluster);
    assert_eq!(cluster.hashes("digits"), expected);
    let events = cluster.run_ok(&["logs", "digits", "--events"]);
    assert!(
        events.contains("adopted the checkpoint of step 675"),
        "{events}"
    );
    let steps = cluster.events_of_kind("digits", "step");
    assert!(steps.iter().all(|step| step["history"] == 1), "{steps:?}");
    assert!(run_block(&mut cluster, ROLLBACK, 0, &[]).contains("completed"));

    cluster.sandbox.kill_all();
    fs::remove_dir_all(cluster.data()).unwrap();
    cluster.start_coordinator_with(&options);
    assert!(run_block(&mut cluster, NO_BACKUP, 0, &[]).contains("is queued"));
    assert!(cluster.run(&["cancel", "digits"]).status.success());
    assert!(run_block(&mut cluster, NO_BACKUP, 1, &[]).contains("resumes from step 675"));
}

#[test]
fn guide_replaces_a_lost_member() {
    let mut group = Group::secure(BINARY, 3, &[]);
    group.kill(3);
    assert_ne!(group.leader_other_than(3), 3);
    let address = group.free_address();
    let first = group.address(1).to_owned();
    let replacements = [("10.0.0.4:4600", &*address), ("10.0.0.1:4600", &*first)];
    run_block(&mut group.cluster, MEMBER, 0, &replacements);
    run_block(&mut group.cluster, MEMBER, 1, &replacements);
    eventually(TIMEOUT, "a healthy group", || {
        let status = group.cluster.run(&["coordinator", "status"]);
        let lists_it = String::from_utf8_lossy(&status.stdout).contains(&address);
        (status.status.success() && lists_it).then_some(())
    });
}
