//! Several Unix users on one secure cluster, and the secrets of their jobs. The test accounts exist
//! only in a private mount namespace of each worker.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use muster_tests::{Cluster, Signal, eventually};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const ANN: u32 = 42_001;
const BEN: u32 = 42_002;

/// A secret with two lines, both of which contain [`MARK`].
const SECRET: &str = "first-PLANTED-7f3a\nsecond-PLANTED-91c4";
const MARK: &str = "PLANTED";

/// Defines the shell function `await FILE`, which also returns once the sandbox is gone.
const AWAIT: &str = "await() { while [ ! -e $1 ] && [ -e digits.csv.gz ]; do sleep 0.05; done; }";

/// Returns a secure cluster with the submitters ann and ben, or `None` without real root.
pub(crate) fn cluster_with_accounts() -> Option<Cluster> {
    let mut probe = Command::new("unshare");
    probe.args(["--mount", "setpriv", &format!("--reuid={ANN}"), "true"]);
    if !probe.output().is_ok_and(|output| output.status.success()) {
        eprintln!("SKIPPED: this test needs root, unshare and setpriv");
        return None;
    }
    let cluster = Cluster::secure(BINARY, &["--gather-ms", "0"]);
    let root = cluster.sandbox.path();
    fs::set_permissions(root, Permissions::from_mode(0o755)).unwrap();
    let mut passwd = "root:x:0:0::/root:/bin/sh\n".to_owned();
    for (user, uid) in [("ann", ANN), ("ben", BEN)] {
        let home = root.join(user);
        fs::create_dir(&home).unwrap();
        chown(&home, Some(uid), Some(uid)).unwrap();
        passwd += &format!("{user}:x:{uid}:{uid}::{}:/bin/sh\n", home.display());
        cluster.log_in(user, "submitter");
    }
    fs::write(root.join("passwd"), passwd).unwrap();
    fs::write(root.join("group"), "root:x:0:\nlab:x:42100:ann\n").unwrap();
    Some(cluster)
}

/// Starts a worker that sees the test accounts and runs as `uid`. Returns its process id.
pub(crate) fn start_worker(cluster: &mut Cluster, name: &str, uid: u32, state: &str) -> u32 {
    // Another user may be unable to enter the build directory, so the binary is opened first.
    let script = format!(
        "mount --bind passwd /etc/passwd && mount --bind group /etc/group && exec setpriv \
         --reuid={uid} --regid={uid} --clear-groups /proc/self/fd/9 \"$@\" 9<\"$0\""
    );
    let mut command = Command::new("unshare");
    command
        .args([
            "--mount", "sh", "-c", &script, BINARY, "worker", "--name", name,
        ])
        .args([
            "--join",
            &cluster.address,
            "--state",
            state,
            "--gpus",
            "none",
        ])
        .args(["--devices", "2", "--orphan-ms", "10000"])
        .env("MUSTER_STATE", cluster.sandbox.state_dir())
        .env("MUSTER_TOKEN", cluster.token("worker", &[]))
        .env("WORKER_PASSWORD", "private")
        .env("NCCL_DEBUG", "WARN")
        .envs(cluster.environment.clone())
        .current_dir(cluster.sandbox.path());
    cluster.spawn(name, &mut command).id()
}

pub(crate) fn run_as(cluster: &Cluster, user: &str, arguments: &[&str]) -> Output {
    let mut command = cluster.muster_as(user);
    command
        .args(arguments)
        .env("API_KEY", SECRET)
        .output()
        .unwrap()
}

