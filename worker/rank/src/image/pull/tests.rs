//! Pulls from a registry with a quota. One manifest request stands in for Apptainer.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use muster_program::keeper::ExitReason;
use muster_rank_engine::RankError;

use super::attempts::{self, Download};

const QUOTA_ERROR: &str = r#"{"errors":[{"code":"TOOMANYREQUESTS"}]}"#;

/// A registry that serves a manifest until it has counted `quota` requests.
struct Registry {
    address: SocketAddr,
    num_requests: Arc<AtomicUsize>,
    quota: Arc<AtomicUsize>,
}

impl Registry {
    fn start(quota: usize, retry_after_s: Option<u64>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let registry = Self {
            address: listener.local_addr().unwrap(),
            num_requests: Arc::default(),
            quota: Arc::new(quota.into()),
        };
        let num_requests = Arc::clone(&registry.num_requests);
        let quota = Arc::clone(&registry.quota);
        let header = retry_after_s.map_or_else(String::new, |it| format!("Retry-After: {it}\r\n"));
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
                lines.find(String::is_empty);
                let reply = if num_requests.fetch_add(1, SeqCst) < quota.load(SeqCst) {
                    "HTTP/1.1 200 -\r\nConnection: close\r\n\r\n{}".to_owned()
                } else {
                    format!("HTTP/1.1 429 -\r\nConnection: close\r\n{header}\r\n{QUOTA_ERROR}")
                };
                stream.write_all(reply.as_bytes()).unwrap();
            }
        });
        registry
    }

    fn download(&self) -> (ExitReason, String) {
        let mut stream = TcpStream::connect(self.address).unwrap();
        let request = b"GET /v2/app/manifests/latest HTTP/1.1\r\n\r\n";
        stream.write_all(request).unwrap();
        let mut reply = String::new();
        stream.read_to_string(&mut reply).unwrap();
        let exit_code = if reply.ends_with(QUOTA_ERROR) { 255 } else { 0 };
        (ExitReason::Code(exit_code), reply)
    }

    fn pull(
        &self,
        mut download: impl FnMut() -> Download,
        pause: impl FnMut(Duration),
    ) -> Result<(), String> {
        let image = format!("{}/app", self.address).parse().unwrap();
        attempts::run(&image, || Ok(download()), pause).map_err(|error| match error {
            RankError::Failed(message) => message,
            other => panic!("{other:?}"),
        })
    }
}

fn assert_advises_login_or_mirror(message: &str) {
    for expected in ["rate limit", "APPTAINER_DOCKER_USERNAME", "mirror"] {
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn repeated_attempts_look_the_manifest_up_once() {
    let registry = Registry::start(7, None);
    let mut dropped_attempts = 0..5;
    let download = || {
        let download = registry.download();
        let dropped = (ExitReason::Code(255), "unexpected EOF".to_owned());
        Some(dropped_attempts.next().map_or(download, |_| dropped))
    };
    assert_eq!(registry.pull(download, |_| {}), Ok(()));
    assert_eq!(registry.num_requests.load(SeqCst), 7);
}

#[test]
fn machines_wait_as_long_as_the_registry_asks_and_return_at_different_times() {
    let mut pauses = BTreeSet::new();
    for _ in 0..8 {
        let registry = Registry::start(0, Some(100));
        let pause = |pause| {
            pauses.insert(pause);
            registry.quota.store(usize::MAX, SeqCst);
        };
        assert_eq!(registry.pull(|| Some(registry.download()), pause), Ok(()));
        assert_eq!(registry.num_requests.load(SeqCst), 3);
    }
    assert!(pauses.len() > 1, "{pauses:?}");
    assert!(pauses.iter().all(|it| (100..140).contains(&it.as_secs())));
}

#[test]
fn quota_that_lasts_for_hours_fails_the_pull_at_once() {
    for (retry_after_s, expected) in [(21_600, "for the next 360 min"), (u64::MAX, " min")] {
        let registry = Registry::start(0, Some(retry_after_s));
        let pulled = registry.pull(|| Some(registry.download()), |_| panic!("the pull waits"));
        let message = pulled.unwrap_err();
        assert_advises_login_or_mirror(&message);
        assert!(message.contains(expected), "{message}");
    }
}

#[test]
fn quota_that_only_the_download_meets_is_explained() {
    let registry = Registry::start(1, None);
    let pulled = registry.pull(|| Some(registry.download()), |_| {});
    assert_advises_login_or_mirror(&pulled.unwrap_err());
    assert_eq!(registry.num_requests.load(SeqCst), 7);
}

#[test]
fn download_through_a_mirror_ignores_the_quota() {
    let registry = Registry::start(0, Some(21_600));
    let mirror = Registry::start(1, None);
    let pulled = registry.pull(|| Some(mirror.download()), |_| panic!("the pull waits"));
    assert_eq!(pulled, Ok(()));
}
