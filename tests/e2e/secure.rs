//! Secure clusters: the rule of every RPC, bad tokens and connections, and the life of certificates
//! while a job runs.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod bad_input;
mod capture;
mod defaults;
mod exec;
mod lifecycle;
mod preshared;
mod roles;

use std::process::Output;
use std::time::Duration;

use muster_tests::Cluster;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(90);

/// The worker option that runs jobs as the user of the tests, who may be root.
const AS_TEST_USER: [&str; 2] = ["--run-as", "worker"];

#[track_caller]
fn assert_refused(output: &Output, expected: &str) {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && stderr.contains(expected),
        "{output:?}"
    );
}

/// Runs a command with the logins of `user`.
fn run_as(cluster: &Cluster, user: &str, arguments: &[&str]) -> Output {
    cluster.muster_as(user).args(arguments).output().unwrap()
}
