//! Hooks: commands and webhooks that the coordinator notifies when a job finishes.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use muster_tests::{Cluster, eventually};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn job_end_hook_is_retried_across_coordinator_restart() {
    let folder = tempfile::tempdir().unwrap();
    let hook_output = folder.path().join("received");
    let blocker = folder.path().join("blocker");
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
    let _ = cluster.run_ok(&["submit", "small.toml", "--set", "train.steps=30"]);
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

/// Starts a server that rejects every message about job `a`, and accepts another message at the
/// third attempt. Returns its URL and the accepted messages.
fn start_webhook() -> (String, Receiver<Value>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!(
        "http://{}/api/webhooks/1/secret",
        listener.local_addr().unwrap()
    );
    let (sender, messages) = channel();
    std::thread::spawn(move || {
        let mut temporary_errors = [429, 503].into_iter();
        for stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let body = lines.skip_while(|line| !line.is_empty()).nth(1)?;
            let message: Value = serde_json::from_str(&body).ok()?;
            let status = if message["about"] == "a" {
                400
            } else {
                temporary_errors.next().unwrap_or(204)
            };
            let response = format!("HTTP/1.1 {status} Status\r\nContent-Length: 0\r\n\r\n");
            (&stream).write_all(response.as_bytes()).ok()?;
            if status == 204 {
                sender.send(message).ok()?;
            }
        }
        Some(())
    });
    (url, messages)
}

/// Starts a coordinator with a webhook, on a machine without other programs or CA certificates.
fn minimal_machine(url: &str, proxy: &str) -> Cluster {
    let mut cluster = Cluster::without_processes(BINARY);
    let variables = [
        ("PATH", "/nonexistent"),
        ("SSL_CERT_FILE", "/nonexistent"),
        ("SSL_CERT_DIR", "/nonexistent"),
        ("CURL_CA_BUNDLE", ""),
        ("HTTP_PROXY", proxy),
        ("NO_PROXY", if proxy.is_empty() { "*" } else { "" }),
    ];
    let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
    cluster.sandbox.environment.extend(variables);
    cluster.start_coordinator_with(&["--hook", &format!("job-ended={url}")]);
    cluster
}

#[test]
fn webhook_uses_the_proxy_and_its_errors_hide_the_url() {
    let (url, messages) = start_webhook();
    // This server accepts connections, but never answers.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let target = format!("http://{}/secret", silent.local_addr().unwrap());
    let test_hooks = |cluster: &Cluster, expected: &str| {
        let output = format!("{:?}", cluster.run(&["coordinator", "test-hooks"]));
        assert!(output.contains(expected), "{output}");
        assert!(!output.contains("secret"), "{output}");
    };
    let cluster = minimal_machine(&target, url.split("/api").next().unwrap());
    for expected in ["HTTP status 429", "HTTP status 503", "ok "] {
        test_hooks(&cluster, expected);
    }
    assert_eq!(messages.recv_timeout(TIMEOUT).unwrap()["event"], "test");

    test_hooks(&minimal_machine("http://127.0.0.1:0/secret", ""), "connect");
    let encrypted = target.replace("http:", "https:");
    test_hooks(&minimal_machine(&encrypted, ""), "SSL_CERT_FILE");
}

#[test]
fn rejected_webhook_message_is_reported_and_does_not_block_the_next() {
    let (url, messages) = start_webhook();
    let cluster = minimal_machine(&url, "");
    for job in ["a", "b"] {
        cluster.submit("small.toml", &[&format!("name={job}")]);
        let _ = cluster.run_ok(&["cancel", job]);
    }
    let message = messages.recv_timeout(TIMEOUT).unwrap();
    assert!(
        message["content"]
            .as_str()
            .unwrap()
            .starts_with("job b cancelled"),
        "{message}"
    );
    let log = fs::read_to_string(cluster.log_path("coordinator")).unwrap();
    assert!(
        log.contains("dropped the message \"job a cancelled") && log.contains("status 400"),
        "{log}"
    );
    assert!(!log.contains("dropped the message \"job b"), "{log}");
    assert!(!log.contains("secret"), "{log}");
}
