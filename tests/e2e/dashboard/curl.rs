//! A dashboard of a test cluster, and requests to it with curl, which verifies the certificate
//! independently of Muster.

use std::io::{BufRead as _, BufReader, Read as _};
use std::path::PathBuf;
use std::process::{Child, ChildStdout, Command, Stdio};

use muster_tests::{Cluster, with_default_detect};
use serde_json::Value;

use super::TIMEOUT;

/// The URL of a dashboard, and the CA to trust for it.
pub(super) struct Site {
    pub(super) url: String,
    ca: PathBuf,
}

/// A response whose body has not been read yet.
pub(super) struct Response {
    curl: Child,
    pub(super) status: u16,
    /// The headers, with lower-case names.
    pub(super) headers: String,
    pub(super) body: BufReader<ChildStdout>,
}

impl Site {
    /// Starts the cluster's coordinator with `muster`, and returns its dashboard.
    pub(super) fn coordinator(
        cluster: &mut Cluster,
        mut muster: Command,
        arguments: &[&str],
    ) -> Self {
        let words = ["coordinator", "--ready-json", "--listen", &cluster.address];
        muster.args(with_default_detect([&words, arguments].concat()));
        muster.arg("--data").arg(cluster.data());
        // With `--tree`, the coordinator exits when its standard input is closed.
        let line = first_line(cluster, "coordinator", muster.stdin(Stdio::piped()));
        let ready: Value = serde_json::from_str(&line).unwrap();
        cluster.address = ready["addr"]
            .as_str()
            .unwrap()
            .replace("0.0.0.0", "127.0.0.1");
        let url = ready["dashboard"].as_str().unwrap().to_owned();
        let ca = cluster.sandbox.path().join("ca.pem");
        if url.starts_with("https://") {
            std::fs::write(&ca, cluster.run_ok(&["coordinator", "ca"])).unwrap();
        }
        Self { url, ca }
    }

    /// Starts `muster dashboard` with the logins of `user`. Returns it and its key.
    pub(super) fn local(cluster: &mut Cluster, user: &str) -> (Self, String) {
        let mut muster = cluster.muster_as(user);
        let line = first_line(cluster, "dashboard", muster.arg("dashboard"));
        let (url, key) = line.trim().split_once("/#key=").unwrap();
        let url = url.to_owned();
        let ca = PathBuf::new();
        (Self { url, ca }, key.to_owned())
    }

    /// Sends a GET request with a token.
    pub(super) fn get(&self, path: &str, token: &str) -> Response {
        self.request("GET", path, &bearer(token), &Value::Null)
    }

    /// Sends a request with one more header, which may be empty.
    pub(super) fn request(&self, method: &str, path: &str, header: &str, body: &Value) -> Response {
        let mut curl = Command::new("curl");
        curl.args([
            "--disable",
            "--silent",
            "--show-error",
            "--include",
            "--no-buffer",
        ]);
        curl.args([
            "--noproxy",
            "*",
            "--max-time",
            &TIMEOUT.as_secs().to_string(),
        ]);
        curl.args(["--request", method, &format!("{}{path}", self.url)]);
        if self.url.starts_with("https://") {
            curl.arg("--cacert").arg(&self.ca);
        }
        if !header.is_empty() {
            curl.args(["--header", header]);
        }
        if method == "POST" {
            curl.args([
                "--header",
                "Content-Type: application/json",
                "--data",
                &body.to_string(),
            ]);
        }
        let mut curl = curl.stdout(Stdio::piped()).spawn().unwrap();
        let mut body = BufReader::new(curl.stdout.take().unwrap());
        let mut headers = String::new();
        while body.read_line(&mut headers).unwrap() > "\r\n".len() {}
        let status = headers.split(' ').nth(1).and_then(|code| code.parse().ok());
        let status = status.unwrap_or_default();
        Response {
            curl,
            status,
            headers,
            body,
        }
    }
}

impl Response {
    /// Reads the rest of the body, which must end without an error or a timeout.
    #[track_caller]
    pub(super) fn text(mut self) -> String {
        let mut text = String::new();
        self.body.read_to_string(&mut text).unwrap();
        assert!(self.curl.wait().unwrap().success(), "{text}");
        text
    }

    #[track_caller]
    pub(super) fn json(self) -> Value {
        serde_json::from_str(&self.text()).unwrap()
    }

    /// Asserts that this is a refusal with this status, whose message contains `reason`.
    #[track_caller]
    pub(super) fn assert_refused(self, status: u16, reason: &str) {
        assert_eq!(self.status, status, "{}", self.headers);
        let body = self.json();
        assert!(body["error"].as_str().unwrap().contains(reason), "{body}");
    }
}

impl Drop for Response {
    fn drop(&mut self) {
        let _ = self.curl.kill();
        let _ = self.curl.wait();
    }
}

pub(super) fn bearer(token: &str) -> String {
    format!("Authorization: Bearer {token}")
}

fn first_line(cluster: &mut Cluster, name: &str, command: &mut Command) -> String {
    let child = cluster.spawn(name, command.stdout(Stdio::piped()));
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    line
}
