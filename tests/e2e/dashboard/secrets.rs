//! A viewer finds none of a job's secrets, however the job has received them.

use std::fs;
use std::path::Path;

use muster_tests::{Cluster, eventually};

use super::curl::Site;
use super::{BINARY, TIMEOUT};

/// The start of every planted value.
const PLANTED: &str = "planted";

/// Saves what it has received, and prints it together with its environment.
const SCRIPT: &str =
    r#"echo "$2 $HF_TOKEN $DECLARED $BUCKET_SECRET" > seen; echo "$@"; env; exit 3"#;

fn files_with(folder: &Path, text: &str) -> Vec<String> {
    let entries = muster_storage::archive::list(folder, |_| false).unwrap();
    let has_text = |name: &Path| {
        let bytes = fs::read(folder.join(name)).unwrap_or_default();
        String::from_utf8_lossy(&bytes).contains(text)
    };
    let names = entries.into_iter().map(|(name, _)| name);
    let found = names.filter(|name| has_text(name));
    found.map(|name| name.display().to_string()).collect()
}

#[test]
fn viewer_finds_no_secret() {
    let mut cluster = Cluster::without_processes(BINARY);
    let muster = cluster.sandbox.muster();
    let site = Site::coordinator(&mut cluster, muster, &["--secure"]);
    let mut worker = cluster.sandbox.muster();
    worker.args(["worker", "--run-as=worker", "--join", &cluster.address]);
    worker.env("MUSTER_TOKEN", cluster.token("worker", &[]));
    cluster.spawn("worker", worker.env("BUCKET_SECRET", "planted-bucket"));
    cluster.log_in("dana", "viewer");

    let project = cluster.sandbox.path().join("project");
    fs::create_dir(&project).unwrap();
    fs::write(project.join("main.sh"), SCRIPT).unwrap();
    fs::write(project.join(".env"), "KEY=planted-file").unwrap();
    let submit = |argument: &str| {
        let mut command = cluster.sandbox.muster();
        command
            .current_dir(&project)
            .env("DECLARED", "planted-declared");
        command.args([
            "submit",
            "--name=p",
            "--max-restarts=0",
            "--secret=DECLARED",
        ]);
        command.args([
            "--set=program.variables=HF_TOKEN=planted-variable",
            "--",
            "sh",
            "main.sh",
        ]);
        command.args(["--hf_token", argument, "--eos_token", "ENDOFTEXT"]);
        command.output().unwrap()
    };
    let refusal = submit("planted-first");
    let refusal = String::from_utf8(refusal.stderr).unwrap();
    for expected in [": .env. List each file in .musterignore", "--secret NAME"] {
        assert!(refusal.contains(expected), "{refusal}");
    }
    fs::write(project.join(".musterignore"), ".env\nseen").unwrap();
    for argument in ["planted-first", "planted-second"] {
        assert!(submit(argument).status.success());
        let expected = format!("{argument} planted-variable planted-declared planted-bucket\n");
        eventually(TIMEOUT, "the secrets in the program", || {
            let seen = fs::read_to_string(project.join("seen")).ok();
            seen.filter(|seen| *seen == expected)
        });
        let _ = cluster.run(&["wait", "p"]);
    }

    for (line, expected) in [
        ("show p", "failed"),
        ("show p --json", "--hf_token"),
        ("ps --json", "failed"),
        ("wait p --json", "failed"),
        ("runs --json", "ENDOFTEXT"),
        ("ledger p --json", "generation"),
        ("logs p --events", "generation"),
        ("logs p", "--hf_token *** --eos_token ENDOFTEXT"),
        ("logs p --json", "BUCKET_SECRET=***"),
        ("nodes --json", "devices"),
        ("diff p p --json", ""),
        ("replay p --step 1 --json", ""),
        ("du --json", ""),
    ] {
        let output = cluster.muster_as("dana").args(line.split(' ')).output();
        let output = output.unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!text.contains(PLANTED), "{line}: {text}");
        assert!(text.contains(expected), "{line}: {text}");
    }
    let viewer = cluster.token("viewer", &[]);
    let routes = "/api/cluster /api/timeline /api/usage /api/jobs/p /api/jobs/p/curves \
        /api/jobs/p/settings /metrics";
    for route in routes.split(' ') {
        let response = site.get(route, &viewer);
        assert_eq!(response.status, 200, "{route}");
        let text = response.text();
        assert!(!text.contains(PLANTED), "{route}: {text}");
    }
    for folder in ["events", "logs", "checkpoints", "files"] {
        let folder = cluster.data().join(folder);
        let found = folder.exists().then(|| files_with(&folder, PLANTED));
        assert_eq!(found.unwrap_or_default(), [""; 0], "{}", folder.display());
    }
}
