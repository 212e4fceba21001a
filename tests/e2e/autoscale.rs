//! `muster autoscale` with the providers in `deploy/autoscale`.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod slurm;

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use muster_tests::{Cluster, Signal, eventually, list_processes};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const PROVIDERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/autoscale");
const TIMEOUT: Duration = Duration::from_secs(180);

/// Starts a secure cluster without workers, and writes a pools file with these further keys.
fn cluster_with_pool(provider: &str, keys: &str) -> Cluster {
    let cluster = Cluster::secure(BINARY, &[]);
    cluster.log_in("scaler", "autoscaler");
    let pools = format!(
        "[pool.p]\nprovider = '{provider}'\nidle = '1s'\nenv.WORKER_ARGS = '--run-as=worker'\n{keys}"
    );
    fs::write(cluster.sandbox.path().join("pools.toml"), pools).unwrap();
    cluster
}

fn write_script(cluster: &Cluster, name: &str, code: &str) {
    let path = cluster.sandbox.path().join(name);
    fs::write(&path, format!("#!/bin/sh\n{code}\n")).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
}

/// Starts an autoscaler, and returns its process id. All autoscalers share one log.
fn start_autoscaler(cluster: &mut Cluster) -> u32 {
    let log = File::options()
        .create(true)
        .append(true)
        .open(cluster.log_path("autoscale"));
    let mut command = cluster.muster_as("scaler");
    command.args(["autoscale", "pools.toml", "--interval=200ms"]);
    cluster
        .spawn("autoscale", command.stdout(log.unwrap()))
        .id()
}

#[track_caller]
fn wait_for_log(cluster: &Cluster, text: &str) -> String {
    eventually(TIMEOUT, text, || {
        let log = fs::read_to_string(cluster.log_path("autoscale")).unwrap();
        log.contains(text).then_some(log)
    })
}

fn has_process(cluster: &Cluster, text: &str) -> bool {
    let processes = list_processes(&cluster.sandbox);
    processes.iter().any(|(_, command)| command.contains(text))
}

#[test]
fn two_autoscalers_grow_from_zero_and_shrink_back() {
    let keys = format!("max = 2\nmemory = '1GiB'\nlabels.zone = 'a'\nenv.MUSTER = '{BINARY}'");
    let mut cluster = cluster_with_pool(&format!("{PROVIDERS}/local.sh"), &keys);
    cluster.submit("small.toml", &["name=large", "workers.min=3"]);
    cluster.submit(
        "small.toml",
        &["train.steps=30", "workers.min=2", "queue.labels=['zone=a']"],
    );
    let plan = cluster.run_ok(&["autoscale", "pools.toml", "--dry-run"]);
    assert_eq!(plan.matches("would create p-").count(), 2, "{plan}");
    assert!(
        plan.contains("job large: pool p: the job needs max = 3"),
        "{plan}"
    );
    assert!(!cluster.sandbox.state_dir().join("autoscale").exists());

    start_autoscaler(&mut cluster);
    start_autoscaler(&mut cluster);
    let log = wait_for_log(&cluster, "its files are safe");
    assert_eq!(log.matches("job large").count(), 2, "{log}");
    eventually(TIMEOUT, "the workers to be removed", || {
        cluster
            .run_ok(&["nodes", "--json"])
            .is_empty()
            .then_some(())
    });
    assert_eq!(
        cluster.json(&["show", "digits", "--json"])["state"],
        "completed"
    );
    assert!(!has_process(&cluster, "--name=p-"));
}

#[test]
fn provider_that_hangs_is_killed_and_its_errors_hide_the_token() {
    let mut cluster = cluster_with_pool("provider", "max = 2\nprovider_timeout = '2s'");
    let code =
        "case $2 in *-0) echo \"no quota: $MUSTER_TOKEN\" >&2; exit 3;; *-1) sleep 999;; esac";
    write_script(&cluster, "provider", code);
    cluster.submit("small.toml", &[]);
    let pid = start_autoscaler(&mut cluster);
    let log = wait_for_log(&cluster, "pausing for 30s");
    assert!(log.contains("no quota: ***\n"), "{log}");
    assert!(log.contains("killed after provider_timeout"), "{log}");
    eventually(TIMEOUT, "the provider's child to end", || {
        (!has_process(&cluster, "sleep")).then_some(())
    });
    cluster.sandbox.kill(pid, Signal::TERM);
    assert!(
        cluster
            .children
            .last_mut()
            .unwrap()
            .wait()
            .unwrap()
            .success()
    );
}
