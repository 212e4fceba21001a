//! The coordinator's dashboard and Prometheus metrics, requested over HTTP as a browser would.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod curl;
mod prometheus;
mod roles;
mod secrets;
mod secure;

use std::io::{BufRead, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use muster_tests::{Failpoints, Sandbox, Signal};
use serde_json::Value;

use crate::up::LocalCluster;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a GET request for `path` with the given `Host` header.
pub(crate) fn request(url: &str, host: &str, path: &str) -> BufReader<TcpStream> {
    let address = url.strip_prefix("http://").unwrap();
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n"
    )
    .unwrap();
    BufReader::new(stream)
}

pub(crate) fn http_get(url: &str, path: &str) -> String {
    let mut response = String::new();
    request(url, "localhost", path)
        .read_to_string(&mut response)
        .unwrap();
    response
}

/// Returns the first result of `find` on the following server-sent events of this kind.
pub(crate) fn next_event<T>(
    updates: &mut impl BufRead,
    kind: &str,
    find: impl Fn(&Value) -> Option<T>,
) -> T {
    let mut is_wanted = false;
    for line in updates.lines() {
        let line = line.unwrap();
        if let Some(event) = line.strip_prefix("event: ") {
            is_wanted = event == kind;
        }
        if let Some(data) = line.strip_prefix("data: ")
            && is_wanted
            && let Some(found) = find(&serde_json::from_str(data).unwrap())
        {
            return found;
        }
    }
    panic!("the stream closed before a {kind} event");
}

#[test]
fn dashboard_shows_job_curves_and_rank_failure() {
    let sandbox = Sandbox::new(BINARY);
    let failpoints = Failpoints::new();
    let (name, value) = failpoints.env_var();
    let mut muster = sandbox.muster();
    muster.env(name, value);
    let up = LocalCluster::start_with_command(muster, &sandbox, &[]);
    let url = up.ready["dashboard"].as_str().unwrap().to_owned();
    assert!(http_get(&url, "/").contains("<title>Muster</title>"));
    assert!(http_get(&url, "/api/jobs/digits").starts_with("HTTP/1.1 404"));

    let pause = failpoints.pause_at(0, 30);
    let _ = up.run_ok(&[
        "submit",
        "small.toml",
        "--set",
        "workers.max=2",
        "--set",
        "train.steps=60",
    ]);
    let paused_rank = pause.wait("some steps", TIMEOUT);
    let mut updates = request(&url, "127.0.0.1", "/api/updates?job=digits");
    let last = next_event(&mut updates, "curves", |update| {
        let last = update["curves"]["loss"]["points"].as_array()?.last()?;
        last[0].as_u64().filter(|step| *step >= 20)
    });
    assert!(last <= 30, "{last}");
    let pid = next_event(&mut updates, "job", |job| job["ranks"][1]["pid"].as_u64());
    sandbox.kill(u32::try_from(pid).unwrap(), Signal::KILL);
    drop(paused_rank);
    let reason = next_event(&mut updates, "curves", |update| {
        let mut marks = update["marks"].as_array()?.iter();
        let lost = marks.find(|mark| mark["kind"] == "lost")?;
        lost["text"].as_str().map(str::to_owned)
    });
    assert!(
        reason.starts_with("rank 1 on worker-1 was lost"),
        "{reason}"
    );

    let metrics = http_get(&url, "/metrics");
    assert!(
        metrics.contains("muster_worker_connected{worker=\"worker-0\"} 1"),
        "{metrics}"
    );
    // DNS rebinding: a third-party site whose host name resolves to this server is rejected.
    let mut response = String::new();
    request(&url, "muster.example", "/api/cluster")
        .read_to_string(&mut response)
        .unwrap();
    assert!(response.starts_with("HTTP/1.1 421"), "{response}");
    up.interrupt();
}
