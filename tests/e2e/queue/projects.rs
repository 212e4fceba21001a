//! The names of submissions from several projects, and of several commands from one project.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};

use muster_tests::Cluster;
use serde_json::Value;

use super::{assert_fails, cluster_with_slots, read, show};

/// Creates a project whose script appends its arguments and its array index to the file `runs`.
fn create_project(cluster: &Cluster, project: &str) {
    let folder = cluster.sandbox.path().join(project);
    fs::create_dir(&folder).unwrap();
    fs::write(
        folder.join("train.sh"),
        "echo \"$1$MUSTER_ARRAY_INDEX\" >> runs",
    )
    .unwrap();
    let job = "program = { command = ['sh', 'train.sh', 'file'] }";
    fs::write(folder.join("job.toml"), job).unwrap();
}

fn command_in(cluster: &Cluster, project: &str, line: &str) -> Command {
    let mut command = cluster.sandbox.muster();
    command.env("MUSTER_COORDINATOR", cluster.address());
    command.current_dir(cluster.sandbox.path().join(project));
    command.args(line.split_whitespace());
    command
}

/// Runs a command that must succeed. Returns the jobs in its JSON output, and its messages.
#[track_caller]
fn run_in(cluster: &Cluster, project: &str, line: &str) -> (Vec<String>, String) {
    let output = command_in(cluster, project, line).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    (
        job_names(&output.stdout),
        String::from_utf8(output.stderr).unwrap(),
    )
}

fn job_names(output: &[u8]) -> Vec<String> {
    let lines = String::from_utf8_lossy(output);
    let objects = lines
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    objects
        .filter_map(|it| Some(it["job"].as_str()?.to_owned()))
        .collect()
}

#[test]
fn each_project_reaches_its_own_job_by_a_shared_name() {
    let cluster = &cluster_with_slots(1);
    for (project, job) in [
        ("cats", "sh"),
        ("dogs", "sh-2"),
        ("cats", "sh"),
        ("dogs", "sh-2"),
    ] {
        if !cluster.sandbox.path().join(project).exists() {
            create_project(cluster, project);
        }
        assert_eq!(
            run_in(cluster, project, "submit --json -- sh train.sh a").0,
            [job]
        );
        assert_eq!(run_in(cluster, project, "wait sh --json").0, [job]);
    }
    assert_eq!(read(cluster, "dogs/runs"), "a\na\n");
    let (jobs, messages) = run_in(cluster, ".", "wait sh --json");
    assert_eq!(jobs, ["sh"]);
    assert!(messages.contains("/cats"), "{messages}");

    for flags in ["", "--fresh"] {
        let line = format!("submit --name sh {flags} -- sh train.sh a");
        assert_fails(
            &command_in(cluster, "dogs", &line).output().unwrap(),
            2,
            "/cats",
        );
    }
    assert_eq!(run_in(cluster, "dogs", "download sh --json").0, ["sh-2"]);
    fs::rename(
        cluster.sandbox.path().join("dogs"),
        cluster.sandbox.path().join("wolves"),
    )
    .unwrap();
    assert_eq!(run_in(cluster, "wolves", "show sh --json").0, ["sh-2"]);
    assert_eq!(
        run_in(cluster, "wolves", "submit --json -- sh train.sh a").0,
        ["sh-2"]
    );
    run_in(cluster, "wolves", "wait sh");
    run_in(cluster, "wolves", "rm sh --yes");
    assert_eq!(run_in(cluster, ".", "ps --json").0, ["sh"]);

    run_in(cluster, "wolves", "submit --take-over -- sh train.sh a");
    assert!(
        show(cluster, "sh")["project"]
            .as_str()
            .unwrap()
            .ends_with("/wolves")
    );
}

#[test]
fn projects_local_run_comes_before_another_projects_job() {
    let cluster = &cluster_with_slots(1);
    create_project(cluster, "cats");
    create_project(cluster, "dogs");
    run_in(cluster, "cats", "submit --hold --name t -- sh train.sh a");
    run_in(cluster, "dogs", "run --name t -- sh train.sh b");
    let output = command_in(cluster, "dogs", "cancel t").output().unwrap();
    assert_fails(&output, 2, "the local run t is not running");
    for (project, note) in [
        ("dogs", "using your local run"),
        ("cats", "using the cluster's job"),
        (".", "using the cluster's job"),
    ] {
        let (_, messages) = run_in(cluster, project, "show t");
        assert!(messages.contains(note), "{project}: {messages}");
    }
    assert_eq!(show(cluster, "t")["state"], "queued");
}

#[test]
fn unnamed_job_files_in_folders_with_one_name_are_two_jobs() {
    let cluster = &cluster_with_slots(1);
    for (parent, job) in [("a", "net"), ("b", "net-2")] {
        fs::create_dir(cluster.sandbox.path().join(parent)).unwrap();
        create_project(cluster, &format!("{parent}/net"));
        let line = format!("submit --json {parent}/net/job.toml");
        for _ in 0..2 {
            assert_eq!(run_in(cluster, ".", &line).0, [job]);
        }
    }
}

#[test]
fn concurrent_unnamed_commands_and_arrays_each_get_a_name() {
    let cluster = &cluster_with_slots(4);
    create_project(cluster, "p");
    let lines = [
        "-- sh train.sh a",
        "-- sh train.sh b",
        "-- sh train.sh c",
        "--array 0-2 -- sh train.sh d",
        "--array 1-3 -- sh train.sh e",
        "--array 2 -- sh train.sh f",
    ];
    let children = lines.map(|line| {
        let mut command = command_in(cluster, "p", &format!("submit --json {line}"));
        command.stdout(Stdio::piped()).spawn().unwrap()
    });
    let jobs = children.map(|child| job_names(&child.wait_with_output().unwrap().stdout));
    assert_eq!(BTreeSet::from_iter(jobs.concat()).len(), 10, "{jobs:?}");
    for job in jobs.concat() {
        run_in(cluster, "p", &format!("wait {job}"));
    }
    let runs = read(cluster, "p/runs");
    let mut runs: Vec<&str> = runs.lines().collect();
    runs.sort_unstable();
    assert_eq!(runs.join(" "), "a b c d0 d1 d2 e1 e2 e3 f2");

    // The same array keeps its completed jobs, and says that they have not run the edit.
    fs::write(cluster.sandbox.path().join("p/train.sh"), "true").unwrap();
    let (again, messages) = run_in(cluster, "p", &format!("submit --json {}", lines[4]));
    assert_eq!(again, jobs[4]);
    assert!(messages.contains("before train.sh changed"), "{messages}");
}
