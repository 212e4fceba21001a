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

#[test]
fn budget_stops_the_queue_and_an_edit_of_the_file_lifts_it() {
    let keys = format!("max = 1\nenv.MUSTER = '{BINARY}'\n");
    let provider = format!("{PROVIDERS}/local.sh");
    let mut cluster = cluster_with_pool(&provider, &keys);
    let file = cluster.sandbox.path().join("pools.toml");
    let unlimited = fs::read_to_string(&file).unwrap();
    let wait = "touch started; until [ -e proceed ]; do sleep 0.1; done";
    let _ = cluster.run_ok(&["submit", "--name=first", "--", "sh", "-c", wait]);
    let _ = cluster.run_ok(&["submit", "--name=second", "--", "true"]);
    start_autoscaler(&mut cluster);
    eventually(TIMEOUT, "the first job", || {
        cluster
            .sandbox
            .path()
            .join("started")
            .exists()
            .then_some(())
    });

    fs::write(
        &file,
        format!("{unlimited}max_machine_hours_per_day = 1e-6"),
    )
    .unwrap();
    wait_for_log(&cluster, "used up until 00:00 UTC");
    fs::write(cluster.sandbox.path().join("proceed"), "").unwrap();
    wait_for_log(&cluster, "remove worker");
    let second = cluster.json(&["show", "second", "--json"]);
    assert_eq!(second["state"], "queued");
    assert!(
        second["reason"]
            .as_str()
            .unwrap()
            .contains("pool p: max_machine_hours_per_day"),
        "{second}"
    );
    eventually(TIMEOUT, "the machine's login to end", || {
        cluster.run_ok(&["audit"]).contains("revoke").then_some(())
    });

    fs::write(&file, unlimited).unwrap();
    let _ = cluster.run_ok(&["wait", "second"]);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn kept_machine_is_reported_and_one_command_releases_it() {
    let keys = format!("max = 1\nboot_timeout = '20s'\nenv.MUSTER = '{BINARY}'");
    let mut cluster = cluster_with_pool(&format!("{PROVIDERS}/local.sh"), &keys);
    let _ = cluster.run_ok(&[
        "submit",
        "--name=j",
        "--",
        "sh",
        "-c",
        "touch started; sleep 600",
    ]);
    start_autoscaler(&mut cluster);
    eventually(TIMEOUT, "the job", || {
        cluster
            .sandbox
            .path()
            .join("started")
            .exists()
            .then_some(())
    });
    let name = cluster.json(&["nodes", "--json"])["worker"]
        .as_str()
        .unwrap()
        .to_owned();
    let release = ["autoscale", "pools.toml", "--release", &name];
    assert!(
        !cluster.run(&release).status.success(),
        "a busy machine was destroyed"
    );

    let option = format!("--name={name}");
    let mut processes = list_processes(&cluster.sandbox).into_iter();
    let (worker, _) = processes.find(|(_, it)| it.contains(&option)).unwrap();
    cluster.sandbox.kill(worker, Signal::STOP);
    wait_for_log(
        &cluster,
        &format!("warning: keeping {name}: it has been offline"),
    );
    assert!(
        cluster
            .run_ok(&["nodes"])
            .contains(&format!("--release {name}"))
    );
    let _ = cluster.run_ok(&["cancel", "j"]);
    let refusal = cluster.run(&release);
    let advice = String::from_utf8_lossy(&refusal.stderr);
    assert!(!refusal.status.success(), "{advice}");
    let (_, options) = advice.split_once("repeat this command with ").unwrap();
    assert!(options.contains("--discard-unknown"), "{advice}");
    let refusal = cluster.run(&[&release[..], &["--discard-unknown"]].concat());
    let error = String::from_utf8_lossy(&refusal.stderr);
    assert!(error.contains("--discard j"), "{error}");
    let _ = cluster.run_ok(&Vec::from_iter(
        release.into_iter().chain(options.split_whitespace()),
    ));
    let log = wait_for_log(&cluster, "its machine is gone");

    for line in ["warning: keeping", "no machines for job j"] {
        assert!(log.matches(line).count() <= 1, "{log}");
    }
}

#[test]
fn autoscaler_reads_a_new_login_and_exits_without_one() {
    let mut cluster = cluster_with_pool("provider", "max = 1");
    write_script(&cluster, "provider", "");
    let autoscaler = start_autoscaler(&mut cluster);
    wait_for_log(&cluster, "pool p has 0 machines");
    // It would give up if the new login took too long.
    cluster.sandbox.kill(autoscaler, Signal::STOP);
    let _ = cluster.run_ok(&["token", "revoke", "--user", "scaler"]);
    cluster.log_in("scaler", "autoscaler");
    cluster.sandbox.kill(autoscaler, Signal::CONT);
    cluster.submit("small.toml", &[]);
    wait_for_log(&cluster, "create p-");
    let _ = cluster.run_ok(&["token", "revoke", "--user", "scaler"]);
    let child = cluster.children.last_mut().unwrap();
    let status = eventually(TIMEOUT, "the autoscaler to exit", || {
        child.try_wait().unwrap()
    });
    assert_eq!(status.code(), Some(1));
}