#[track_caller]
pub(crate) fn run_ok_as(cluster: &Cluster, user: &str, arguments: &[&str]) -> String {
    let output = run_as(cluster, user, arguments);
    assert!(output.status.success(), "{arguments:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Submits a shell script as the job `name` of `user`.
#[track_caller]
fn submit(cluster: &Cluster, user: &str, name: &str, script: &str, arguments: &[&str]) {
    let root = cluster.sandbox.path();
    let file = format!("{name}.toml");
    fs::write(
        root.join(format!("{name}.sh")),
        format!("{AWAIT}\n{script}"),
    )
    .unwrap();
    let job = format!("name = '{name}'\nprogram.command = ['sh', '{name}.sh']\nworkers.max = 1");
    fs::write(root.join(&file), job).unwrap();
    run_ok_as(cluster, user, &[&["submit", &file], arguments].concat());
}

/// Waits until the admin's command prints `text`, and returns its output.
#[track_caller]
fn wait_for_output(cluster: &Cluster, arguments: &[&str], text: &str) -> String {
    eventually(TIMEOUT, &format!("{text:?} from {arguments:?}"), || {
        let output = String::from_utf8(cluster.run(arguments).stdout).unwrap();
        output.contains(text).then_some(output)
    })
}

fn files_under(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder).into_iter().flatten().flatten();
    let paths = paths.map(|entry| entry.path());
    paths
        .flat_map(|path| {
            if path.is_dir() {
                files_under(&path)
            } else {
                vec![path]
            }
        })
        .collect()
}

#[track_caller]
fn assert_no_file_has_the_secret(cluster: &Cluster) {
    for file in files_under(cluster.sandbox.path()) {
        let bytes = fs::read(&file).unwrap_or_default();
        assert!(
            !String::from_utf8_lossy(&bytes).contains(MARK),
            "{}",
            file.display()
        );
    }
}

#[test]
fn two_users_cannot_read_control_or_impersonate_each_others_jobs() {
    let Some(mut cluster) = cluster_with_accounts() else {
        return;
    };
    let worker = start_worker(&mut cluster, "w", 0, "state/w");
    let root = cluster.sandbox.path().to_owned();
    let script = r#"
        echo notes > ~/notes; echo $$ > ~/pid
        echo "ids $(id -u) $(id -G) $USER $NCCL_DEBUG [$WORKER_PASSWORD$MUSTER_TOKEN]"
        grep NoNewPrivs /proc/self/status
        echo "key $API_KEY" >> /dev/stderr; echo waiting; await finish; echo "again $API_KEY""#;
    submit(&cluster, "ann", "of-ann", script, &["--secret", "API_KEY"]);
    let log = wait_for_output(&cluster, &["logs", "of-ann"], "waiting");
    for line in [
        "ids 42001 42001 42100 ann WARN []",
        "NoNewPrivs:\t1",
        "key ***",
    ] {
        assert!(log.contains(line), "{line}: {log}");
    }

    let pid = fs::read_to_string(root.join("ann/pid")).unwrap();
    let pid = pid.trim();
    let mut private = files_under(&root.join("state/w/ranks"));
    let others = [
        "ann/notes",
        "state/w/identity.pem",
        "state/w/logs/of-ann/p1.log",
    ];
    private.extend(others.map(|file| root.join(file)));
    private.extend(["environ", "fd/2"].map(|file| PathBuf::from(format!("/proc/{pid}/{file}"))));
    private.push(format!("/proc/{worker}/environ").into());
    let mut script = format!("kill -0 {pid} && echo EXPOSED signals\n");
    for file in private {
        assert!(file.exists(), "{}", file.display());
        script += &format!("(: < {0}) && echo EXPOSED {0}\n", file.display());
    }
    script += "echo \"checked by $(id -u) [$API_KEY]\"";
    submit(&cluster, "ben", "of-ben", &script, &[]);
    let log = wait_for_output(&cluster, &["logs", "of-ben"], "checked by 42002 []");
    assert!(
        !log.contains("EXPOSED") && log.contains("Permission denied"),
        "{log}"
    );

    let forbidden: [&[&str]; 5] = [
        &["cancel", "of-ann"],
        &["scale", "of-ann", "1"],
        &["show", "of-ann"],
        &["logs", "of-ann"],
        &["stacks", "of-ann"],
    ];
    for arguments in forbidden {
        let output = run_as(&cluster, "ben", arguments);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && error.contains("of-ann"),
            "{arguments:?}: {output:?}"
        );
    }
    assert!(!run_ok_as(&cluster, "ben", &["ps"]).contains("of-ann"));
    assert!(run_ok_as(&cluster, "ann", &["ps"]).contains("of-ann"));
    // With the same name, Ben gets a job of his own. Ann's rank keeps running.
    for flag in [None, Some("--fresh")] {
        let mut arguments = vec!["submit", "of-ann.toml", "--hold"];
        arguments.extend(flag);
        assert!(run_ok_as(&cluster, "ben", &arguments).contains("of-ann@ben"));
        assert!(!run_ok_as(&cluster, "ben", &["logs", "of-ann"]).contains("ids 42001"));
        run_ok_as(&cluster, "ben", &["cancel", "of-ann"]);
    }

    // The rank cannot enter the state directory, but still finds the next daemon.
    cluster.sandbox.kill(worker, Signal::KILL);
    start_worker(&mut cluster, "w", 0, "state/w");
    wait_for_output(
        &cluster,
        &["logs", "of-ann"],
        "reconnected to the worker daemon",
    );
    assert!(run_ok_as(&cluster, "ann", &["stacks", "of-ann"]).contains("sh of-ann.sh"));
    fs::write(root.join("finish"), "").unwrap();
    assert!(run_ok_as(&cluster, "ann", &["wait", "of-ann"]).contains("completed"));
    wait_for_output(&cluster, &["logs", "of-ann"], "again ***");
    assert_no_file_has_the_secret(&cluster);
}

