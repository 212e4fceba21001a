//! Checkpoints in S3: resuming from the bucket alone, and stores that are slow, down, corrupt or
//! misconfigured. Each test runs in a network namespace with no route out.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod conformance;
mod requests;

use std::collections::BTreeSet;
use std::time::Duration;

use muster_tests::{
    Cluster, Failpoints, S3, S3Fault, Sandbox, TrainCommand, TrainOutcome, baseline_hashes,
    eventually,
};

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(60);
const SETTINGS: [&str; 4] = [
    "train.steps=120",
    "checkpoint.every_steps=20",
    "checkpoint.keep=2",
    "workers.redundancy=full",
];
const NO_KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", "")];

fn baseline() -> [String; 3] {
    baseline_hashes(BINARY, "small.toml", &SETTINGS[..1])
}

/// Returns the server's variables with some of them replaced.
fn variables(s3: &S3, changes: &[(&str, &str)]) -> Vec<(String, String)> {
    let changes = changes.iter();
    let changes = changes.map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    let all: std::collections::BTreeMap<_, _> = s3.variables().into_iter().chain(changes).collect();
    all.into_iter().collect()
}

/// Returns a section of `~/.aws/credentials`.
fn profile(name: &str, key: &str) -> String {
    let secret = S3::SECRET;
    format!("[{name}]\naws_access_key_id = {key}\naws_secret_access_key = {secret}\n")
}

#[track_caller]
fn assert_contains(text: &str, fragments: &[&str]) {
    for fragment in fragments {
        assert!(text.contains(fragment), "no {fragment:?} in {text:?}");
    }
    assert!(!text.contains(S3::SECRET), "a secret in {text:?}");
}

/// Gives a sandbox's commands access to the server, and a cache of their own.
fn connect(sandbox: &mut Sandbox, s3: &S3, changes: &[(&str, &str)]) {
    let cache = sandbox.path().join("cache").display().to_string();
    let changes = [&[("MUSTER_CACHE", cache.as_str())], changes].concat();
    sandbox.environment = variables(s3, &changes);
}

fn sandbox(s3: &S3, changes: &[(&str, &str)]) -> Sandbox {
    let mut sandbox = Sandbox::new(BINARY);
    connect(&mut sandbox, s3, changes);
    sandbox
}

/// Starts a coordinator that keeps checkpoints under `default/` unless a job names a folder.
fn cluster(s3: &S3) -> Cluster {
    let mut cluster = Cluster::without_processes(BINARY);
    connect(&mut cluster.sandbox, s3, &[]);
    cluster.start_coordinator_with(&["--checkpoints", &s3.url("default/")]);
    cluster
}

fn submit(cluster: &Cluster, settings: &[&str]) -> std::process::Output {
    let mut arguments = vec!["submit", "small.toml"];
    arguments.extend(settings.iter().flat_map(|setting| ["--set", *setting]));
    cluster.run(&arguments)
}

fn train<'a>(sandbox: &'a Sandbox, s3: &S3) -> TrainCommand<'a> {
    let train = sandbox.train("small.toml").workers(2);
    let train = train.set(&format!("checkpoint.folder={}", s3.url("runs")));
    SETTINGS.into_iter().fold(train, TrainCommand::set)
}

/// Returns the steps of the objects whose keys contain `fragment`.
fn steps(s3: &S3, fragment: &str) -> BTreeSet<u64> {
    let keys = s3.keys().into_iter().filter(|key| key.contains(fragment));
    let step = |key: String| key.split_once("step-")?.1.get(..8)?.parse().ok();
    keys.filter_map(step).collect()
}

fn wait_for_description(s3: &S3, step: u64) {
    eventually(TIMEOUT, "a description", || {
        steps(s3, "manifest").range(step..).next().copied()
    });
}

/// Returns the reasons of all events of one kind.
fn reasons(outcome: &TrainOutcome, kind: &str) -> String {
    let events = outcome.events_of_kind(kind);
    events
        .filter_map(|event| event["reason"].as_str())
        .collect()
}

