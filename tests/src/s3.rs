//! An S3 server with one bucket, a mock of the instance metadata service, and injected faults.
//!
//! The objects are kept in memory. If `MUSTER_TEST_S3` holds the address of a real server, requests
//! that meet no fault are passed on to it instead (`sh scripts/test.sh s3`).

mod http;
mod memory;

use std::io::{self, BufReader, Read as _};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use crate::network::Network;
use http::Message;
use memory::Memory;

const REAL_SERVER_ENV_VAR: &str = "MUSTER_TEST_S3";

/// A running server. It serves until the test's process exits.
#[derive(Debug)]
pub struct S3 {
    endpoint: String,
    bucket: String,
    server: Arc<Server>,
}

/// A way in which the server fails a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum S3Fault {
    /// The response is 503.
    Unavailable,
    /// The request waits until [`S3::heal`] is called.
    Stall,
    /// The connection closes halfway through the request's body, or else the response's.
    Disconnect,
    /// The response says that the credentials have expired.
    Expired,
}

#[derive(Debug, Default)]
struct Server {
    state: Mutex<State>,
    healed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    memory: Memory,
    /// Each fault, with the number of requests that it still affects and their words.
    faults: Vec<(S3Fault, usize, String)>,
    num_heals: u64,
    failed_requests: Vec<String>,
}

impl S3 {
    /// The access key id in [`Self::variables`].
    pub const KEY: &str = "first-key";
    /// The only other valid access key id. The metadata service returns it.
    pub const OTHER_KEY: &str = "other-key";
    /// The secret of both keys.
    pub const SECRET: &str = "made-up-secret";

    /// Like [`Network::enter`] followed by [`Self::start`], so that no request can leave the machine.
    #[must_use]
    pub fn enter(test: &str) -> Option<Self> {
        // A real server comes with a namespace.
        if std::env::var_os(REAL_SERVER_ENV_VAR).is_none() {
            Network::enter(test)?;
        }
        Some(Self::start())
    }

    /// Starts a server on a loopback port. The test must be inside [`Network::enter`].
    #[must_use]
    pub fn start() -> Self {
        Self::bind("127.0.0.1")
    }

    /// Like [`Self::start`], on an address that other machines can reach: [`Network::HOST`].
    #[must_use]
    pub fn bind(ip: &str) -> Self {
        static NUM_BUCKETS: AtomicU32 = AtomicU32::new(0);
        let number = NUM_BUCKETS.fetch_add(1, Ordering::Relaxed);
        Self::with_bucket(ip, format!("test-{}-{number}", std::process::id()))
    }

    /// Like [`Self::bind`], for data that contains the name of its bucket.
    ///
    /// # Panics
    /// Panics if the address does not belong to this machine.
    #[must_use]
    pub fn with_bucket(ip: &str, bucket: String) -> Self {
        let listener = TcpListener::bind((ip, 0)).expect("bind the S3 server");
        let s3 = Self {
            endpoint: format!("http://{}", listener.local_addr().expect("an address")),
            bucket,
            server: Arc::default(),
        };
        let server = Arc::clone(&s3.server);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let server = Arc::clone(&server);
                std::thread::spawn(move || server.serve(&stream));
            }
        });
        s3.call("PUT", "", b"");
        s3
    }

    /// Returns the server's `http://` address.
    #[must_use]
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Returns the `s3://` URL of a key or prefix in the bucket.
    #[must_use]
    pub fn url(&self, key: &str) -> String {
        format!("s3://{}/{key}", self.bucket)
    }

    /// Returns the environment variables that give access to this server, and hide any other AWS
    /// settings of the machine.
    #[must_use]
    pub fn variables(&self) -> Vec<(String, String)> {
        let inherited = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
        let own = [
            ("AWS_ENDPOINT_URL", self.endpoint()),
            ("AWS_ACCESS_KEY_ID", Self::KEY),
            ("AWS_SECRET_ACCESS_KEY", Self::SECRET),
            ("AWS_EC2_METADATA_DISABLED", "true"),
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", self.endpoint()),
            ("AWS_CONFIG_FILE", "/dev/null"),
            ("AWS_SHARED_CREDENTIALS_FILE", "/dev/null"),
            ("NO_PROXY", "127.0.0.1,10.77.0.0/24"),
        ];
        let hidden = inherited.filter(|name| name.starts_with("AWS_"));
        let own = own.map(|(name, value)| (name.to_owned(), value.to_owned()));
        hidden
            .map(|name| (name, String::new()))
            .chain(own)
            .collect()
    }

    /// Fails the next `count` requests whose first line and credentials contain all of `words`, such
    /// as `"PUT params"` or an access key id.
    pub fn inject(&self, fault: S3Fault, count: usize, words: &str) {
        let fault = (fault, count, words.to_owned());
        self.server.lock().faults.push(fault);
    }

    /// Removes all faults, and resumes the stalled requests.
    pub fn heal(&self) {
        let mut state = self.server.lock();
        state.faults.clear();
        state.num_heals += 1;
        self.server.healed.notify_all();
    }

    /// Returns the first lines of the requests that have met a fault.
    #[must_use]
    pub fn failed_requests(&self) -> Vec<String> {
        self.server.lock().failed_requests.clone()
    }

    /// Stores an object.
    pub fn put(&self, key: &str, bytes: &[u8]) {
        self.call("PUT", &format!("/{key}"), bytes);
    }

    /// Returns an object, which must exist.
    #[must_use]
    pub fn get(&self, key: &str) -> Vec<u8> {
        self.call("GET", &format!("/{key}"), b"")
    }

    /// Returns the keys of all objects.
    #[must_use]
    pub fn keys(&self) -> Vec<String> {
        let mut keys = Vec::new();
        let mut next = Some(String::new());
        while let Some(query) = next {
            let page = self.call("GET", &format!("?list-type=2{query}"), b"");
            keys.extend(elements(&page, "Key"));
            let token = elements(&page, "NextContinuationToken").pop();
            next = token.map(|token| format!("&continuation-token={token}"));
        }
        keys
    }

    /// Starts a multipart upload, as if its writer then died.
    pub fn abandon_upload(&self, key: &str) {
        self.call("POST", &format!("/{key}?uploads"), b"");
    }

    /// Returns the keys of the unfinished multipart uploads.
    #[must_use]
    pub fn uploads(&self) -> Vec<String> {
        elements(&self.call("GET", "?uploads", b""), "Key")
    }

    /// Sends a request that bypasses all faults and must succeed.
    fn call(&self, method: &str, target: &str, body: &[u8]) -> Vec<u8> {
        let request = Message::request(method, &format!("/{}{target}", self.bucket), body);
        let response = self.server.execute(request).expect("reach the S3 server");
        let status = response.word(1);
        let body = String::from_utf8_lossy(&response.body);
        assert!(
            status.starts_with('2'),
            "{method} {target}: {status} {body}"
        );
        response.body
    }
}

