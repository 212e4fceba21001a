//! Data and pretrained models that a worker does not have: uploads, stale copies and full caches.
//! `urls` covers inputs in a bucket.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

mod urls;

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use muster_tests::{Cluster, Network, Sandbox, baseline_hashes};

use crate::image_folders::add_images;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const DATA: &str = "digits.csv.gz";
const SHORT: &str = "train.epochs=2";

const IMAGE_JOB: &str = "name = \"images\"\nmodel.family = \"cnn\"\ndata.source = \"pictures\"\n\
                         train = { global_batch_size = 4, logical_shards = 2, steps = 4 }\n";

/// Fine-tunes the model that `model.from` is set to.
const TUNING_JOB: &str = "name = \"tuned\"\ndata.source = \"digits.csv.gz\"\ntrain.steps = 4\n";

/// Returns a command's stdout and stderr, after checking its exit code.
#[track_caller]
fn text(output: &Output, code: i32) -> String {
    let text = String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(code), "{text}");
    text
}

/// Submits a job, and returns the command's output.
#[track_caller]
fn submit(cluster: &Cluster, arguments: &[&str]) -> String {
    text(&cluster.run(&[&["submit"][..], arguments].concat()), 0)
}

/// Trains a job on this machine, and returns its final hashes.
#[track_caller]
fn train(sandbox: &Sandbox, job: &str, settings: &[&str]) -> [String; 3] {
    let command = sandbox.train(job).workers(1);
    let command = settings
        .iter()
        .fold(command, |command, key| command.set(key));
    let outcome = command.start().finish();
    assert!(outcome.status.success(), "{}", outcome.stderr);
    outcome.hashes()
}

/// Starts a worker with an empty cache, which therefore lacks the samples that `submit` cached.
fn start_worker(cluster: &mut Cluster, name: &str, devices: u32) {
    let cache = cluster.sandbox.path().join(format!("cache-{name}"));
    let variable = ("MUSTER_CACHE".to_owned(), cache.display().to_string());
    cluster.environment.push(variable);
    cluster.start_worker(name, devices);
}

/// Like [`start_worker`], for a worker that sees an empty file system of 16 KiB at `folder`.
fn start_worker_with_small_disk(cluster: &mut Cluster, name: &str, folder: &Path) {
    let sandbox = &cluster.sandbox;
    fs::create_dir_all(folder).unwrap();
    let script = "mount -t tmpfs -o size=16k disk \"$0\" && exec \"$@\"";
    let mut command = Command::new("unshare");
    (command.args(["--mount", "sh", "-c", script]).arg(folder))
        .args([BINARY, "worker", "--devices=1", "--name", name])
        .args(["--join", &cluster.address])
        .args(["--host", &cluster.machine(name).ip(), "--state"])
        .arg(sandbox.state_dir().join(name))
        .env("MUSTER_STATE", sandbox.state_dir())
        .env("XDG_CONFIG_HOME", sandbox.path().join("config"))
        .env("MUSTER_CACHE", sandbox.path().join(format!("cache-{name}")))
        .stdout(Stdio::null());
    cluster.spawn(name, &mut command);
}

/// Waits until a job has failed, and returns the reason.
#[track_caller]
fn failure(cluster: &Cluster, job: &str) -> String {
    text(&cluster.run(&["wait", job]), 1);
    let finished = cluster.events_of_kind(job, "finished").pop().unwrap();
    finished["reason"].as_str().unwrap().to_owned()
}

#[test]
fn workers_fetch_data_that_is_missing_or_stale() {
    let mut cluster = Cluster::new(BINARY);
    let data = cluster.sandbox.path().join(DATA);
    let copy = data.with_file_name("copy.csv.gz");
    fs::copy(&data, &copy).unwrap();
    let output = submit(&cluster, &["small.toml", "--set", SHORT]);
    assert!(
        output.contains(&format!("sent data.source {}", data.display())),
        "{output}"
    );
    // With another scale, this job cannot use the samples that the first one caches.
    let scale = "data.scale=8";
    let stale = [
        "small.toml",
        "--set=name=stale",
        "--set=data.source=copy.csv.gz",
    ];
    let output = submit(
        &cluster,
        &[&stale[..], &["--set", SHORT, "--set", scale]].concat(),
    );
    assert!(
        !output.contains("sent data"),
        "the cluster has it: {output}"
    );
    fs::remove_file(data).unwrap();
    fs::write(&copy, "1,2,0\n3,4,1\n").unwrap();
    start_worker(&mut cluster, "a", 2);
    let expected = |settings: &[&str]| baseline_hashes(BINARY, "small.toml", settings);
    assert_eq!(cluster.hashes("digits"), expected(&[SHORT]));
    assert_eq!(cluster.hashes("stale"), expected(&[SHORT, scale]));
    assert_eq!(fs::read(copy).unwrap(), b"1,2,0\n3,4,1\n");
}

