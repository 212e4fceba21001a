//! Jobs that find no room for their code, because something else has filled a worker's disk.

use std::process::{Command, Stdio};

use super::*;

/// Mounts a disk at `$0`, and runs the other arguments.
const MOUNT: &str = r#"mount -t tmpfs -o size=8m disk "$0" && exec "$@""#;

/// Starts worker `a`, whose `full_folder` is on a full disk, and submits a job without restarts.
/// Returns the file that fills the disk once the job waits, or `None` if the test cannot run.
fn start_on_full_disk(cluster: &mut Cluster, full_folder: &str) -> Option<PathBuf> {
    let sandbox = cluster.sandbox.path().to_owned();
    let disk = sandbox.join("disk");
    fs::create_dir(&disk).unwrap();
    let with_disk = || {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", MOUNT]).arg(&disk);
        command
    };
    if !with_disk()
        .arg("true")
        .status()
        .is_ok_and(|it| it.success())
    {
        eprintln!("SKIPPED: mounting a tmpfs is not permitted here");
        return None;
    }
    write(cluster, &[("job.toml", JOB), ("run.sh", "echo ran")]);
    submit(cluster, &["--set", "program.restarts=0"]);
    let _ = cluster.run_ok(&["hold", "p"]);
    hide_project(cluster);

    let folder = |name: &str| {
        if name == full_folder {
            disk.join(name)
        } else {
            sandbox.join(name)
        }
    };
    let mut command = with_disk();
    command
        .args([
            BINARY,
            "worker",
            "--name=a",
            "--join",
            cluster.address(),
            "--state",
        ])
        .arg(folder("state-a"))
        .envs(["MUSTER_WORK", "MUSTER_CACHE"].map(|name| (name, folder(name))))
        .env("MUSTER_STATE", cluster.sandbox.state_dir())
        .stdout(Stdio::null());
    let pid = cluster.spawn("a", &mut command).id();
    cluster.wait_for_workers(1);
    let filler = PathBuf::from(format!("/proc/{pid}/root{}/filler", disk.display()));
    let error = fs::write(&filler, vec![1; 9 << 20]).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    let _ = cluster.run_ok(&["release", "p"]);
    wait_for_output(cluster, &["show", "p", "--json"], "a disk of a is full");
    Some(filler)
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn job_starts_once_the_disk_has_room() {
    for folder in ["MUSTER_WORK", "MUSTER_CACHE", "state-a"] {
        let mut cluster = cluster();
        let Some(filler) = start_on_full_disk(&mut cluster, folder) else {
            return;
        };
        fs::remove_file(filler).unwrap();
        assert_contains(&cluster.run_ok(&["logs", "p", "--until-end"]), &["] ran"]);
    }
}

#[test]
fn job_moves_to_another_worker_with_the_same_address() {
    let mut cluster = cluster();
    if start_on_full_disk(&mut cluster, "MUSTER_WORK").is_some() {
        start_worker(&mut cluster, "b");
        assert_contains(&cluster.run_ok(&["logs", "p", "--until-end"]), &["] ran"]);
    }
}
