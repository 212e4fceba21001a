//! A killed process holds its ports and locks until its last thread has exited.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs::File;
use std::net::TcpListener;

use muster_tests::{Cluster, ReservedPort, Signal};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const NUM_RESTARTS: usize = 5;

#[test]
fn coordinator_restarts_immediately_after_a_kill() {
    let dashboard = ReservedPort::any();
    let mut cluster = Cluster::with(BINARY, &["--dashboard", &dashboard.address.to_string()]);
    cluster.submit("small.toml", &[]);
    for _ in 0..NUM_RESTARTS {
        cluster.sandbox.kill(cluster.coordinator(), Signal::KILL);
        cluster.start_coordinator();
    }
    assert!(cluster.run_ok(&["ps"]).contains("digits"));
}

#[test]
fn kill_all_waits_until_ports_and_locks_are_released() {
    let mut cluster = Cluster::without_processes(BINARY);
    for _ in 0..NUM_RESTARTS {
        cluster.start_coordinator();
        cluster.sandbox.kill_all();
        TcpListener::bind(cluster.address()).unwrap();
        let lock = File::open(cluster.data().join("log/lock")).unwrap();
        lock.try_lock().unwrap();
    }
}
