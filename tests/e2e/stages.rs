//! Pipeline parallelism and the partition planner. `phases/partitioned.rs` covers rank failures.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::fs;
use std::time::Duration;

use muster_tests::{
    Cluster, ControlGroup, Finished, Sandbox, Signal, TrainCommand, eventually, hashes_of,
    undisturbed,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const DEADLINE: Duration = Duration::from_secs(90);
const JOB: &str = "digits";
const GPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/gpt2/job.toml");

fn train(sandbox: &Sandbox, job: &str, num_ranks: u32, settings: &str) -> Finished {
    let train = sandbox.train(job).workers(num_ranks).arg("--fresh");
    settings
        .split_whitespace()
        .fold(train, TrainCommand::set)
        .start()
        .finish()
}

/// The model has tied embeddings, gradient clipping with a norm over several blocks, and dropout.
#[test]
fn gpt_results_are_identical_for_any_partition() {
    let sandbox = Sandbox::new(BINARY);
    let small = "model.width=64 model.context=16 model.dropout=0.1 data.holdout=0.02 train.global_batch_size=7 \
                 train.logical_shards=7 train.steps=4 schedule.warmup_steps=1";
    let whole = train(&sandbox, GPT, 1, small);
    for (num_ranks, how, name) in [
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
        let cut = train(
            &sandbox,
            GPT,
            num_ranks,
            &format!("{small} workers.partition={how}"),
        );
        cut.check_completed(&sandbox, name);
        assert_eq!(cut.of_kind("partition").next().unwrap()["name"], name);
        assert_eq!(cut.hashes(), whole.hashes(), "{name}");
        assert_eq!(cut.end()["metrics"], whole.end()["metrics"], "{name}");
        let curves = |run: &Finished| -> Vec<_> {
            run.of_kind("step")
                .map(|step| [step["loss"].clone(), step["grad_norm"].clone()])
                .collect()
        };
        assert_eq!(curves(&cut), curves(&whole), "{name}");
    }
}

#[test]
fn nan_gradient_is_reported_the_same_with_and_without_stages() {
    let sandbox = Sandbox::new(BINARY);
    let [whole, staged] = ["whole", "stages"].map(|partition| {
        let settings = format!(
            "optimizer.learning_rate=1e6 model.hidden=[16,16] workers.partition={partition}"
        );
        let finished = train(&sandbox, "small.toml", 2, &settings);
        assert_eq!(finished.state(), "failed");
        // Either rank may report first, so strip the prefix that names it.
        finished.end()["reason"]
            .as_str()
            .unwrap()
            .split_once(": ")
            .unwrap()
            .1
            .to_owned()
    });
    assert_eq!(staged, whole);
}

fn wait_for(cluster: &Cluster, what: &str, predicate: impl Fn(&Value) -> bool) -> Value {
    eventually(DEADLINE, what, || {
        Some(cluster.json(&["show", JOB, "--json"])).filter(&predicate)
    })
}

/// Waits until a world with `size` ranks has run some steps.
fn wait_for_steps_of(cluster: &Cluster, size: usize) -> Value {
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
    let mut cluster = Cluster::with(BINARY, &["--detect-ms", "10000"]);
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
        assert_eq!(wait_for_steps_of(&cluster, size)["partition"]["name"], name);
    }
    let shown = cluster.text(&["show", JOB]);
    assert!(
        shown.contains(
            "partition: 2 pipelines of 2 stages (the only layout that the job allows: about "
        ),
        "{shown}"
    );
    assert!(cluster.run(&["cancel", JOB]).status.success());
    let job = wait_for(&cluster, "the job to be cancelled", |job| {
        job["state"] == "cancelled"
    });
    assert_eq!(job["history"], 1);
    let steps = format!("train.steps={}", job["step"]);
    assert_eq!(
        hashes_of(&cluster.events_of(JOB, "finished")[0]),
        undisturbed(BINARY, "small.toml", &[model[0], model[1], &steps])
    );
    assert!(cluster.run(&["ledger", JOB, "--verify"]).status.success());
}

/// 39 MB of parameters. With shadows, the model fits on three ranks of 245 MB, but not on two.
const LARGE: [&str; 5] = [
    "model.hidden=[800,800,800,800,800,800,800,800,800,800,800,800,800,800,800,800]",
    "train.global_batch_size=4",
    "train.logical_shards=4",
    "data.holdout=0.01",
    "workers.partition=auto",
];

/// Kills a rank and drains its worker, so that no process can replace it.
fn lose_first_rank(cluster: &Cluster, job: &Value) {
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
fn too_few_ranks_for_the_model_keep_their_state_and_wait() {
    let groups: Option<Vec<_>> = (0..4).map(|_| ControlGroup::new(245_000_000)).collect();
    let Some(groups) = groups else { return };
    let mut cluster = Cluster::with(BINARY, &["--detect-ms", "10000"]);
    let start = |cluster: &mut Cluster, number: usize| {
        let pid = cluster.start_worker(&format!("w{number}"), 1);
        fs::write(groups[number].members(), pid.to_string()).unwrap();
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
    cluster.submit("small.toml", &LARGE);
    wait_for(&cluster, "the job to wait for a third rank", is_waiting);
    start(&mut cluster, 2);
    let job = wait_for_steps_of(&cluster, 3);

    lose_first_rank(&cluster, &job);
    wait_for(
        &cluster,
        "the job to wait for a third rank again",
        is_waiting,
    );
    start(&mut cluster, 3);
    wait_for(&cluster, "the next world", |next| {
        next["generation"] != job["generation"]
    });
    let job = wait_for_steps_of(&cluster, 3);

    // The remaining ranks can still write a checkpoint.
    lose_first_rank(&cluster, &job);
    let waiting = wait_for(&cluster, "the job to wait once more", is_waiting);
    assert!(cluster.run(&["cancel", JOB]).status.success());
    let end = wait_for(&cluster, "the end", |job| job["state"] == "cancelled");
    assert_eq!(end["history"], 1);
    let lost = cluster.events_of(JOB, "lost");
    assert_eq!(lost.len(), 2, "no rank ran out of memory: {lost:#?}");
    assert!(
        end["checkpoints"][0]["step"].as_u64() >= waiting["step"].as_u64(),
        "{end:#}"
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
    let last = first.of_kind("checkpoint").last().unwrap();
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
    let damaged = second.of_kind("damaged").next().unwrap();
    assert!(
        damaged["reason"].as_str().unwrap().contains(&name),
        "{damaged}"
    );
    assert_eq!(second.hashes(), undisturbed(BINARY, "small.toml", &[steps]));
}

#[test]
fn plan_shows_placement_or_what_would_fit() {
    let sandbox = Sandbox::new(BINARY);
    let plan = |options: &str| {
        let large = LARGE.iter().flat_map(|set| ["--set", set]);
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
    for (options, code, words) in [
        (
            "--workers 2 --memory 4GB --link 1Mbit --set workers.redundancy=none",
            0,
            "ranks for 2 stages:",
        ),
        (
            "--workers 3 --memory 237MB --json",
            0,
            "\"fits\":true,\"name\":\"segments\"",
        ),
        (
            "--workers 2 --memory 237MB",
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
        let (found, printed) = plan(options);
        assert!(
            found == code && printed.contains(words),
            "{options}: {found}: {printed}"
        );
    }
    // Planning for 77 GB of state must not allocate it.
    let huge =
        "--set model.layers=32 --set model.width=4096 --workers 4 --memory 128GB --gpu-memory 80GB";
    let output = sandbox
        .muster()
        .args(["plan", GPT])
        .args(huge.split(' '))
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
