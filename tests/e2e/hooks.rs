//! Hooks: commands that the coordinator runs when a job finishes.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::time::Duration;

use muster_tests::{Cluster, eventually};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn job_end_hook_is_retried_across_coordinator_restart() {
    let folder = tempfile::tempdir().unwrap();
    let (hook_output, blocker) = (
        folder.path().join("received"),
        folder.path().join("blocker"),
    );
    fs::write(&blocker, "").unwrap();
    // The hook fails while this file exists.
    let hook = format!(
        "job-ended=! test -e {} && cat >> {}",
        blocker.display(),
        hook_output.display()
    );
    let mut cluster = Cluster::with(BINARY, &["--hook", &hook]);
    cluster.start_worker("a", 1);
    cluster.wait_for_workers(1);
    let _ = cluster.run_ok(&["submit", "small.toml"]);
    let _ = cluster.run_ok(&["wait", "digits"]);
    let failed = cluster.run(&["coordinator", "test-hooks"]);
    assert_eq!(failed.status.code(), Some(1), "{failed:?}");

    cluster.kill_coordinator();
    cluster.start_coordinator();
    fs::remove_file(&blocker).unwrap();
    let message = eventually(TIMEOUT, "the job-ended notification", || {
        let text = fs::read_to_string(&hook_output).ok()?;
        let mut messages = text
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        messages.find(|message| message["about"] == "digits")
    });
    assert_eq!(message["event"], "job-ended");
    assert_eq!(message["text"], "job digits completed");
    assert!(
        cluster
            .run_ok(&["coordinator", "test-hooks"])
            .starts_with("ok ")
    );
}
