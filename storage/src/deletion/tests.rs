//! Tests of deletion on a disk. Those that need mounts or missing permissions run again in a user
//! namespace, and are skipped on a machine that has none.

use std::os::unix::fs::symlink;
use std::process::Command;

use super::*;

/// The variable that tells a test that it runs in its namespace.
const INSIDE_ENV_VAR: &str = "MUSTER_TEST_IN_NAMESPACE";

/// Returns whether this process runs under `unshare` with these options. Otherwise, runs the test
/// there.
fn is_inside(test: &str, options: &[&str]) -> bool {
    if std::env::var_os(INSIDE_ENV_VAR).is_some() {
        return true;
    }
    let probe = Command::new("unshare").args(options).arg("true").output();
    if !probe.is_ok_and(|output| output.status.success()) {
        eprintln!("SKIPPED: this machine has no user namespaces");
        return false;
    }
    let mut command = Command::new("unshare");
    command.args(options).arg(std::env::current_exe().unwrap());
    command.args(["--exact", &format!("deletion::tests::{test}")]);
    let output = command.env(INSIDE_ENV_VAR, "1").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains("ok. 1 passed"), "{text}");
    false
}

fn folder_with(files: &[&str]) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    for file in files {
        let path = root.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, file).unwrap();
    }
    root
}

fn run(folder: &Path, script: &str) {
    let mut command = Command::new("sh");
    let status = command.args(["-ec", script]).current_dir(folder).status();
    assert!(status.unwrap().success(), "{script}");
}

#[test]
fn kept_entries_stay_with_the_folders_that_lead_to_them() {
    let root = folder_with(&["job/a/b/model", "job/a/log", "job/c/log"]);
    let job = root.path().join("job");
    let kept = delete(&job, |entry| entry.is_folder && entry.name() == "b");
    assert_eq!(kept.unwrap(), [job.join("a/b")]);
    assert!(job.join("a/b/model").exists());
    assert!(!job.join("a/log").exists() && !job.join("c").exists());
    delete_all(&job).unwrap();
    assert!(!job.exists());
    delete_all(&job.join("missing/folder")).unwrap();
}

#[test]
fn links_are_deleted_but_not_followed() {
    let root = folder_with(&["data/samples", "job/out"]);
    let data = root.path().join("data");
    for link in ["job/link", "link"] {
        symlink(&data, root.path().join(link)).unwrap();
    }
    for name in ["job", "link/"] {
        delete_all(&root.path().join(name)).unwrap();
    }
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
    assert!(data.join("samples").exists());
    assert!(delete_all(&data.join("..")).is_err());
}

/// The callback runs between the inspection of an entry and its deletion, as a rival could.
#[test]
fn directory_that_becomes_a_link_does_not_redirect_the_deletion() {
    for trigger in ["inner", "samples"] {
        let root = folder_with(&["data/samples", "job/inner/samples"]);
        let result = delete(&root.path().join("job"), |entry| {
            if entry.name() == trigger {
                run(root.path(), "mv job/inner moved; ln -s ../data job/inner");
            }
            false
        });
        assert!(root.path().join("data/samples").exists(), "{trigger}");
        assert!(result.is_err(), "{trigger}");
    }
}

#[test]
fn mounts_are_kept_and_reported() {
    if !is_inside("mounts_are_kept_and_reported", &["-rm"]) {
        return;
    }
    let root = folder_with(&["data/samples", "job/out", "job/a/folder/hidden", "job/file"]);
    let job = root.path().join("job");
    let samples = root.path().join("data/samples");
    for (source, target, problem) in [
        ("data", "job/a/folder", "a mount point"),
        ("data/samples", "job/file", "a mounted file"),
        ("data", "job", "a mount point"),
    ] {
        run(root.path(), "mkdir -p job; touch job/file job/out");
        run(root.path(), &format!("mount --bind {source} {target}"));
        let message = delete_all(&job).unwrap_err().to_string();
        assert!(
            message.contains(&format!("{target}\": it is {problem}")),
            "{message}"
        );
        assert_eq!(fs::read_to_string(&samples).unwrap(), "data/samples");
        assert!(!job.join("out").exists());
        run(root.path(), &format!("umount {target}"));
    }
    delete_all(&job).unwrap();
    assert!(!job.exists());
}

/// Without a mapping of its user, even root has no privileges in the namespace.
#[test]
fn read_only_directories_are_deleted_and_a_denied_permission_is_reported() {
    let test = "read_only_directories_are_deleted_and_a_denied_permission_is_reported";
    if !is_inside(test, &["-U"]) {
        return;
    }
    let root = folder_with(&["parent/job/a/b/file"]);
    let job = root.path().join("parent/job");
    run(
        root.path(),
        "cd parent; chmod 0 job/a/b; chmod 500 job/a job .",
    );
    let error = delete_all(&job).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::PermissionDenied, "{error}");
    assert_eq!(fs::read_dir(&job).unwrap().count(), 0);
    run(root.path(), "chmod 0 parent");
    assert!(delete_all(&job).is_err());
    run(root.path(), "chmod 700 parent");
    delete_all(&job).unwrap();
    assert!(!job.exists());
}
