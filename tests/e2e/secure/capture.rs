//! Records the traffic between a coordinator, a worker and clients, and searches it and every file
//! for a secret.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;

use muster_tests::Cluster;

use super::{AS_TEST_USER, BINARY};

const SECRET: &str = "planted-5f1c9e27d4";

/// One direction of each connection.
type Recordings = Arc<Mutex<Vec<Arc<Mutex<Vec<u8>>>>>>;

/// Starts a proxy to `target`, and returns its address and its recordings.
fn record(target: String) -> (String, Recordings) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let recordings = Recordings::default();
    let all = Arc::clone(&recordings);
    thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(&target) else {
                return;
            };
            for (from, to) in [(&near, &far), (&far, &near)] {
                let mut from = from.try_clone().unwrap();
                let mut to = to.try_clone().unwrap();
                let recording = Arc::<Mutex<Vec<u8>>>::default();
                all.lock().unwrap().push(Arc::clone(&recording));
                thread::spawn(move || {
                    let mut buffer = [0; 8192];
                    while let Ok(len @ 1..) = from.read(&mut buffer) {
                        recording.lock().unwrap().extend(&buffer[..len]);
                        if to.write_all(&buffer[..len]).is_err() {
                            break;
                        }
                    }
                    let _ = to.shutdown(Shutdown::Write);
                });
            }
        }
    });
    (address.to_string(), recordings)
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes
        .windows(text.len())
        .any(|window| window == text.as_bytes())
}

/// Returns the files under `path` that contain `text`.
fn files_with(path: &Path, text: &str) -> Vec<String> {
    if let Ok(entries) = path.read_dir() {
        return entries
            .flat_map(|entry| files_with(&entry.unwrap().path(), text))
            .collect();
    }
    let has_text = path.is_file() && std::fs::read(path).is_ok_and(|bytes| contains(&bytes, text));
    Vec::from_iter(has_text.then(|| path.display().to_string()))
}

#[test]
fn no_secret_or_token_appears_in_traffic_files_or_output() {
    let mut cluster = Cluster::secure(BINARY, &[]);
    let recordings;
    (cluster.address, recordings) = record(cluster.address.clone());
    let token = cluster.token("worker", &[]);
    cluster.start_worker_as(
        "a",
        "a",
        &[&["--token", &token][..], &AS_TEST_USER].concat(),
    );
    // The program proves that it has the value without containing it, prints it, and fails.
    let job = "name = \"leaky\"\nworkers.max = 1\nprogram.command = [\"sh\", \"-c\", \
         \"echo length ${#HF_TOKEN} value $HF_TOKEN; echo $HF_TOKEN >&2; exit 3\"]\n";
    std::fs::write(cluster.sandbox.path().join("leaky.toml"), job).unwrap();
    let mut submit = cluster.sandbox.muster();
    submit.args([
        "submit",
        "leaky.toml",
        "--secret",
        "HF_TOKEN",
        "--coordinator",
        cluster.address(),
    ]);
    let submitted = submit.env("HF_TOKEN", SECRET).output().unwrap();
    assert!(submitted.status.success(), "{submitted:?}");
    let mut output = format!("{submitted:?}");
    let commands = [
        "wait leaky",
        "logs leaky",
        "logs leaky --events",
        "show leaky --json",
        "ps --json",
        "ledger leaky --json",
        "audit",
        "token list --all",
        "coordinator backup backup",
    ];
    for command in commands {
        output += &format!("{:?}", cluster.run(&command.split(' ').collect::<Vec<_>>()));
    }
    assert!(
        output.contains(&format!("length {} value ***", SECRET.len())),
        "{output}"
    );

    let recordings = recordings.lock().unwrap();
    let traffic: Vec<Vec<u8>> = recordings
        .iter()
        .map(|bytes| bytes.lock().unwrap().clone())
        .collect();
    assert!(traffic.len() > 2 * commands.len());
    let token_secret = token.split('.').nth(2).unwrap();
    for text in [SECRET, token_secret] {
        assert!(!output.contains(text), "{output}");
        assert_eq!(files_with(cluster.sandbox.path(), text), [""; 0]);
    }
    for text in [SECRET, token_secret, "leaky"] {
        assert!(!traffic.iter().any(|bytes| contains(bytes, text)), "{text}");
    }
    // The searches do find what is there.
    assert!(!files_with(&cluster.data(), "leaky").is_empty());
    assert!(
        traffic
            .iter()
            .any(|bytes| contains(bytes, ".muster.invalid"))
    );
}