#[track_caller]
fn assert_undisturbed(outcome: &TrainOutcome, sandbox: &Sandbox) {
    outcome.assert_completed(sandbox, "a run with a bucket");
    assert_eq!(outcome.hashes(), baseline());
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn checkpoint_urls_name_buckets_and_not_local_folders() {
    let Some(s3) = S3::enter("checkpoint_urls_name_buckets_and_not_local_folders") else {
        return;
    };
    let mut cluster = cluster(&s3);
    cluster.start_worker("w1", 1);
    let own = format!("checkpoint.folder={}", s3.url("own"));
    for (name, extra) in [("k", "name=k"), ("digits", own.as_str())] {
        cluster.submit("small.toml", &[&SETTINGS[..], &[extra]].concat());
        assert_eq!(cluster.hashes(name), baseline());
    }
    for prefix in ["default/k-", "own/digits-"] {
        let steps = steps(&s3, prefix);
        assert_eq!((steps.len(), steps.last()), (2, Some(&120)), "{prefix}");
    }
    assert_eq!(s3.keys().len(), 2 * 2 * 3, "{:?}", s3.keys());
    let verified = cluster.run_ok(&["ledger", "digits", "--verify"]);
    assert_contains(&verified, &["verified up to step 120"]);
    let replayed = cluster.run_ok(&["replay", "digits", "--step", "120"]);
    assert_contains(&replayed, &["bitwise identical"]);
    let mut find = std::process::Command::new("find");
    let found = find.arg(cluster.sandbox.path()).args(["-name", "s3:"]);
    assert_eq!(String::from_utf8_lossy(&found.output().unwrap().stdout), "");
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn new_cluster_resumes_from_the_bucket_alone() {
    let Some(s3) = S3::enter("new_cluster_resumes_from_the_bucket_alone") else {
        return;
    };
    // The optimizer state is sharded, so each rank writes files of its own.
    let settings = [
        &SETTINGS[..3],
        &["workers.min=2", "workers.redundancy=none"],
    ]
    .concat();
    let mut old = cluster(&s3);
    let failpoints = Failpoints::new();
    let pause = failpoints.pause_at(0, 39);
    old.use_failpoints(&failpoints);
    old.start_worker("w1", 1);
    old.start_worker("w2", 1);
    old.submit("small.toml", &settings);
    let paused_rank = pause.wait("step 39", TIMEOUT);
    wait_for_description(&s3, 20);
    let folder = old.sandbox.path().to_owned();
    drop((old, paused_rank));
    assert!(!folder.exists());

    let mut new = cluster(&s3);
    s3.inject(S3Fault::Expired, usize::MAX, "GET manifest");
    let refused = submit(&new, &settings);
    assert_eq!(refused.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&refused.stderr);
    assert_contains(&stderr, &["expired", "may have a checkpoint", "--fresh"]);
    s3.heal();
    let stdout = submit(&new, &settings).stdout;
    assert_contains(&String::from_utf8_lossy(&stdout), &["resumes from step 20"]);
    new.start_worker("w3", 2);
    assert_eq!(new.hashes("digits"), baseline());
    assert_eq!(new.events_of_kind("digits", "step").len(), 100);
    assert!(steps(&s3, "manifest").contains(&120));

    // The cluster knows the job's checkpoints now, so the submitter needs no access.
    s3.inject(S3Fault::Expired, usize::MAX, "GET");
    let stdout = submit(&new, &settings).stdout;
    assert_contains(&String::from_utf8_lossy(&stdout), &["already finished"]);
}

#[test]
fn stalled_store_does_not_stop_training() {
    let Some(s3) = S3::enter("stalled_store_does_not_stop_training") else {
        return;
    };
    let sandbox = sandbox(&s3, &[("MUSTER_STORE_TIMEOUT", "600")]);
    s3.inject(S3Fault::Stall, usize::MAX, "PUT params");
    let run = train(&sandbox, &s3).start_and_kill(1, 50);
    run.wait_for_step(120, TIMEOUT);
    eventually(TIMEOUT, "a stall", || s3.failed_requests().pop());
    assert_eq!(steps(&s3, "manifest"), BTreeSet::new());
    s3.heal();
    let outcome = run.finish();
    assert_undisturbed(&outcome, &sandbox);
    assert_eq!(outcome.histories().len(), 1);
    assert_eq!(steps(&s3, "manifest").last(), Some(&120));
}

#[test]
fn stalled_description_delays_neither_recovery_nor_training() {
    let Some(s3) = S3::enter("stalled_description_delays_neither_recovery_nor_training") else {
        return;
    };
    let sandbox = sandbox(&s3, &[("MUSTER_STORE_TIMEOUT", "600")]);
    s3.inject(S3Fault::Stall, usize::MAX, "PUT manifest");
    let run = train(&sandbox, &s3).start_and_pause(1, 39, |run, rank| {
        eventually(TIMEOUT, "a stall", || s3.failed_requests().pop());
        run.kill(rank.pid, muster_tests::Signal::KILL);
    });
    run.wait_for_step(120, TIMEOUT);
    assert!(steps(&s3, "params").contains(&20), "nothing is removed yet");
    s3.heal();
    assert_undisturbed(&run.finish(), &sandbox);
    assert_eq!(steps(&s3, "manifest").last(), Some(&120));
    assert_eq!(steps(&s3, "manifest"), steps(&s3, "params"));
}

#[test]
fn run_outlives_its_credentials_and_keeps_its_last_checkpoint() {
    let Some(s3) = S3::enter("run_outlives_its_credentials_and_keeps_its_last_checkpoint") else {
        return;
    };
    let home = tempfile::tempdir().unwrap();
    let file = home.path().join("credentials").display().to_string();
    std::fs::write(&file, profile("default", S3::KEY)).unwrap();
    let changes = [
        NO_KEYS[0],
        NO_KEYS[1],
        ("AWS_SHARED_CREDENTIALS_FILE", &file),
    ];
    let sandbox = sandbox(&s3, &changes);
    let run = train(&sandbox, &s3).set("checkpoint.keep=1");
    let run = run.start_and_pause(0, 39, |_, _| {
        wait_for_description(&s3, 20);
        let key = s3.keys().pop().unwrap();
        let (folder, _) = key.rsplit_once('/').unwrap();
        s3.put(&format!("{folder}/.muster-probe-17-0"), b"probe");
        s3.abandon_upload(&format!(
            "{folder}/step-00000020-params-{:016}.safetensors",
            0
        ));
        s3.inject(S3Fault::Expired, usize::MAX, S3::KEY);
    });
    let is_last = |event: &serde_json::Value| event["event"] == "unwritten" && event["step"] == 120;
    run.wait_for(is_last, TIMEOUT);
    for kind in ["manifest", "params", "optimizer"] {
        assert_eq!(steps(&s3, kind), BTreeSet::from([20]), "{kind}");
    }
    std::fs::write(&file, profile("default", S3::OTHER_KEY)).unwrap();
    let outcome = run.finish();
    assert_undisturbed(&outcome, &sandbox);
    assert_contains(&reasons(&outcome, "unwritten"), &["s3://", "have expired"]);
    assert_eq!(steps(&s3, ""), BTreeSet::from([120]));
    assert_eq!(s3.keys().len(), 3, "{:?}", s3.keys());
    assert_eq!(s3.uploads(), [""; 0]);
}

#[test]
fn corrupt_object_falls_back_to_an_earlier_checkpoint() {
    let Some(s3) = S3::enter("corrupt_object_falls_back_to_an_earlier_checkpoint") else {
        return;
    };
    let first = sandbox(&s3, &[]);
    let stopped = train(&first, &s3).start_and_interrupt(30).finish();
    let step = stopped.final_event()["step"].as_u64().unwrap();
    assert_eq!(steps(&s3, "manifest"), BTreeSet::from([20, step]));
    let name = format!("step-{step:08}-params");
    let key = s3.keys().into_iter().find(|key| key.contains(&name));
    let key = key.unwrap();
    let mut bytes = s3.get(&key);
    *bytes.last_mut().unwrap() ^= 1;
    s3.put(&key, &bytes);

    let second = sandbox(&s3, &[]);
    let outcome = train(&second, &s3).start().finish();
    assert_undisturbed(&outcome, &second);
    assert_contains(&reasons(&outcome, "damaged"), &[&s3.url(&key), "corrupt"]);
    assert_eq!(outcome.steps().len(), 100);

    // With only damaged checkpoints left, the job must not start over unnoticed.
    for key in s3.keys().iter().filter(|key| key.contains("params")) {
        s3.put(key, b"truncated");
    }
    let third = sandbox(&s3, &[]);
    let refused = train(&third, &s3).start().finish();
    assert_eq!(refused.status.code(), Some(1));
    assert_contains(&refused.stderr, &["every checkpoint has a", "--fresh"]);
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn large_checkpoint_is_streamed_and_verified() {
    let Some(s3) = S3::enter("large_checkpoint_is_streamed_and_verified") else {
        return;
    };
    // The parameters take 9 MB, and the optimizer state twice that.
    let model = "model.hidden=[1500, 1500]";
    let run = |folder: &str, steps: u32| {
        let sandbox = sandbox(&s3, &[]);
        let train = sandbox.train("mlp.toml").workers(1).set(model);
        let train = train.set(&format!("checkpoint.folder={}", s3.url(folder)));
        let train = train
            .set("checkpoint.every_steps=2")
            .set("checkpoint.keep=9");
        let train = train
            .set("schedule.kind=constant")
            .set("schedule.warmup_steps=0");
        let outcome = train.set(&format!("train.steps={steps}")).start().finish();
        outcome.assert_completed(&sandbox, "a run with a bucket");
        outcome
    };
    let expected = run("whole", 6).hashes();
    run("resumed", 2);
    s3.inject(S3Fault::Disconnect, 3, "GET optimizer");
    assert_eq!(run("resumed", 4).steps().len(), 2);
    assert!(!s3.failed_requests().is_empty(), "no download was cut");

    let is_newest = |key: &String| key.starts_with("resumed/") && key.contains("00004-optimizer");
    let key = s3.keys().into_iter().find(is_newest).unwrap();
    let mut bytes = s3.get(&key);
    bytes[10 << 20] ^= 1;
    s3.put(&key, &bytes);
    let outcome = run("resumed", 6);
    assert_contains(&reasons(&outcome, "damaged"), &[&s3.url(&key), "corrupt"]);
    // The second run also saved its first step, to have a checkpoint in its own folder.
    assert_eq!((outcome.steps().len(), outcome.hashes()), (3, expected));
}

#[test]
fn unusable_buckets_are_reported_before_the_first_step() {
    let Some(s3) = S3::enter("unusable_buckets_are_reported_before_the_first_step") else {
        return;
    };
    let mut cluster = cluster(&s3);
    let stderr = |arguments: &[&str]| {
        let output = cluster.sandbox.muster().args(arguments).output().unwrap();
        assert!(!output.status.success(), "{arguments:?}");
        String::from_utf8(output.stderr).unwrap()
    };
    let with_password = format!("s3://key:{}@b/x", S3::SECRET);
    let with_query = format!("az://c/x?sig={}", S3::SECRET);
    for (url, problem) in [
        ("ftp://b/x", "unknown URL scheme \"ftp\"; expected s3://"),
        (&with_password, "a password"),
        (&with_query, "a query"),
        ("s3://missing/x", "the bucket does not exist"),
    ] {
        let setting = format!("checkpoint.folder={url}");
        let refused = submit(&cluster, &[&setting]).stderr;
        assert_contains(&String::from_utf8_lossy(&refused), &[problem]);
        assert_contains(
            &stderr(&["train", "small.toml", "--set", &setting]),
            &[problem],
        );
        if !url.contains("missing") {
            let start = ["coordinator", "--listen", "127.0.0.1:0", "--data", "other"];
            let start = [&start[..], &["--checkpoints", url]].concat();
            assert_contains(&stderr(&start), &["--checkpoints", problem]);
        }
    }
    assert_eq!(
        cluster.run_ok(&["ps", "--json"]).matches("digits").count(),
        0
    );

    // Only the worker lacks credentials.
    cluster.environment = variables(&s3, &NO_KEYS);
    cluster.start_worker("w1", 1);
    cluster.submit("small.toml", &SETTINGS);
    eventually(TIMEOUT, "the cause", || {
        let events = cluster.run_ok(&["logs", "digits", "--events"]);
        events.contains("no AWS credentials").then_some(())
    });
    assert_eq!(cluster.events_of_kind("digits", "step").len(), 0);
}
