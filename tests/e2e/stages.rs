//! Pipeline parallelism and the partition planner. `phases/partitioned.rs` covers rank failures.
//!
//! A partition is the layout of a model across ranks: whole (replicated), segments (sharded into 32
//! fixed slices) or pipeline stages. A job's `history` number increases at each rollback.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::time::Duration;

use muster_tests::{
    Cluster, ControlGroup, Sandbox, Signal, TrainCommand, TrainOutcome, baseline_hashes,
    eventually, parse_hashes,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const TIMEOUT: Duration = Duration::from_secs(90);
const JOB: &str = "digits";
const GPT_JOB: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/gpt2/job.toml");

fn train(sandbox: &Sandbox, job: &str, num_ranks: u32, settings: &str) -> TrainOutcome {
    let train = sandbox.train(job).workers(num_ranks).arg("--fresh");
    settings
        .split_whitespace()
        .fold(train, TrainCommand::set)
        .start()
        .finish()
}

/// The model has tied embeddings, a clipped gradient that spans several norm blocks, and dropout.
#[test]
fn gpt_results_are_identical_for_any_partition() {
    let sandbox = Sandbox::new(BINARY);
    let small_model = "model.width=64 model.context=16 model.dropout=0.1 data.holdout=0.02 train.global_batch_size=7 \
                 train.logical_shards=7 train.steps=4 schedule.warmup_steps=1";
    let unpartitioned = train(&sandbox, GPT_JOB, 1, small_model);
    for (num_ranks, partition, name) in [
        (2, "stages", "2 stages"),
        (5, "stages workers.stages=2", "2 pipelines of 2 or 3 stages"),
        (
            4,
            "stages workers.stages=4 workers.redundancy=none",
            "4 stages",
        ),
        (3, "stages workers.stages=1", "1 stage"),
        (3, "segments", "segments"),
    ] {
        let partitioned = train(
            &sandbox,
            GPT_JOB,
            num_ranks,
            &format!("{small_model} workers.partition={partition}"),
        );
        partitioned.assert_completed(&sandbox, name);
        assert_eq!(
            partitioned.events_of_kind("partition").next().unwrap()["name"],
            name
        );
        assert_eq!(partitioned.hashes(), unpartitioned.hashes(), "{name}");
        assert_eq!(
            partitioned.final_event()["metrics"],
            unpartitioned.final_event()["metrics"],
            "{name}"
        );
        let curves = |run: &TrainOutcome| -> Vec<_> {
            run.events_of_kind("step")
                .map(|step| {
                    ["loss", "grad_norm", "grad_digest", "sample_digest"]
                        .map(|key| step.get(key).expect(key).clone())
                })
                .collect()
        };
        assert_eq!(curves(&partitioned), curves(&unpartitioned), "{name}");
    }
}

#[test]
fn nan_gradient_is_reported_the_same_with_and_without_stages() {
    let sandbox = Sandbox::new(BINARY);
    let [unpartitioned, pipelined] = ["whole", "stages"].map(|partition| {
        let settings = format!(
            "optimizer.learning_rate=1e6 model.hidden=[16,16] workers.partition={partition}"
        );
        let outcome = train(&sandbox, "small.toml", 2, &settings);
        assert_eq!(outcome.state(), "failed");
        // Either rank may report first, so strip the prefix that names it.
        outcome.final_event()["reason"]
            .as_str()
            .unwrap()
            .split_once(": ")
            .unwrap()
            .1
            .to_owned()
    });
    assert_eq!(pipelined, unpartitioned);
}

fn wait_for(cluster: &Cluster, label: &str, predicate: impl Fn(&Value) -> bool) -> Value {
    eventually(TIMEOUT, label, || {
        Some(cluster.json(&["show", JOB, "--json"])).filter(&predicate)
    })
}

/// Waits until a world with `size` ranks has run some steps.
fn wait_for_world_steps(cluster: &Cluster, size: usize) -> Value {
    wait_for(cluster, "steps of a world", |job| {
        let first = job["worlds"]
            .as_array()
            .and_then(|worlds| worlds.last()?["first_step"].as_u64());
        job["partition"]["ranks"].as_array().map(Vec::len) == Some(size)
            && job["step"].as_u64() > first.map(|first| first + 1)
    })
}

#[test]
fn scaled_world_is_repartitioned() {
    let mut cluster = Cluster::new(BINARY);
    cluster.start_worker("a", 4);
    let model = ["model.hidden=[96,96,96]", "schedule.kind=constant"];
    let stages = [
        "workers.partition=stages",
        "workers.stages=2",
        "train.steps=1000000",
    ];
    cluster.submit("small.toml", &[&model[..], &stages].concat());
    for (size, name) in [
        (4, "2 pipelines of 2 stages"),
        (3, "3 stages"),
        (4, "2 pipelines of 2 stages"),
    ] {
        assert!(
            cluster
                .run(&["scale", JOB, &size.to_string()])
                .status
                .success()
        );
        assert_eq!(
            wait_for_world_steps(&cluster, size)["partition"]["name"],
            name
        );
    }
    let show_output = cluster.run_ok(&["show", JOB]);
    assert!(
        show_output.contains(
            "partition: 2 pipelines of 2 stages (the only layout that the job allows: about "
        ),
        "{show_output}"
    );
    assert!(cluster.run(&["cancel", JOB]).status.success());
    let job = wait_for(&cluster, "the job to be cancelled", |job| {
        job["state"] == "cancelled"
    });
    assert_eq!(job["history"], 1);
    let steps = format!("train.steps={}", job["step"]);
    assert_eq!(
        parse_hashes(&cluster.events_of_kind(JOB, "finished")[0]),
        baseline_hashes(BINARY, "small.toml", &[model[0], model[1], &steps])
    );
    assert!(cluster.run(&["ledger", JOB, "--verify"]).status.success());
}

/// A model with 39 MB of parameters. With a redundant copy of its state, it fits on three ranks of
/// 245 MB each, but not on two.
const LARGE_MODEL: [&str; 5] = [
    "model.hidden=[800,800,800,800,800,800,800,800,800,800,800,800,800,800,800,800]",
    "train.global_batch_size=4",
    "train.logical_shards=4",
    "data.holdout=0.01",
    "workers.partition=auto",
];

/// Kills a rank and drains its worker, so that no process can replace it.
fn remove_first_rank(cluster: &Cluster, job: &Value) {
    let rank = &job["ranks"][0];
    assert!(
        cluster
            .run(&["drain", rank["worker"].as_str().unwrap()])
            .status
            .success()
    );
    cluster.sandbox.kill(
        u32::try_from(rank["pid"].as_u64().unwrap()).unwrap(),
        Signal::KILL,
    );
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn too_few_ranks_for_the_model_keep_their_state_and_wait() {
    let groups: Option<Vec<_>> = (0..4).map(|_| ControlGroup::new(245_000_000)).collect();
    let Some(groups) = groups else { return };
    let mut cluster = Cluster::new(BINARY);
    let start = |cluster: &mut Cluster, number: usize| {
        let pid = cluster.start_worker(&format!("w{number}"), 1);
        fs::write(groups[number].procs_file(), pid.to_string()).unwrap();
    };
    let is_waiting = |job: &Value| {
        job["reason"].as_str().unwrap().contains(
            "2 of 3 required ranks are available and keep their state; the model does not fit \
                 in memory",
        )
    };
    start(&mut cluster, 0);
    start(&mut cluster, 1);
    cluster.wait_for_workers(2);
    cluster.submit("small.toml", &LARGE_MODEL);
    wait_for(&cluster, "the job to wait for a third rank", is_waiting);
    start(&mut cluster, 2);
    let job = wait_for_world_steps(&cluster, 3);

    remove_first_rank(&cluster, &job);
    wait_for(
        &cluster,
        "the job to wait for a third rank again",
        is_waiting,
    );
    start(&mut cluster, 3);
    wait_for(&cluster, "the next world", |next| {
        next["generation"] != job["generation"]
    });
    let job = wait_for_world_steps(&cluster, 3);

    // The remaining ranks can still write a checkpoint.
    remove_first_rank(&cluster, &job);
    let waiting = wait_for(&cluster, "the job to wait once more", is_waiting);
    assert!(cluster.run(&["cancel", JOB]).status.success());
    let cancelled_job = wait_for(&cluster, "the end", |job| job["state"] == "cancelled");
    assert_eq!(cancelled_job["history"], 1);
    let lost = cluster.events_of_kind(JOB, "lost");
    assert_eq!(lost.len(), 2, "no rank ran out of memory: {lost:#?}");
    assert!(
        cancelled_job["checkpoints"][0]["step"].as_u64() >= waiting["step"].as_u64(),
        "{cancelled_job:#}"
    );
}

#[test]
fn checkpoint_with_missing_segment_is_reported_and_previous_one_is_used() {
    let sandbox = Sandbox::new(BINARY);
    let steps = "train.steps=40";
    let job = || {
        sandbox
            .train("small.toml")
            .workers(2)
            .set(steps)
            .set("checkpoint.every_steps=10")
            .set("workers.partition=stages")
    };
    let first = job().start_and_interrupt(15).finish();
    let last = first.events_of_kind("checkpoint").last().unwrap();
    let name = format!("step-{:08}-segment.07-", last["step"].as_u64().unwrap());
    let mut files = fs::read_dir(last["path"].as_str().unwrap())
        .unwrap()
        .map(Result::unwrap);
    fs::remove_file(
        files
            .find(|file| file.file_name().to_string_lossy().starts_with(&name))
            .unwrap()
            .path(),
    )
    .unwrap();
    let second = job().start().finish();
    let damaged = second.events_of_kind("damaged").next().unwrap();
    assert!(
        damaged["reason"].as_str().unwrap().contains(&name),
        "{damaged}"
    );
    assert_eq!(
        second.hashes(),
        baseline_hashes(BINARY, "small.toml", &[steps])
    );
}

#[test]
fn plan_shows_placement_or_suggests_a_configuration_that_fits() {
    let sandbox = Sandbox::new(BINARY);
    let plan = |options: &str| {
        let large = LARGE_MODEL.iter().flat_map(|setting| ["--set", setting]);
        let output = sandbox
            .muster()
            .args(["plan", "small.toml"])
            .args(large)
            .args(options.split(' '))
            .output()
            .unwrap();
        (
            output.status.code().unwrap(),
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        )
    };
    for (options, code, expected) in [
        (
            "--nproc 2 --memory 4GB --link 1Mbit --set workers.redundancy=none",
            0,
            "ranks for 2 stages:",
        ),
        (
            "--nproc 3 --memory 237MB --json",
            0,
            "\"fits\":true,\"name\":\"segments\"",
        ),
        (
            "--nproc 2 --memory 237MB",
            1,
            "it would fit on 3 ranks with this much memory each",
        ),
        ("--gpu-memory 1MB", 1, "available on the GPU of rank 0"),
        ("--memory lots", 2, "such as 16GB"),
        (
            "--set workers.stages=2",
            2,
            "stages requires partition = \"stages\"",
        ),
        (
            "--set workers.redundancy=full",
            2,
            "set redundancy = \"shadow\"",
        ),
        (
            "--set workers.partition=stages --set workers.stages=18",
            2,
            "the 17 sections",
        ),
    ] {
        let (exit_code, output_text) = plan(options);
        assert!(
            exit_code == code && output_text.contains(expected),
            "{options}: {exit_code}: {output_text}"
        );
    }
    // Planning for 77 GB of state must not allocate it.
    let huge_model =
        "--set model.layers=32 --set model.width=4096 --nproc 4 --memory 128GB --gpu-memory 80GB";
    let output = sandbox
        .muster()
        .args(["plan", GPT_JOB])
        .args(huge_model.split(' '))
        .output()
        .unwrap();
    assert!(
        output.stdout.starts_with(b"parameters: 25.78 GB"),
        "{output:?}"
    );
    assert!(
        !sandbox.state_dir().join("train").exists(),
        "nothing has run"
    );
}
