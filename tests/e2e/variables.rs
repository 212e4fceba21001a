//! Secrets in `program.variables` reach the ranks but no output, and state files are private.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use muster_tests::{Cluster, ReservedPort, Sandbox, eventually};

use crate::dashboard::http_get;

const MUSTER: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);

/// The start of every planted token.
const PLANTED: &str = "planted";

/// Writes a job whose program saves its token in the file `seen`, and then runs `then`.
fn write_job(sandbox: &Sandbox, token: &str, then: &str) -> String {
    let path = sandbox.path().join("job.toml");
    let text = format!(
        "name = 'p'\nworkers.max = 1\n\
         program.command = ['sh', '-c', 'printf $HF_TOKEN > seen; {then}']\n\
         program.variables = ['HF_TOKEN={token}', 'TOKENIZERS_PARALLELISM=false']\n"
    );
    fs::write(&path, text).unwrap();
    path.display().to_string()
}

/// Runs a command, checks that it prints no token, and returns its stdout and stderr.
#[track_caller]
fn run_checked(cluster: &Cluster, arguments: &[&str]) -> String {
    let output = cluster.run(arguments);
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!text.contains(PLANTED), "{arguments:?}: {text}");
    text
}

fn mode(path: &Path) -> u32 {
    fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn token_in_variables_reaches_only_the_ranks() {
    let mut cluster = Cluster::without_processes(MUSTER);
    let port = ReservedPort::any();
    let dashboard = port.address.to_string();
    cluster.start_coordinator_with(&["--dashboard", &dashboard]);
    cluster.start_worker("w", 1);
    let wait_for_token = |token: &str| {
        let seen = cluster.sandbox.path().join("seen");
        eventually(TIMEOUT, "the token in the rank", || {
            fs::read_to_string(&seen).ok().filter(|text| text == token)
        });
    };

    let job = write_job(&cluster.sandbox, "planted1", "exec sleep 600");
    assert!(run_checked(&cluster, &["submit", &job]).contains("--secret HF_TOKEN"));
    wait_for_token("planted1");
    write_job(&cluster.sandbox, "planted2", "exec sleep 600");
    let refusal = run_checked(&cluster, &["submit", &job]);
    assert!(refusal.contains("program.variables changed"), "{refusal}");
    run_checked(&cluster, &["cancel", "p"]);
    run_checked(&cluster, &["wait", "p"]);
    run_checked(&cluster, &["submit", &job]);
    wait_for_token("planted2");
    let other = "program.variables=HF_TOKEN=planted3";
    run_checked(&cluster, &["submit", &job, "--set=name=q", "--set", other]);
    for invalid in ["['HF_TOKEN=planted4', true]", "['planted5']"] {
        let setting = format!("program.variables={invalid}");
        let error = run_checked(&cluster, &["submit", &job, "--set", &setting]);
        assert!(error.contains("--set program.variables"), "{error}");
    }

    for (command, expected) in [
        ("show p", "running"),
        ("show p --json", "HF_TOKEN=blake3:"),
        ("ps --json", "running"),
        ("logs p --events", "HF_TOKEN=blake3:"),
        ("ledger p", "HF_TOKEN=blake3:"),
        ("ledger p --json", "HF_TOKEN=blake3:"),
        ("runs --json", "TOKENIZERS_PARALLELISM=false"),
    ] {
        let text = run_checked(&cluster, &command.split(' ').collect::<Vec<_>>());
        assert!(text.contains(expected), "{command}: {text}");
    }
    run_checked(&cluster, &["runs"]);
    run_checked(&cluster, &["compare", "p", "q"]);
    for route in [
        "/metrics",
        "/api/cluster",
        "/api/timeline",
        "/api/jobs/p",
        "/api/jobs/p/curves",
    ] {
        let response = http_get(&format!("http://{dashboard}"), route);
        assert!(
            response.contains(" 200 OK") && !response.contains(PLANTED),
            "{route}: {response}"
        );
    }
    let data = cluster.data();
    for file in [data.join("events/p.jsonl"), cluster.log_path("coordinator")] {
        let text = fs::read_to_string(file).unwrap();
        assert!(
            text.contains("program.variables was") && !text.contains(PLANTED),
            "{text}"
        );
    }

    let backup = cluster.sandbox.path().join("backup");
    let _ = cluster.run_ok(&["coordinator", "backup", backup.to_str().unwrap()]);
    assert_eq!(
        [mode(&backup), mode(&backup.join("snapshot"))],
        [0o700, 0o600]
    );
    for folder in ["log", "snapshots", "events", "logs", "history"] {
        assert_eq!(mode(&data.join(folder)), 0o700, "{folder}");
    }
    assert_eq!(mode(&data.join("events/p.jsonl")), 0o600);
}

#[test]
fn local_run_restricts_its_state_but_not_the_output_of_its_program() {
    let sandbox = Sandbox::new(MUSTER);
    let folder = sandbox.state_dir().join("run/p");
    fs::create_dir_all(&folder).unwrap();
    fs::set_permissions(&folder, fs::Permissions::from_mode(0o755)).unwrap();
    let job = write_job(&sandbox, "planted1", "true");
    let output = sandbox.muster().args(["train", &job]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(mode(&folder), 0o700);
    assert_eq!(mode(&folder.join("coordinator.log")), 0o600);
    assert_eq!(mode(&sandbox.path().join("seen")), mode(Path::new(&job)));
}