impl Server {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no thread of the server panics")
    }

    fn serve(&self, stream: &TcpStream) -> io::Result<()> {
        let mut reader = BufReader::new(stream);
        let mut request = Message::read_head(&mut reader)?;
        let authorization = request.header("authorization").unwrap_or_default();
        let summary = format!("{} {authorization}", request.line);
        let fault = self.meet_fault(&request.line, &summary);
        let length = request.content_length();
        if fault == Some(S3Fault::Disconnect) && length > 0 {
            return io::copy(&mut reader.take(length / 2), &mut io::sink()).map(drop);
        }
        request.body = vec![0; usize::try_from(length).map_err(io::Error::other)?];
        reader.read_exact(&mut request.body)?;
        let is_head = request.word(0) == "HEAD";
        let is_known = summary.contains(S3::KEY) || summary.contains(S3::OTHER_KEY);
        let mut response = match fault {
            Some(S3Fault::Unavailable) => Message::error(503, "SlowDown"),
            Some(S3Fault::Expired) => Message::error(400, "ExpiredToken"),
            _ if request.path().starts_with("/latest/") => metadata(&request.path()),
            _ if !is_known => Message::error(403, "InvalidAccessKeyId"),
            _ => self.execute(request)?,
        };
        if is_head {
            response.body.clear();
        } else if fault == Some(S3Fault::Disconnect) {
            response.body.truncate(response.body.len() / 2);
        }
        response.write(stream)
    }

    /// Returns the fault that affects a request, after waiting if it is a stall.
    fn meet_fault(&self, line: &str, summary: &str) -> Option<S3Fault> {
        let mut state = self.lock();
        let (fault, count, _) = state.faults.iter_mut().find(|(_, count, words)| {
            *count > 0 && words.split(' ').all(|word| summary.contains(word))
        })?;
        *count -= 1;
        let fault = *fault;
        let num_heals = state.num_heals;
        state.failed_requests.push(line.to_owned());
        let is_stalled =
            |state: &mut State| fault == S3Fault::Stall && state.num_heals == num_heals;
        drop(self.healed.wait_while(state, is_stalled));
        Some(fault)
    }

    fn execute(&self, request: Message) -> io::Result<Message> {
        match std::env::var(REAL_SERVER_ENV_VAR) {
            Ok(address) => request.forward(&address),
            Err(_) => Ok(self.lock().memory.handle(request)),
        }
    }
}

/// Answers as the instance metadata service does. The credentials are always due for a refresh.
fn metadata(path: &str) -> Message {
    let credentials = serde_json::json!({
        "AccessKeyId": S3::OTHER_KEY,
        "SecretAccessKey": S3::SECRET,
        "Token": "",
        "Expiration": "2025-01-01T00:00:00Z",
    });
    if path.ends_with("/role") {
        Message::response(200, credentials.to_string())
    } else {
        Message::response(200, "role")
    }
}

/// Returns the contents of all non-empty XML elements with this name.
fn elements(xml: &[u8], name: &str) -> Vec<String> {
    let xml = String::from_utf8_lossy(xml);
    let open = format!("<{name}>");
    let contents = xml
        .split(&open)
        .skip(1)
        .filter_map(|rest| rest.split('<').next());
    contents
        .filter(|content| !content.is_empty())
        .map(str::to_owned)
        .collect()
}
