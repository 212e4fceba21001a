//! Logins, revocation and connection limits of a secure coordinator's dashboard, and the warnings
//! of the dashboard and `muster doctor` about a cluster that is not secure. Tests that listen on
//! all interfaces run in their own network namespace.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use muster_tests::{Cluster, Network, eventually};
use serde_json::Value;

use super::curl::{Site, bearer};
use super::{BINARY, http_get, next_event};

fn start(listen: &str, arguments: &[&str]) -> (Cluster, Site) {
    let mut cluster = Cluster::without_processes(BINARY);
    listen.clone_into(&mut cluster.address);
    let muster = cluster.sandbox.muster();
    let site = Site::coordinator(&mut cluster, muster, arguments);
    (cluster, site)
}

/// Logs in, and returns the `Cookie` header.
fn log_in(site: &Site, token: &str) -> String {
    let response = site.request("POST", "/api/login", &bearer(token), &Value::Null);
    let mut headers = response.headers.lines();
    let cookie = headers
        .find_map(|line| line.strip_prefix("set-cookie: "))
        .unwrap();
    assert!(
        cookie.ends_with("; HttpOnly; Secure; SameSite=Strict"),
        "{cookie}"
    );
    assert!(
        !cookie.contains(token.split('.').nth(2).unwrap()),
        "{cookie}"
    );
    format!("Cookie: other=1; {}", cookie.split(';').next().unwrap())
}

/// Runs `muster doctor`, and returns the status, summary and advice of its security check.
fn diagnose(mut muster: Command, address: &str) -> String {
    muster.args(["doctor", "--json", "--coordinator", address]);
    let report: Value = serde_json::from_slice(&muster.output().unwrap().stdout).unwrap();
    let mut findings = report["findings"].as_array().unwrap().iter();
    let is_failure =
        |finding: &Value| finding["check"] == "coordinator" && finding["status"] != "ok";
    assert!(!findings.clone().any(is_failure), "{report:#}");
    let finding = findings
        .find(|finding| finding["check"] == "security")
        .unwrap();
    let fields = ["status", "found", "advice"].map(|name| finding[name].as_str().unwrap_or(""));
    fields.join(" | ")
}

#[track_caller]
fn assert_finding(finding: &str, status: &str, text: &str) {
    assert!(
        finding.starts_with(status) && finding.contains(text),
        "{finding}"
    );
}

#[test]
fn revocation_expiry_and_logout_end_streams_and_cached_data() {
    // The certificate must name a dashboard host that is not the coordinator's.
    let (cluster, site) = start("127.0.0.1:0", &["--secure", "--dashboard", "127.0.0.2:0"]);
    let revoked = cluster.token("viewer", &[]);
    let kept = cluster.token("viewer", &[]);
    // On a busy machine, the token may expire before its stream is open.
    let (expiring, expiring_stream) = eventually(Duration::from_secs(60), "an open stream", || {
        let token = cluster.token("viewer", &["--ttl", "4s"]);
        let stream = site.get("/api/updates", &token);
        (stream.status == 200).then_some((token, stream))
    });
    let call = |method, path, header: &str| site.request(method, path, header, &Value::Null);
    let headers = [
        bearer(&revoked),
        log_in(&site, &revoked),
        log_in(&site, &kept),
    ];
    let streams = headers.each_ref().map(|header| {
        let mut stream = call("GET", "/api/updates", header);
        next_event(&mut stream.body, "cluster", |_| Some(()));
        assert_eq!(call("GET", "/api/timeline", header).status, 200);
        stream
    });
    call("POST", "/api/login", &headers[2]).assert_refused(400, "Bearer TOKEN");

    let _ = cluster.run_ok(&["token", "revoke", &revoked]);
    assert_eq!(
        call("GET", "/api/session", &headers[2]).json()["role"],
        "viewer"
    );
    assert_eq!(call("POST", "/api/logout", &headers[2]).status, 200);
    let reasons = ["was revoked", "log in again", "log in again"];
    for (header, reason) in headers.iter().zip(reasons) {
        call("GET", "/api/timeline", header).assert_refused(401, reason);
    }
    for stream in streams.into_iter().chain([expiring_stream]) {
        let rest = stream.text();
        assert!(rest.contains("event: refused"), "{rest}");
    }
    site.get("/metrics", &expiring)
        .assert_refused(401, "expired");
    site.get("/metrics", &kept[..40])
        .assert_refused(401, "truncated");
    assert!(
        site.get("/metrics", &kept)
            .text()
            .contains("muster_coordinator_up")
    );
    let log = std::fs::read_to_string(cluster.log_path("coordinator")).unwrap();
    assert!(!log.contains("muster1."), "{log}");
}

