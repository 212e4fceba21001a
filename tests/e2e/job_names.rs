//! A name that both a local run and a cluster's job have means the same job to every command.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use muster_tests::{Cluster, ReservedPort, with_default_detect};

/// The start of the line that mentions the local run.
const NOTE: &str = "twin: using the cluster's job";
const NOT_RUNNING: &str = "the local run twin is not running";

/// The local run has 4 steps, and the cluster's job has 6.
const JOB: &str = "small.toml --set=name=twin --set=schedule.warmup_steps=0";

/// Command lines, each with a text that only the cluster's job produces, and one that the local run
/// produces. An empty text is not checked. A command may fail once it has chosen its job.
const COMMANDS: [(&str, &str, &str); 29] = [
    ("show twin --json", r#""step":6"#, r#""step":4"#),
    ("logs twin --events", r#""step":6"#, r#""step":4"#),
    ("ledger twin --verify", "up to step 6", "up to step 4"),
    ("metrics twin", "twin,6,", "twin,4,"),
    ("export twin twin.safetensors", "at step 6", "at step 4"),
    ("predict twin digits.csv.gz", "at step 6", "at step 4"),
    ("evaluate twin digits.csv.gz", "at step 6", "at step 4"),
    ("sample twin", "at step 6", "at step 4"),
    ("diff twin twin", "steps 1..6", "steps 1..4"),
    ("du twin", "", ""),
    ("compare twin twin", "", ""),
    ("plot twin", "", ""),
    ("replay twin --step=2", "", ""),
    ("rewind twin --to=99", "", ""),
    ("fork twin copy --step=99", "", ""),
    ("wait twin", "completed", NOT_RUNNING),
    ("download twin", "", NOT_RUNNING),
    ("cancel twin", "", NOT_RUNNING),
    ("hold twin", "", NOT_RUNNING),
    ("release twin", "", NOT_RUNNING),
    ("update twin --priority=1", "", NOT_RUNNING),
    ("scale twin 1", "", NOT_RUNNING),
    ("job abandon-state twin", "", NOT_RUNNING),
    ("stacks twin", "", NOT_RUNNING),
    ("exec twin", "", NOT_RUNNING),
    ("port-forward twin 0:8888", "", NOT_RUNNING),
    (
        "chaos twin --kill-every=1s",
        "already finished",
        NOT_RUNNING,
    ),
    ("rm twin", "", ""),
    ("show twin --plot", "", ""),
];

/// The commands that take a job's name in the key `model.from`.
const JOB_FILE_COMMANDS: [&str; 3] = ["train", "submit", "plan"];

/// Returns the commands whose usage in the manual has a job.
fn commands_with_a_job() -> Vec<&'static str> {
    let lines = include_str!("../../docs/reference/commands.md").lines();
    let usages = lines.filter_map(|line| line.strip_prefix("Usage: muster "));
    let usages = usages.filter(|usage| usage.contains("JOB"));
    usages.map(|it| it.split_once(" [").unwrap().0).collect()
}

#[test]
fn every_command_means_the_clusters_job_unless_it_gets_local() {
    for command in commands_with_a_job() {
        let is_listed = COMMANDS.iter().any(|(line, ..)| line.starts_with(command));
        assert!(
            is_listed || JOB_FILE_COMMANDS.contains(&command),
            "add `muster {command}` to this test"
        );
    }

    let mut cluster = Cluster::new(env!("CARGO_BIN_EXE_muster"));
    cluster.start_worker("a", 1);
    let run_at = |coordinator: &str, line: &str| {
        let mut command = cluster.sandbox.muster();
        command.env("MUSTER_COORDINATOR", coordinator);
        let output = command
            .args(with_default_detect(line.split(' ')))
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.code(), text)
    };
    let run = |line: &str| run_at(cluster.address(), line).1;
    let run_ok = |line: &str| {
        let (code, text) = run_at(cluster.address(), line);
        assert_eq!(code, Some(0), "{line}: {text}");
        text
    };
    let train = format!("train {JOB} --set=train.steps=4 --nproc=1");
    run_ok(&train);
    run_ok(&format!("submit {JOB} --set=train.steps=6"));
    run_ok("wait twin");

    let check = |line: &str, of_cluster: &str, of_local: &str| {
        let text = run(line);
        assert_eq!(text.matches(NOTE).count(), 1, "{line}: {text}");
        assert!(text.contains(of_cluster), "{line}: {text}");
        let text = run(&format!("{line} --local"));
        assert!(text.contains(of_local), "{line} --local: {text}");
        for other in [NOTE, "unexpected argument", of_cluster] {
            let is_absent = other.is_empty() || !text.contains(other);
            assert!(is_absent, "{line} --local: {text}");
        }
    };
    for (line, of_cluster, of_local) in COMMANDS {
        check(line, of_cluster, of_local);
    }
    for command in JOB_FILE_COMMANDS {
        // A batch with fewer samples than shards ends the command before it creates a job.
        let settings = "--set=model.from=twin --set=train.global_batch_size=1";
        check(&format!("{command} small.toml {settings}"), "", "");
    }

    let unreachable = ReservedPort::any();
    let unreachable = unreachable.address.to_string();
    for line in [
        "rm twin --yes --timeout=1",
        "rewind twin --to=2 --timeout=1",
    ] {
        let (code, text) = run_at(&unreachable, line);
        assert_eq!(code, Some(2), "{line}: {text}");
        assert!(text.contains("pass --local"), "{line}: {text}");
    }
    let (code, text) = run_at(&unreachable, "rm twin --yes --local");
    assert_eq!(code, Some(0), "{text}");
    let text = run_ok("export twin cluster.safetensors");
    assert!(text.contains("at step 6") && !text.contains(NOTE), "{text}");

    run_ok(&train);
    assert!(run_ok("rm twin --yes").contains(NOTE));
    let text = run_ok("export twin local.safetensors");
    assert!(text.contains("at step 4"), "{text}");
    assert!(text.contains("using the local run"), "{text}");
    let text = run("wait twin");
    assert!(text.contains("`muster show twin --local`"), "{text}");
}