#[test]
fn worker_fetches_an_image_folder() {
    let mut cluster = Cluster::new(BINARY);
    let pictures = add_images(&cluster.sandbox);
    fs::write(pictures.join("notes.txt"), vec![b'x'; 2_000_000]).unwrap();
    fs::write(cluster.sandbox.path().join("images.toml"), IMAGE_JOB).unwrap();
    let reference = Sandbox::new(BINARY);
    add_images(&reference);
    fs::write(reference.path().join("images.toml"), IMAGE_JOB).unwrap();
    // Only the images count towards the limit.
    let output = submit(&cluster, &["images.toml", "--max-data-size=1MB"]);
    assert!(output.contains("sent data.source"), "{output}");
    fs::remove_dir_all(pictures).unwrap();
    start_worker(&mut cluster, "a", 1);
    assert_eq!(
        cluster.hashes("images"),
        train(&reference, "images.toml", &[])
    );
}

#[test]
fn worker_fetches_a_parquet_folder() {
    let mut cluster = Cluster::new(BINARY);
    let reference = Sandbox::new(BINARY);
    let job = "name = 'houses'\nmodel.family = 'mlp'\ntrain.steps = 2\n\
               data = { source = 'parts', label = 'price', parser_version = 4 }\n";
    for root in [cluster.sandbox.path(), reference.path()] {
        for partition in ["parts/year=2023", "parts/year=2024"] {
            let part = include_bytes!("../../ml/tables/testdata/houses.parquet");
            fs::create_dir_all(root.join(partition)).unwrap();
            fs::write(root.join(partition).join("0.parquet"), part).unwrap();
        }
        fs::write(root.join("houses.toml"), job).unwrap();
    }
    let output = submit(&cluster, &["houses.toml"]);
    assert!(output.contains("parts: 80 rows"), "{output}");
    fs::remove_dir_all(cluster.sandbox.path().join("parts")).unwrap();
    start_worker(&mut cluster, "a", 1);
    assert_eq!(
        cluster.hashes("houses"),
        train(&reference, "houses.toml", &[])
    );
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn worker_fetches_a_pretrained_model() {
    let mut cluster = Cluster::new(BINARY);
    let reference = Sandbox::new(BINARY);
    let [file, folder] = ["m.safetensors", "saved"].map(|name| reference.path().join(name));
    train(
        &reference,
        "small.toml",
        &[SHORT, "checkpoint.folder=saved"],
    );
    text(
        &reference
            .muster()
            .args(["export", "digits"])
            .arg(&file)
            .output()
            .unwrap(),
        0,
    );
    let job = reference.path().join("tuned.toml");
    fs::write(&job, TUNING_JOB).unwrap();
    let expected = train(&reference, "tuned.toml", &["model.from=m.safetensors"]);
    let mut runs = fs::read_dir(&folder)
        .unwrap()
        .map(|run| run.unwrap().path());
    let checkpoints = runs.find(|run| run.is_dir()).unwrap();
    for (name, model) in [("of-file", &file), ("of-folder", &checkpoints)] {
        let from = format!("--set=model.from={}", model.display());
        let name = format!("--set=name={name}");
        let output = submit(&cluster, &[job.to_str().unwrap(), &name, &from]);
        assert!(output.contains("sent model.from"), "{output}");
    }
    fs::write(file, "stale").unwrap();
    fs::remove_dir_all(folder).unwrap();
    start_worker(&mut cluster, "a", 1);
    assert_eq!(cluster.hashes("of-file"), expected);
    assert_eq!(cluster.hashes("of-folder"), expected);
}

#[test]
fn job_fails_if_no_machine_has_data_that_was_not_sent() {
    let mut cluster = Cluster::new(BINARY);
    let sweep = "--set=train.seed=1,2";
    let output = submit(&cluster, &["small.toml", "--max-data-size=10KB", sweep]);
    assert_eq!(output.matches("not sending").count(), 1, "{output}");
    fs::write(cluster.sandbox.path().join(DATA), "1,2,0\n").unwrap();
    start_worker(&mut cluster, "a", 1);
    let reason = failure(&cluster, "digits-seed-1");
    assert!(reason.contains("digits.csv.gz has BLAKE3"), "{reason}");
}

#[test]
fn job_whose_data_was_not_sent_runs_where_the_data_is() {
    let Some(network) = Network::enter("job_whose_data_was_not_sent_runs_where_the_data_is") else {
        return;
    };
    let mut cluster = Cluster::on_machines(BINARY, network, &["coordinator", "a", "b"]);
    cluster.start_coordinator();
    let folder = cluster.sandbox.path().join("private");
    start_worker_with_small_disk(&mut cluster, "a", &folder);
    start_worker(&mut cluster, "b", 1);
    cluster.wait_for_workers(2);
    fs::rename(cluster.sandbox.path().join(DATA), folder.join(DATA)).unwrap();
    let source = format!("--set=data.source=private/{DATA}");
    submit(
        &cluster,
        &[
            "small.toml",
            "--set",
            SHORT,
            &source,
            "--max-data-size=10KB",
        ],
    );
    assert_eq!(
        cluster.hashes("digits"),
        baseline_hashes(BINARY, "small.toml", &[SHORT])
    );
    let lost = cluster.events_of_kind("digits", "lost");
    let is_missing = |event: &serde_json::Value| {
        event["worker"] == "a" && event.to_string().contains("could not read data file")
    };
    assert!(lost.iter().any(is_missing), "{lost:?}");
}

#[test]
fn train_on_hosts_sends_its_data() {
    let Some(_network) = Network::enter("train_on_hosts_sends_its_data") else {
        return;
    };
    let sandbox = Sandbox::new(BINARY);
    let root = sandbox.path();
    fs::create_dir(root.join("private")).unwrap();
    fs::rename(root.join(DATA), root.join("private").join(DATA)).unwrap();
    // A fake `ssh` to a machine on which the data's folder and the cache are empty.
    let ssh = format!(
        "#!/bin/sh\nexport MUSTER_CACHE={0}/cache-a\n\
         exec unshare --mount sh -c 'mount -t tmpfs disk {0}/private && exec sh'",
        root.display()
    );
    fs::write(root.join("ssh"), ssh).unwrap();
    fs::set_permissions(root.join("ssh"), fs::Permissions::from_mode(0o700)).unwrap();
    let path = format!("{}:{}", root.display(), std::env::var("PATH").unwrap());
    let outcome = (sandbox.train("small.toml").workers(2).arg("--hosts=a"))
        .set(SHORT)
        .set("workers.min=2")
        .set(&format!("data.source=private/{DATA}"))
        .env("PATH", &path)
        .env("SSH_CONNECTION", "127.0.0.1 1 127.0.0.1 22")
        .start()
        .finish();
    assert!(outcome.status.success(), "{}", outcome.stderr);
    assert_eq!(
        outcome.hashes(),
        baseline_hashes(BINARY, "small.toml", &[SHORT])
    );
    assert!(root.join("cache-a/files-0/inputs").is_dir());
}

#[test]
fn full_cache_disk_is_named_as_the_cause() {
    let Some(network) = Network::enter("full_cache_disk_is_named_as_the_cause") else {
        return;
    };
    let mut cluster = Cluster::on_machines(BINARY, network, &["coordinator", "a"]);
    cluster.start_coordinator();
    submit(&cluster, &["small.toml", "--set", SHORT]);
    fs::remove_file(cluster.sandbox.path().join(DATA)).unwrap();
    let cache = cluster.sandbox.path().join("cache-a");
    start_worker_with_small_disk(&mut cluster, "a", &cache);
    let reason = failure(&cluster, "digits");
    for part in [DATA, "cache-a", "is full", "MUSTER_CACHE"] {
        assert!(reason.contains(part), "{reason}");
    }
}