#[test]
fn built_in_job_keeps_private_checkpoints_under_its_owners_account() {
    let Some(mut cluster) = cluster_with_accounts() else {
        return;
    };
    start_worker(&mut cluster, "w", 0, "state/w");
    let job = [
        "submit",
        "job.toml",
        "--set",
        "train.epochs=1",
        "--set",
        "workers.max=2",
    ];
    run_ok_as(&cluster, "ann", &job);
    wait_for_output(&cluster, &["ps"], "completed");
    let files = files_under(&cluster.data().join("checkpoints"));
    let folder = files[0].parent().unwrap();
    for path in files.iter().map(PathBuf::as_path).chain([folder]) {
        // The rank may still be removing temporary files.
        let Ok(metadata) = path.metadata() else {
            continue;
        };
        assert_eq!(
            (metadata.uid(), metadata.mode() & 0o077),
            (ANN, 0),
            "{}",
            path.display()
        );
    }
    assert!(cluster.sandbox.path().join("ann/.cache/muster").is_dir());

    // A folder that another user has put in the place of the job's is not used.
    let next = [&job[..], &["--set", "name=next"]].concat();
    run_ok_as(&cluster, "ben", &next);
    wait_for_output(&cluster, &["show", "next"], "completed");
    let prepared = eventually(TIMEOUT, "the checkpoint's description", || {
        let mut files = files_under(folder.parent().unwrap()).into_iter();
        let is_description = |it: &PathBuf| it.extension().is_some_and(|it| it == "json");
        let description = files.find(|it| !it.starts_with(folder) && is_description(it))?;
        Some(description.parent()?.to_owned())
    });
    fs::rename(&prepared, cluster.sandbox.path().join("moved")).unwrap();
    fs::create_dir(&prepared).unwrap();
    fs::set_permissions(&prepared, Permissions::from_mode(0o777)).unwrap();
    chown(&prepared, Some(ANN), None).unwrap();
    let longer = [&next[..], &["--set", "train.epochs=2"]].concat();
    run_ok_as(&cluster, "ben", &longer);
    wait_for_output(
        &cluster,
        &["show", "next"],
        "belongs to another user (uid 42001)",
    );
    assert_eq!(files_under(&prepared), [] as [PathBuf; 0]);
}

#[test]
fn owner_without_an_ordinary_account_is_told_the_remedy() {
    let Some(mut cluster) = cluster_with_accounts() else {
        return;
    };
    start_worker(&mut cluster, "w", 0, "state/w");
    for (user, expected) in [
        ("eve", "has no account \"eve\""),
        ("root", "system account (uid 0)"),
    ] {
        cluster.log_in(user, if user == "root" { "admin" } else { "submitter" });
        submit(&cluster, user, user, "true", &[]);
        let shown = wait_for_output(&cluster, &["show", user], expected);
        assert!(shown.contains("--run-as ACCOUNT"), "{shown}");
    }
}

#[test]
fn worker_that_is_not_root_gets_only_its_users_jobs() {
    let Some(mut cluster) = cluster_with_accounts() else {
        return;
    };
    start_worker(&mut cluster, "desk", ANN, "ann/worker");
    cluster.wait_for_workers(1);
    for user in ["ben", "ann"] {
        submit(&cluster, user, user, "echo \"uid $(id -u)\"", &[]);
    }
    wait_for_output(&cluster, &["logs", "ann"], "uid 42001");
    wait_for_output(&cluster, &["ps"], "not using desk (only for ann)");

    let shared = ["--run-as", "nobody", "--orphan-ms", "10000"];
    cluster.start_secure_worker("shared", &shared);
    wait_for_output(&cluster, &["logs", "ben"], "uid 65534");
}

#[test]
fn secret_is_masked_without_a_daemon_and_in_the_reason_for_a_failure() {
    let mut cluster = Cluster::secure(BINARY, &[]);
    let worker = cluster.start_secure_worker("w", &[]);
    let root = cluster.sandbox.path().to_owned();
    cluster.log_in("ann", "submitter");
    let script = r#"
        echo "length ${#API_KEY}"; await down
        echo "$API_KEY" | sed 's/^/> /'; echo printed
        sh -c 'while [ ! -e fail ]; do sleep 0.05; done' "$API_KEY"
        echo "rejected $API_KEY" >&2; exit 3"#;
    submit(&cluster, "ann", "leaky", script, &["--secret", "API_KEY"]);
    wait_for_output(
        &cluster,
        &["logs", "leaky"],
        &format!("length {}", SECRET.len()),
    );
    cluster.sandbox.kill(worker, Signal::KILL);
    fs::write(root.join("down"), "").unwrap();
    let log = cluster.first_process_log("w");
    eventually(TIMEOUT, "the output without a daemon", || {
        let text = fs::read_to_string(&log).unwrap();
        text.contains("> ***\n> ***\nprinted").then_some(())
    });

    cluster.start_secure_worker("w", &[]);
    wait_for_output(
        &cluster,
        &["logs", "leaky"],
        "reconnected to the worker daemon",
    );
    wait_for_output(&cluster, &["stacks", "leaky"], "done ***");
    fs::write(root.join("fail"), "").unwrap();
    wait_for_output(
        &cluster,
        &["show", "leaky"],
        "exited with code 3: rejected ***",
    );
    assert_no_file_has_the_secret(&cluster);
}
