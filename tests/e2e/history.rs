//! Answers about long jobs and about many jobs read only what they show. These tests check what is
//! sent and read; `benches/history.py` measures the time.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs::{self, File};

use muster_tests::Sandbox;
use serde_json::Value;

use crate::dashboard::{http_get, next_event, request};
use crate::up::LocalCluster;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");

fn start(sandbox: &Sandbox) -> LocalCluster<'_> {
    LocalCluster::start_with_command(sandbox.muster(), sandbox, &[])
}

fn submit_command(cluster: &LocalCluster<'_>, sandbox: &Sandbox, name: &str, job: &str) {
    let folder = sandbox.path().join(name);
    fs::create_dir(&folder).unwrap();
    fs::write(folder.join("job.toml"), format!("name = '{name}'\n{job}")).unwrap();
    cluster.run_ok(&["submit", &format!("{name}/job.toml")]);
}

fn names(update: &Value) -> Vec<&str> {
    let jobs = update["jobs"].as_array().unwrap().iter();
    jobs.map(|job| job["job"].as_str().unwrap()).collect()
}

#[test]
fn page_that_returns_gets_only_the_changes_among_ended_jobs() {
    let sandbox = Sandbox::new(BINARY);
    let cluster = start(&sandbox);
    let url = cluster.ready["dashboard"].as_str().unwrap();
    for name in ["kept", "removed", "waiting"] {
        let job = "program.command = ['true', '--lr=1']\nqueue.hold = true";
        submit_command(&cluster, &sandbox, name, job);
    }
    cluster.run_ok(&["cancel", "kept", "removed"]);
    let open = |since: &str| {
        let mut updates = request(url, "localhost", &format!("/api/updates?since={since}"));
        (
            next_event(&mut updates, "cluster", |it| Some(it.clone())),
            updates,
        )
    };
    let (first, mut updates) = open("");
    assert_eq!(names(&first), ["waiting", "kept", "removed"]);
    cluster.run_ok(&["rm", "removed", "--yes"]);
    next_event(&mut updates, "changes", |it| {
        assert!(!names(it).contains(&"kept"), "{it}");
        (it["gone"]["jobs"][0] == "removed").then_some(())
    });
    let (later, _) = open(first["revision"].as_str().unwrap());
    assert_eq!(names(&later), ["waiting"]);
    assert!(later["adds"] == true && later["gone"]["jobs"][0] == "removed");
    assert_eq!(names(&open("another.1").0), ["waiting", "kept"]);

    let metrics = http_get(url, "/metrics");
    for count in [
        r#"muster_jobs{state="cancelled"} 1"#,
        r#"muster_jobs{state="queued"} 1"#,
    ] {
        assert!(metrics.contains(count), "{metrics}");
    }
    let run: Value = serde_json::from_str(&cluster.run_ok(&["runs", "ke", "--json"])).unwrap();
    assert!(
        run["settings"]["program.command"]
            .to_string()
            .contains("--lr=1"),
        "{run}"
    );
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn tail_is_the_end_of_the_log_on_a_cluster_and_in_a_stored_run() {
    let sandbox = Sandbox::new(BINARY);
    let cluster = start(&sandbox);
    let script = "if [ $RANK = 1 ]; then echo early; touch done; exit; fi; \
        until [ -e done ]; do sleep 0.1; done; seq 20000";
    let job =
        format!("program.command = ['sh', '-c', '{script}']\nworkers = {{ min = 2, max = 2 }}");
    submit_command(&cluster, &sandbox, "count", &job);
    cluster.run_ok(&["wait", "count"]);
    let tail = |rank| cluster.run_ok(&["logs", "count", "--tail=2", "--rank", rank]);
    assert_eq!(tail("0"), "[rank 0] 19999\n[rank 0] 20000\n");
    assert!(tail("1").ends_with("[rank 1] early\n"));
    let whole = cluster.run_ok(&["logs", "count", "--rank=0"]);
    let numbers = whole
        .lines()
        .filter_map(|it| it.strip_prefix("[rank 0] ")?.parse::<u32>().ok());
    assert!(numbers.eq(1..=20_000_u32));

    let output = sandbox
        .train("small.toml")
        .set("train.steps=900")
        .start()
        .finish();
    let name = output.final_event()["job"].as_str().unwrap().to_owned();
    let logs = |options: &[&str]| {
        let mut command = sandbox.muster();
        let output = command
            .args(["logs", &name, "--local"])
            .args(options)
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    for (options, count) in [(&["--events"][..], 3), (&[], 1)] {
        let tail = logs(&[options, &["--tail", &count.to_string()]].concat());
        assert_eq!(tail.lines().count(), count, "{tail}");
        assert!(logs(options).ends_with(&tail), "{tail}");
    }
}

#[test]
fn local_script_is_listed_without_its_log() {
    let sandbox = Sandbox::new(BINARY);
    let run = |arguments: &[&str]| sandbox.muster().args(arguments).output().unwrap();
    assert!(
        run(&["run", "--name=echo", "--", "echo", "--lr=3"])
            .status
            .success()
    );
    fs::remove_dir_all(sandbox.state_dir().join("run/echo/coordinator/log")).unwrap();
    let listed = String::from_utf8(run(&["runs", "--json"]).stdout).unwrap();
    assert!(listed.contains("--lr=3"), "{listed}");
}

#[test]
fn oversized_job_file_is_refused_with_its_size() {
    let sandbox = Sandbox::new(BINARY);
    // Reading this sparse file would take far longer than the test may.
    let file = File::create(sandbox.path().join("large.csv")).unwrap();
    file.set_len(1 << 40).unwrap();
    for command in ["train", "submit"] {
        let output = sandbox
            .muster()
            .args([command, "large.csv"])
            .output()
            .unwrap();
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(
            stderr.contains("too large (1099511627776 bytes)"),
            "{stderr}"
        );
    }
}