#[test]
fn idle_connections_and_plain_http_do_not_disturb_a_scrape() {
    let mut cluster = Cluster::without_processes(BINARY);
    // This limit allows 32 connections to the dashboard.
    let mut limited = Command::new("sh");
    limited.args(["-c", "ulimit -n 256 && exec \"$@\"", "sh", BINARY]);
    for (name, value) in cluster.sandbox.muster().get_envs() {
        match value {
            Some(value) => limited.env(name, value),
            None => limited.env_remove(name),
        };
    }
    let site = Site::coordinator(&mut cluster, limited, &["--secure"]);
    let token = cluster.token("viewer", &[]);
    let mut stream = site.get("/api/updates", &token);
    next_event(&mut stream.body, "cluster", |_| Some(()));

    let address = site.url.strip_prefix("https://").unwrap();
    let connect = |index: usize| {
        let mut stream = TcpStream::connect(address).unwrap();
        // Every other connection stops in the middle of a handshake.
        stream.write_all(&[0x16, 3, 1][..index % 2 * 3]).unwrap();
        stream
    };
    let flood: Vec<TcpStream> = (0..100).map(connect).collect();
    assert!(
        site.get("/metrics", &token)
            .text()
            .contains("muster_coordinator_up")
    );
    let is_open = |mut stream: &TcpStream| {
        stream
            .set_read_timeout(Some(Duration::from_millis(1)))
            .unwrap();
        stream
            .read(&mut [0])
            .is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    };
    assert!(flood.iter().filter(|stream| is_open(stream)).count() < 32);
    let _ = cluster.run_ok(&["token", "revoke", &token]);
    assert!(
        stream.text().contains("was revoked"),
        "the flood ended the stream"
    );

    let response = http_get(&format!("http://{address}"), "/metrics");
    assert!(response.starts_with("HTTP/1.1 400 HTTPS"), "{response}");
    assert!(response.contains("muster coordinator ca"), "{response}");
}

#[test]
fn supervised_secure_coordinator_serves_plain_http_on_loopback() {
    if Network::enter("supervised_secure_coordinator_serves_plain_http_on_loopback").is_none() {
        return;
    }
    let (_cluster, site) = start("0.0.0.0:0", &["--secure", "--tree"]);
    assert!(site.url.starts_with("http://127.0.0.1:"), "{}", site.url);
    assert_eq!(
        site.get("/api/cluster", "").json()["jobs"],
        serde_json::json!([])
    );
    site.get("/api/jobs/none", "").assert_refused(404, "none");
    assert_eq!(site.get("/api/session", "").json()["warning"], Value::Null);
}

#[test]
fn cluster_that_admits_anyone_gets_a_banner_and_a_warning() {
    if Network::enter("cluster_that_admits_anyone_gets_a_banner_and_a_warning").is_none() {
        return;
    }
    let cases: [(&str, &[&str], Option<&str>); 3] = [
        ("127.0.0.1:0", &[], None),
        ("0.0.0.0:0", &["--insecure"], Some("with --secure")),
        (
            "127.0.0.1:0",
            &["--secure", "--allow-plaintext"],
            Some("without --allow-plaintext"),
        ),
    ];
    for (listen, arguments, remedy) in cases {
        let (mut cluster, site) = start(listen, arguments);
        let (local, _) = Site::local(&mut cluster, "nobody");
        for site in [site, local] {
            assert!(site.get("/metrics", "").text().contains("muster_jobs"));
            let session = site.get("/api/session", "").json();
            match remedy {
                Some(remedy) => assert!(session["warning"].as_str().unwrap().contains(remedy)),
                None => assert_eq!(session["warning"], Value::Null),
            }
        }
        for muster in [cluster.sandbox.muster(), cluster.muster_as("nobody")] {
            let (status, text) = remedy.map_or(("ok", "loopback"), |remedy| ("warn", remedy));
            assert_finding(&diagnose(muster, &cluster.address), status, text);
        }
    }
}

#[test]
fn doctor_explains_missing_foreign_and_revoked_logins() {
    let cluster = Cluster::secure(BINARY, &[]);
    let other = Cluster::secure(BINARY, &[]);
    let as_user = |user| diagnose(cluster.muster_as(user), &cluster.address);
    assert_finding(&as_user("alice"), "warn", "has no login");
    cluster.log_in("alice", "submitter");
    assert_finding(&as_user("alice"), "ok", "logged in as submitter alice");

    let mut logins = cluster
        .config_of("alice")
        .join("muster/logins")
        .read_dir()
        .unwrap();
    let mut muster = cluster.muster_as("alice");
    muster.env("MUSTER_LOGIN", logins.next().unwrap().unwrap().path());
    assert_finding(&diagnose(muster, &other.address), "FAIL", "another cluster");
    let _ = cluster.run_ok(&["token", "revoke", "--user", "alice"]);
    assert_finding(&as_user("alice"), "FAIL", "was revoked");
}

#[test]
fn secure_worker_serves_metrics_only_on_loopback() {
    if Network::enter("secure_worker_serves_metrics_only_on_loopback").is_none() {
        return;
    }
    let cluster = Cluster::secure(BINARY, &[]);
    let mut worker = cluster.sandbox.muster();
    worker.args([
        "worker",
        "--join",
        &cluster.address,
        "--metrics",
        "0.0.0.0:0",
    ]);
    let output = worker
        .args(["--token", &cluster.token("worker", &[])])
        .output()
        .unwrap();
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{error}");
    assert!(error.contains("expected a loopback address"), "{error}");
}
