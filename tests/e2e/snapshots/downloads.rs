//! Outputs on private disks, collected by `muster download` and `muster run --hosts`.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::Command;

use muster_tests::{LONG_DETECT, Signal};

use super::{
    JOB, assert_contains, cluster, hide_project, project, restore_project, start_worker,
    start_worker_with, submit, wait_for_log, wait_for_output, write,
};
use crate::isolation::{self, run_as, run_ok_as};

const NOT_STORED: [&str; 1] = ["--max-stored-outputs=0"];

/// Returns each file below a folder as `NAME=CONTENTS`.
fn contents(folder: &Path) -> Vec<String> {
    let entries = muster_storage::archive::list(folder, |_| false).unwrap();
    let files = entries.iter().filter(|(_, metadata)| !metadata.is_dir());
    let describe = |name: &Path| {
        let text = fs::read_to_string(folder.join(name)).unwrap();
        format!("{}={}", name.display(), text.trim())
    };
    files.map(|(name, _)| describe(name)).collect()
}

#[test]
fn outputs_of_all_workers_are_merged_without_overwriting_local_files() {
    let mut cluster = cluster();
    let job = "name = 'p'\nprogram.command = ['sh', 'run.sh']\nworkers = { min = 2, max = 2 }";
    let script = "mkdir -p out; echo same > out/model; echo ${MUSTER_WORK##*-} > log
        echo changed > input; ln -sf input link; ln -sf /etc outward; echo wrote $RANK; exec sleep 100";
    write(
        &cluster,
        &[("job.toml", job), ("run.sh", script), ("input", "")],
    );
    submit(&cluster, &[]);
    hide_project(&cluster);
    start_worker(&mut cluster, "a");
    let worker = start_worker_with(&mut cluster, "b", &NOT_STORED);
    wait_for_log(&cluster, "wrote 0");
    wait_for_log(&cluster, "wrote 1");
    let download = |arguments: &[&str], code: i32| {
        let output = cluster.run(&[&["download", "p"], arguments].concat());
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    assert_contains(&download(&[], 0), &["links that leave", "on b: outward"]);
    let folder = cluster.sandbox.path().join("muster-outputs/p");
    let expected = [
        "by-worker/a/log=a",
        "by-worker/b/log=b",
        "input=changed",
        "link=changed",
        "out/model=same",
    ];
    assert_eq!(contents(&folder), expected);

    let _ = cluster.run_ok(&["cancel", "p"]);
    wait_for_output(&cluster, &["wait", "p"], "cancelled");
    fs::write(folder.join("input"), "local").unwrap();
    assert_contains(&download(&[], 1), &["p/input: a different file exists"]);
    assert_eq!(contents(&folder)[2], "input=local");
    download(&["--force"], 0);
    assert_eq!(contents(&folder), expected);

    cluster.sandbox.kill(worker, Signal::KILL);
    wait_for_output(&cluster, &["nodes", "--json"], "\"connected\":false");
    assert_contains(&download(&["-o", "rest"], 1), &["worker b is offline"]);
    let rest = contents(&cluster.sandbox.path().join("rest"));
    assert_eq!(
        rest,
        ["input=changed", "link=changed", "log=a", "out/model=same"]
    );
}

#[test]
fn outputs_that_are_gone_are_an_error() {
    let mut cluster = cluster();
    write(&cluster, &[("job.toml", JOB), ("run.sh", "echo 1 > model")]);
    submit(&cluster, &[]);
    hide_project(&cluster);
    start_worker_with(&mut cluster, "w", &NOT_STORED);
    let _ = cluster.run_ok(&["wait", "p"]);
    let _ = cluster.run_ok(&["download", "p"]);
    fs::remove_dir_all(cluster.sandbox.path().join("disk-w")).unwrap();
    let output = cluster.run(&["download", "p"]);
    assert_eq!((output.status.code(), &*output.stdout), (Some(1), &[][..]));
    let expected = [
        "on worker w are gone",
        "disk-w/work-",
        "submit the job again",
    ];
    assert_contains(&String::from_utf8(output.stderr).unwrap(), &expected);
}

#[test]
fn largest_outputs_are_left_out_of_the_stored_copy_with_a_notice() {
    let mut cluster = cluster();
    let script = "echo 1 > small; seq 9999 > large; ln -s small link";
    write(&cluster, &[("job.toml", JOB), ("run.sh", script)]);
    submit(&cluster, &[]);
    hide_project(&cluster);
    start_worker_with(&mut cluster, "w", &["--max-stored-outputs=10kB"]);
    let notice = "--max-stored-outputs of 10 kB, which leaves out large";
    let output = cluster.run(&["wait", "p"]);
    assert!(output.status.success(), "{output:?}");
    assert_contains(&String::from_utf8(output.stderr).unwrap(), &[notice]);
    assert_contains(&cluster.run_ok(&["show", "p"]), &[notice]);
    wait_for_log(&cluster, notice);
    assert_contains(&cluster.run_ok(&["download", "p"]), &["large, link, small"]);

    fs::remove_dir_all(cluster.sandbox.path().join("disk-w")).unwrap();
    let output = cluster.run(&["download", "p", "-o", "rest"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert_contains(&String::from_utf8(output.stderr).unwrap(), &[notice]);
    assert_eq!(
        contents(&cluster.sandbox.path().join("rest")),
        ["link=1", "small=1"]
    );
}

#[test]
fn archive_with_fewer_files_does_not_replace_an_earlier_one() {
    let mut cluster = cluster();
    // Each run fails, so that the next submission resumes the job.
    let script = "test -e log && seq 9999 > model || echo old > model; printf x >> log; exit 1";
    write(&cluster, &[("job.toml", JOB), ("run.sh", script)]);
    let sandbox = cluster.sandbox.path().to_owned();
    start_worker_with(&mut cluster, "w", &["--max-stored-outputs=10kB"]);
    cluster.wait_for_workers(1);
    for _ in 0..2 {
        let _ = cluster.run_ok(&["drain", "w"]);
        submit(&cluster, &["--set=program.restarts=0"]);
        hide_project(&cluster);
        let _ = cluster.run_ok(&["drain", "w", "--undo"]);
        assert_eq!(cluster.run(&["wait", "p"]).status.code(), Some(1));
        restore_project(&cluster);
    }
    fs::remove_dir_all(sandbox.join("disk-w")).unwrap();
    let output = cluster.run(&["download", "p", "-o", "saved"]);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let expected = ["leaves out model", "from an earlier run on w: model"];
    assert_contains(&String::from_utf8(output.stderr).unwrap(), &expected);
    assert_eq!(contents(&sandbox.join("saved")), ["log=xx", "model=old"]);
}

#[test]
fn lost_directory_without_outputs_is_no_error() {
    let mut cluster = cluster();
    write(&cluster, &[("job.toml", JOB), ("run.sh", "true")]);
    submit(&cluster, &[]);
    hide_project(&cluster);
    start_worker(&mut cluster, "w");
    let _ = cluster.run_ok(&["wait", "p"]);
    fs::remove_dir_all(cluster.sandbox.path().join("disk-w")).unwrap();
    let _ = cluster.run_ok(&["download", "p"]);
}

#[test]
fn two_accounts_share_a_work_folder_that_did_not_exist() {
    let Some(mut cluster) = isolation::cluster_with_accounts() else {
        return;
    };
    let work = cluster.sandbox.path().join("scratch/muster");
    cluster.environment = vec![("MUSTER_WORK".to_owned(), work.display().to_string())];
    write(&cluster, &[("job.toml", JOB), ("run.sh", "pwd > result")]);
    for user in ["ann", "ben"] {
        let name = format!("name={user}");
        run_ok_as(
            &cluster,
            user,
            &["submit", "project/job.toml", "--set", &name],
        );
    }
    hide_project(&cluster);
    isolation::start_worker(&mut cluster, "w", 0, "state/w");
    for user in ["ann", "ben"] {
        run_ok_as(&cluster, user, &["wait", user]);
        run_ok_as(
            &cluster,
            user,
            &["download", user, "-o", "saved", "--force"],
        );
        let saved = contents(&cluster.sandbox.path().join("saved"));
        assert_contains(&saved[0], &["scratch/muster/work-", user]);
    }
}

#[test]
fn outputs_belong_to_the_jobs_account_and_other_users_cannot_download_them() {
    let Some(mut cluster) = isolation::cluster_with_accounts() else {
        return;
    };
    write(
        &cluster,
        &[("job.toml", JOB), ("run.sh", "id -un > result")],
    );
    run_ok_as(&cluster, "ann", &["submit", "project/job.toml"]);
    hide_project(&cluster);
    isolation::start_worker(&mut cluster, "w", 0, "state/w");
    run_ok_as(&cluster, "ann", &["wait", "p"]);
    let root = cluster.sandbox.path();
    let uid = root.join("ann").metadata().unwrap().uid();
    let work = root.join(format!("ann/.local/state/muster/work-{uid}"));
    let work = work.metadata().unwrap();
    assert_eq!((work.uid(), work.mode() & 0o777), (uid, 0o700));

    let refused = run_as(&cluster, "ben", &["download", "p", "-o", "of-ben"]);
    assert!(
        !refused.status.success() && !root.join("of-ben").exists(),
        "{refused:?}"
    );
    run_ok_as(&cluster, "ann", &["download", "p", "-o", "of-ann"]);
    assert_eq!(contents(&root.join("of-ann")), ["result=ann"]);
}

#[test]
fn run_on_hosts_sends_its_folder_and_brings_the_outputs_back() {
    let probe = Command::new("unshare").args(["--mount", "true"]).output();
    if !probe.is_ok_and(|output| output.status.success()) {
        eprintln!("SKIPPED: this test needs root and unshare");
        return;
    }
    let cluster = muster_tests::Cluster::without_processes(super::BINARY);
    let root = cluster.sandbox.path();
    let folder = project(&cluster);
    write(
        &cluster,
        &[("run.sh", "echo -n x >> runs"), (".gitignore", "runs")],
    );
    // A fake `ssh` to a machine on which the project's folder is empty.
    let ssh = format!(
        "#!/bin/sh\ncd /; exec unshare --mount sh -c 'mount -t tmpfs disk {} && exec sh'",
        folder.display()
    );
    fs::write(root.join("ssh"), ssh).unwrap();
    fs::set_permissions(root.join("ssh"), Permissions::from_mode(0o700)).unwrap();
    let path = format!("{}:{}", root.display(), std::env::var("PATH").unwrap());
    // The host keeps its working directory from one run to the next.
    for expected in ["runs=x", "runs=xx"] {
        let mut command = cluster.sandbox.muster();
        command.args(["run", LONG_DETECT]);
        command.args(["--hosts", "a", "--name", "p", "--", "sh", "run.sh"]);
        command.current_dir(&folder).env("PATH", &path);
        command.env("SSH_CONNECTION", "127.0.0.1 1 127.0.0.1 22");
        let output = command
            .env("MUSTER_CACHE", root.join("cache"))
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(contents(&folder.join("muster-outputs/p")), [expected]);
    }
}
