//! OpenTelemetry export from a run, with a small HTTP server as the collector.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use muster_tests::{LONG_DETECT, Sandbox};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");

/// Handles requests until the connection closes.
fn serve(stream: TcpStream, requests: &Sender<(String, Vec<u8>)>) -> Option<()> {
    let mut reader = BufReader::new(stream);
    loop {
        let mut path = None;
        let mut length = 0;
        loop {
            let mut line = String::new();
            reader.read_line(&mut line).ok().filter(|read| *read > 0)?;
            let line = line.trim_end().to_ascii_lowercase();
            if path.is_none() {
                path = line.split(' ').nth(1).map(str::to_owned);
            }
            if let Some(number) = line.strip_prefix("content-length:") {
                length = number.trim().parse().ok()?;
            }
            if line.is_empty() {
                break;
            }
        }
        let mut body = vec![0; length];
        reader.read_exact(&mut body).ok()?;
        requests.send((path?, body)).ok()?;
        let response =
            "HTTP/1.1 200 OK\r\nContent-Type: application/x-protobuf\r\nContent-Length: 0\r\n\r\n";
        reader.get_mut().write_all(response.as_bytes()).ok()?;
    }
}

/// Starts a collector. Returns its URL and a channel with the path and body of each request.
fn start_collector() -> (String, Receiver<(String, Vec<u8>)>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, requests) = channel();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let sender = sender.clone();
            thread::spawn(move || serve(stream, &sender));
        }
    });
    (format!("http://{address}"), requests)
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn coordinator_workers_and_ranks_export_traces() {
    let (address, requests) = start_collector();
    let sandbox = Sandbox::new(BINARY);
    let mut muster = sandbox.muster();
    muster.args(["train", "small.toml", LONG_DETECT, "--nproc", "2"]);
    muster.env("OTEL_EXPORTER_OTLP_ENDPOINT", address);
    muster.env("OTEL_METRICS_EXPORTER", "none");
    let output = muster.output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let requests: Vec<(String, Vec<u8>)> = requests.try_iter().collect();
    let has_request = |path: &str, strings: &[&str]| {
        requests.iter().any(|(request_path, body)| {
            let body = String::from_utf8_lossy(body);
            request_path == path && strings.iter().all(|text| body.contains(text))
        })
    };
    assert!(has_request(
        "/v1/traces",
        &["muster-coordinator", "job digits", "world 1"]
    ));
    assert!(has_request("/v1/traces", &["muster-worker", "process 1"]));
    assert!(has_request(
        "/v1/traces",
        &["muster-rank", "prepare", "step 1", "reduce"]
    ));
    assert!(has_request(
        "/v1/logs",
        &["muster-coordinator", "job digits"]
    ));
    assert!(!requests.iter().any(|(path, _)| path == "/v1/metrics"));
}

#[test]
fn processes_are_separate_instances_of_the_configured_service() {
    let (address, requests) = start_collector();
    let sandbox = Sandbox::new(BINARY);
    let mut muster = sandbox.muster();
    muster.args(["train", "small.toml", LONG_DETECT, "--nproc", "2"]);
    muster.env("OTEL_EXPORTER_OTLP_ENDPOINT", address);
    muster.env("OTEL_RESOURCE_ATTRIBUTES", "service.name=my-service");
    let output = muster.output().unwrap();
    assert!(output.status.success(), "{output:?}");

    let find =
        |body: &[u8], part: &[u8]| body.windows(part.len()).position(|window| window == part);
    let requests: Vec<(String, Vec<u8>)> = requests.try_iter().collect();
    let (_, metrics) = requests
        .iter()
        .find(|(path, _)| path == "/v1/metrics")
        .unwrap();
    let buckets = [0.001, 0.0025].map(f64::to_le_bytes).concat();
    for part in [&b"my-service"[..], b"muster.job", &buckets] {
        assert!(find(metrics, part).is_some(), "{}", part.escape_ascii());
    }
    // The key is followed by the protobuf headers of a string of 16 bytes.
    let key = b"service.instance.id\x12\x12\x0a\x10";
    let instances: BTreeSet<&[u8]> = requests
        .iter()
        .map(|(_, body)| &body[find(body, key).unwrap() + key.len()..][..16])
        .collect();
    assert!(
        instances.len() >= 3,
        "a coordinator, a worker and a rank: {instances:?}"
    );
}
