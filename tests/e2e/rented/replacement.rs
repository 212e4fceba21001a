//! Every worker of a running job is destroyed with its disk and replaced, one after another.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use muster_tests::{Network, S3, eventually};
use serde_json::Value;

use super::fleet::{Fleet, SUBMITTER, TIMEOUT};
use super::{EXTENSIBLE, assert_undisturbed};

const ORIGINAL: [&str; 3] = ["w1", "w2", "w3"];
const REPLACEMENTS: [&str; 3] = ["w4", "w5", "w6"];

/// Waits until a job has committed a checkpoint with ranks on exactly these workers.
fn wait_until_training_on(fleet: &Fleet, job: &str, workers: &BTreeSet<&str>) {
    eventually(TIMEOUT, &format!("a checkpoint of {workers:?}"), || {
        let shown = fleet.cluster.json(&["show", job, "--json"]);
        assert!(
            ["queued", "running"].contains(&shown["state"].as_str()?),
            "{shown}"
        );
        let ranks = shown["ranks"].as_array()?.iter();
        let current: BTreeSet<&str> = ranks.filter_map(|rank| rank["worker"].as_str()).collect();
        let newest = shown["checkpoints"].as_array()?.last()?;
        (current == *workers && newest["generation"] == shown["generation"]).then_some(())
    });
}

fn replace_every_worker(fleet: &mut Fleet, job: &str) {
    let mut workers = BTreeSet::from(ORIGINAL);
    wait_until_training_on(fleet, job, &workers);
    for (old, new) in ORIGINAL.into_iter().zip(REPLACEMENTS) {
        fleet.destroy(old);
        fleet.add_worker(new);
        workers.remove(old);
        workers.insert(new);
        wait_until_training_on(fleet, job, &workers);
    }
}

/// Checks that a job never went back to a checkpoint, and applied every step.
fn assert_no_step_lost(fleet: &Fleet, job: &str) -> u64 {
    let events = fleet.cluster.events(job);
    assert!(events.iter().all(|event| event["history"] == 1));
    let is_step = |event: &&Value| event["event"] == "step";
    let steps = events.iter().filter(is_step);
    let steps: Vec<u64> = steps.filter_map(|event| event["step"].as_u64()).collect();
    assert_eq!(steps, Vec::from_iter(1..=steps.len() as u64));
    steps.len() as u64
}

fn replace_workers_of_a_built_in_model(mut fleet: Fleet, settings: &[&str]) {
    ORIGINAL.into_iter().for_each(|name| fleet.add_worker(name));
    let endless = [
        &[
            EXTENSIBLE[0],
            "train.steps=1000000",
            "checkpoint.every_steps=20",
        ],
        settings,
    ]
    .concat();
    fleet.submit("small.toml", &endless);
    replace_every_worker(&mut fleet, "digits");
    let _ = fleet.cluster.run_ok(&["cancel", "digits"]);
    let _ = fleet.cluster.run(&["wait", "digits"]);
    let steps = assert_no_step_lost(&fleet, "digits") + 10;
    let limit = format!("train.steps={steps}");
    fleet.submit("small.toml", &[&[EXTENSIBLE[0], &limit], settings].concat());
    assert_undisturbed(&fleet, steps);
}

/// Runs a Transformers `Trainer`. `PYTHON` must have torch and transformers.
fn replace_workers_of_a_trainer(mut fleet: Fleet, settings: &[&str]) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let python = std::env::var("PYTHON").expect("PYTHON names a Python with transformers");
    // The job takes its time for as long as this file exists.
    let slow = fleet.cluster.sandbox.path().join("slow");
    let variables = [("PYTHONPATH", root.join("python")), ("SLOW", slow.clone())];
    let variables = variables.map(|(name, path)| (name.to_owned(), path.display().to_string()));
    fleet.cluster.environment.extend(variables);
    let project = fleet.disk_of(SUBMITTER).join("project");
    fs::create_dir(&project).unwrap();
    fs::copy(
        root.join("python/tests/adapters/rented_script.py"),
        project.join("train.py"),
    )
    .unwrap();
    fs::copy(root.join("LICENSE"), project.join("text.txt")).unwrap();
    let job = format!(
        "program.command = [{python:?}, 'train.py']\ntrain.logical_shards = 3\n\
         checkpoint.every_steps = 10\n"
    );
    fs::write(project.join("job.toml"), job).unwrap();
    ORIGINAL.into_iter().for_each(|name| fleet.add_worker(name));
    fs::write(&slow, "").unwrap();
    fleet.submit(
        "project/job.toml",
        &[&["name=disturbed"], settings].concat(),
    );
    replace_every_worker(&mut fleet, "disturbed");
    fs::remove_file(&slow).unwrap();
    let hashes = fleet.cluster.hashes("disturbed");
    let steps = assert_no_step_lost(&fleet, "disturbed");
    fleet.run_on(
        SUBMITTER,
        &["download", "disturbed", "--output", "collected"],
    );
    let model = fleet
        .disk_of(SUBMITTER)
        .join("collected/out/model.safetensors");
    assert!(model.is_file());
    fleet.submit("project/job.toml", &["name=undisturbed", "workers.max=1"]);
    assert_eq!(fleet.cluster.hashes("undisturbed"), hashes);
    println!("{steps} steps, none lost; hashes {hashes:?}");
}

/// Starts an S3 server for a fleet, and returns it with the setting that uses it.
fn add_bucket(fleet: &mut Fleet) -> (S3, String) {
    let s3 = S3::bind(Network::HOST);
    fleet.cluster.environment.extend(s3.variables());
    let setting = format!("checkpoint.folder={}", s3.url("checkpoints"));
    (s3, setting)
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn model_survives_the_replacement_of_every_worker_with_a_bucket() {
    let test = "model_survives_the_replacement_of_every_worker_with_a_bucket";
    if let Some(network) = Network::enter(test) {
        let mut fleet = Fleet::new(network, &[]);
        let (s3, setting) = add_bucket(&mut fleet);
        replace_workers_of_a_built_in_model(fleet, &[&setting]);
        assert!(s3.keys().iter().any(|key| key.contains("-params-")));
    }
}

#[test]
#[ignore = "starts a Transformers trainer on each new worker, which takes minutes"]
fn trainer_survives_the_replacement_of_every_worker_with_a_bucket() {
    let test = "trainer_survives_the_replacement_of_every_worker_with_a_bucket";
    if let Some(network) = Network::enter(test) {
        let mut fleet = Fleet::new(network, &["--secure"]);
        let (s3, setting) = add_bucket(&mut fleet);
        replace_workers_of_a_trainer(fleet, &[&setting]);
        assert!(s3.keys().iter().any(|key| key.contains("-params-")));
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn model_survives_the_replacement_of_every_worker_without_a_bucket() {
    let test = "model_survives_the_replacement_of_every_worker_without_a_bucket";
    if let Some(network) = Network::enter(test) {
        replace_workers_of_a_built_in_model(Fleet::new(network, &[]), &[]);
    }
}

#[test]
#[ignore = "starts a Transformers trainer on each new worker, which takes minutes"]
fn trainer_survives_the_replacement_of_every_worker_without_a_bucket() {
    let test = "trainer_survives_the_replacement_of_every_worker_without_a_bucket";
    if let Some(network) = Network::enter(test) {
        replace_workers_of_a_trainer(Fleet::new(network, &["--secure"]), &[]);
    }
}
