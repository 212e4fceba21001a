//! Tests of network partitions, using network namespaces. The tests cover a world that temporarily
//! loses its coordinator, ranks that cannot reach each other, and a world that reconnects after it
//! has been replaced.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use muster_tests::{
    Cluster, Failpoints, Network, SHORT_DETECT, baseline_hashes, eventually, list_processes,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const JOB: &str = "digits";
const STEPS: u64 = 300;
const TIMEOUT: Duration = Duration::from_secs(90);

/// The partitioned coordinator's `detect_ms`, longer than most process stalls on a busy machine.
const DETECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The step after which the network is partitioned. `FINAL_PAUSE_STEP` pauses the job until the
/// test is done.
const PARTITION_STEP: u64 = 40;
const FINAL_PAUSE_STEP: u64 = 250;

fn steps_setting() -> String {
    format!("train.steps={STEPS}")
}

/// A committed checkpoint, with the bytes of its files.
#[derive(PartialEq, Eq)]
struct Checkpoint {
    history: u64,
    step: u64,
    files: Vec<(String, Vec<u8>)>,
}

impl std::fmt::Debug for Checkpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "step {} of history {}", self.step, self.history)
    }
}

struct Fixture {
    cluster: Cluster,
    failpoints: Failpoints,
    /// Job settings, other than the step count, that affect the results.
    settings: Vec<&'static str>,
}

impl Fixture {
    /// Starts a coordinator and these workers, each on its own machine.
    fn new(network: Network, workers: &[&str], coordinator: &[&str]) -> Self {
        let names = [&["coordinator"], workers].concat();
        let mut cluster = Cluster::on_machines(BINARY, network, &names);
        let failpoints = Failpoints::bind(Network::HOST);
        let (name, value) = failpoints.env_var();
        cluster.environment = vec![(name.to_owned(), value)];
        cluster.start_coordinator_with(coordinator);
        for worker in workers {
            cluster.start_worker_as(worker, worker, &["--threads", "1"]);
        }
        Self {
            cluster,
            failpoints,
            settings: Vec::new(),
        }
    }

    fn submit(&self, min: u32, max: u32) {
        let min = format!("workers.min={min}");
        let max = format!("workers.max={max}");
        let overrides = [
            &steps_setting()[..],
            &min,
            &max,
            "checkpoint.every_steps=50",
        ];
        let overrides = [&overrides[..], &self.settings].concat();
        self.cluster.submit("small.toml", &overrides);
    }

    fn show(&self) -> Value {
        self.cluster.json(&["show", JOB, "--json"])
    }

    fn events_of_kind(&self, kind: &str) -> Vec<Value> {
        self.cluster.events_of_kind(JOB, kind)
    }

    /// Returns the steps reported under a history id, which increases at each rollback.
    fn steps(&self, history: u64) -> Vec<u64> {
        let mut events = self.events_of_kind("step");
        events.retain(|event| event["history"] == history);
        let steps = events.iter().filter_map(|event| event["step"].as_u64());
        steps.collect()
    }

    /// Returns the number of steps that a process has applied, based on its failpoints.
    fn num_applied_steps(&self, process: u64) -> u64 {
        let points = self.failpoints.reached_points().into_iter();
        let updates = points.filter(|point| point.process == process && point.name == "updated");
        updates.map(|point| point.step + 1).max().unwrap_or(0)
    }

    fn newest_checkpoint(&self) -> Option<Checkpoint> {
        let job = self.show();
        let newest = job["checkpoints"].as_array()?.last()?.clone();
        let folder = PathBuf::from(newest["folder"].as_str()?);
        let files = newest["files"].as_array()?.iter();
        let files = files.map(|file| {
            let name = file["name"].as_str().unwrap();
            (name.to_owned(), std::fs::read(folder.join(name)).unwrap())
        });
        Some(Checkpoint {
            history: newest["history"].as_u64()?,
            step: newest["step"].as_u64()?,
            files: files.collect(),
        })
    }

    fn pids_of(&self, processes: [u64; 2]) -> Vec<u32> {
        let points = self.failpoints.reached_points().into_iter();
        let matching = points.filter(|point| processes.contains(&point.process));
        matching.map(|point| point.pid).collect()
    }

    fn finish(&self) {
        self.failpoints.close();
        let steps = steps_setting();
        let settings = [&[&steps[..]][..], &self.settings].concat();
        let expected = baseline_hashes(BINARY, "small.toml", &settings);
        assert_eq!(self.cluster.hashes(JOB), expected);
        let ledger = self.cluster.run_ok(&["ledger", JOB, "--verify"]);
        assert!(
            ledger.contains(&format!("verified up to step {STEPS}")),
            "{ledger}"
        );
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn ranks_continue_while_partitioned_from_coordinator_and_report_later() {
    let name = "ranks_continue_while_partitioned_from_coordinator_and_report_later";
    let Some(network) = Network::enter(name) else {
        return;
    };
    let detect_ms = DETECT_TIMEOUT.as_millis().to_string();
    let mut fixture = Fixture::new(network, &["a", "b"], &["--detect-ms", &detect_ms]);
    // One shard per rank, so that no shard moves while a rank is paused.
    fixture.settings = vec!["train.logical_shards=2", "workers.max=2"];
    let [pause, final_pause] =
        [PARTITION_STEP, FINAL_PAUSE_STEP].map(|step| fixture.failpoints.pause_at(0, step));
    fixture.submit(2, 2);
    let paused_rank = pause.wait("a running job", TIMEOUT);
    let coordinator = fixture.cluster.machine("coordinator");
    fixture.cluster.network().cut(coordinator);
    let cut_time = Instant::now();
    let step_at_cut = fixture.num_applied_steps(1);
    drop(paused_rank);
    // Wait longer than the failure timeout, to show that missed heartbeats alone do not evict
    // ranks.
    eventually(TIMEOUT, "steps without a coordinator", || {
        (fixture.num_applied_steps(1) >= step_at_cut + 50
            && cut_time.elapsed() > 3 * DETECT_TIMEOUT)
            .then_some(())
    });
    let steps_during_cut = fixture.num_applied_steps(1) - step_at_cut;
    println!("{steps_during_cut} steps in {:?}", cut_time.elapsed());
    fixture.cluster.network().reconnect(coordinator);
    drop(final_pause);
    fixture.finish();
    assert_eq!(fixture.events_of_kind("generation").len(), 1, "one world");
    assert_eq!(fixture.events_of_kind("lost").len(), 0);
    assert_eq!(fixture.steps(1), (1..=STEPS).collect::<Vec<_>>());
}

/// Cuts links between the machines of a three-rank job. All three can still reach the coordinator.
/// Returns the two workers that the job continues with.
fn survivors_after_cuts(network: Network, cuts: &[(&str, &str)]) -> BTreeSet<String> {
    let fixture = Fixture::new(network, &["a", "b", "c"], &[SHORT_DETECT]);
    fixture.cluster.wait_for_workers(3);
    // All ranks must be at the same step, because a rank that is ahead of all others is never
    // excluded. Only a three-rank world has a rank 2.
    let pause = fixture.failpoints.pause_when(|point| {
        point.rank == 2 && point.step >= PARTITION_STEP && point.name == "reduce"
    });
    fixture.submit(1, 3);
    let paused_rank = pause.wait("a world of three", TIMEOUT);
    let pause_point = paused_rank.point.clone();
    for rank in 0..3 {
        fixture
            .failpoints
            .wait_for("all ranks to reach the same step", TIMEOUT, |point| {
                let is_same_step =
                    (point.generation, point.step) == (pause_point.generation, pause_point.step);
                is_same_step && point.rank == rank && point.name == "reduce"
            });
    }
    for (source, other) in cuts {
        let source = fixture.cluster.machine(source);
        let other = fixture.cluster.machine(other);
        fixture.cluster.network().cut_between(source, other);
    }
    let cut_time = Instant::now();
    let mut paused_rank = Some(paused_rank);
    let label = "steps without one of the ranks";
    let job = fixture.failpoints.step_until(label, TIMEOUT, || {
        drop(paused_rank.take());
        let job = fixture.show();
        (job["world_size"] == 2 && job["step"].as_u64() > Some(pause_point.step)).then_some(job)
    });
    println!(
        "{:?} from the cut to a step with two ranks",
        cut_time.elapsed()
    );
    fixture.finish();
    // Attempts to readmit the excluded worker back off, which limits the number of worlds.
    let worlds = fixture.events_of_kind("generation");
    assert!(worlds.len() < 20, "{worlds:#?}");
    assert_eq!(fixture.show()["history"], 1, "no rollback");
    assert_eq!(fixture.steps(1), (1..=STEPS).collect::<Vec<_>>());
    let ranks = job["ranks"].as_array().unwrap().iter();
    let workers = ranks.map(|rank| rank["worker"].as_str().unwrap().to_owned());
    workers.collect()
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn one_of_two_mutually_unreachable_ranks_is_excluded() {
    let name = "one_of_two_mutually_unreachable_ranks_is_excluded";
    let Some(network) = Network::enter(name) else {
        return;
    };
    let survivors = survivors_after_cuts(network, &[("b", "c")]);
    assert!(survivors.contains("a"), "{survivors:?}: a reaches both");
}

#[test]
fn rank_unreachable_from_both_peers_is_excluded() {
    let name = "rank_unreachable_from_both_peers_is_excluded";
    let Some(network) = Network::enter(name) else {
        return;
    };
    // Isolate the lowest rank, because the tie-break between two ranks excludes the higher one.
    let survivors = survivors_after_cuts(network, &[("a", "b"), ("a", "c")]);
    assert_eq!(survivors, ["b", "c"].map(str::to_owned).into());
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn checkpoint_from_abandoned_world_is_rejected() {
    let name = "checkpoint_from_abandoned_world_is_rejected";
    let Some(network) = Network::enter(name) else {
        return;
    };
    let fixture = Fixture::new(
        network,
        &["a", "b", "c"],
        &[SHORT_DETECT, "--fallback-after-ms=2000"],
    );
    fixture.cluster.wait_for_workers(3);
    let _ = fixture.cluster.run_ok(&["drain", "c"]);
    let writer = fixture.failpoints.pause_when(|point| {
        (point.process, point.step) == (1, 200) && point.name == "write params"
    });
    let next = fixture
        .failpoints
        .pause_when(|point| point.process > 2 && point.step == 120 && point.name == "reduce");
    let rank = fixture
        .failpoints
        .pause_when(|point| point.step == 60 && point.name == "reduce");
    fixture.submit(1, 2);
    let rank = rank.wait("a step after the first checkpoint", TIMEOUT);
    let first = eventually(TIMEOUT, "a checkpoint", || fixture.newest_checkpoint());
    let isolated = ["a", "b"].map(|name| fixture.cluster.machine(name));
    let coordinator = fixture.cluster.machine("coordinator");
    for machine in isolated {
        fixture.cluster.network().cut_between(coordinator, machine);
    }
    drop(rank);
    let _ = fixture.cluster.run_ok(&["drain", "c", "--undo"]);
    // The old world is writing a checkpoint for a step that the new world has not reached.
    let writer = writer.wait("the old world's checkpoint", TIMEOUT);
    let next = next.wait("a step of the new world", TIMEOUT);
    let job = fixture.show();
    assert_eq!(job["history"], 2, "{job:#}");
    let committed = eventually(TIMEOUT, "a checkpoint of the new world", || {
        fixture
            .newest_checkpoint()
            .filter(|newest| newest.step == 100)
    });
    assert!(committed.step > first.step && committed.history == 2);
    drop(writer);
    for (process, point_name) in [(1, "written params"), (2, "written optimizer")] {
        fixture
            .failpoints
            .wait_for("the rest of a checkpoint", TIMEOUT, move |point| {
                (point.process, point.step) == (process, 200) && point.name == point_name
            });
    }
    let old_pids = fixture.pids_of([1, 2]);
    for machine in isolated {
        fixture
            .cluster
            .network()
            .reconnect_between(coordinator, machine);
    }
    eventually(TIMEOUT, "the old world's ranks to exit", || {
        let survivors = list_processes(&fixture.cluster.sandbox);
        survivors
            .iter()
            .all(|(pid, _)| !old_pids.contains(pid))
            .then_some(())
    });
    assert_eq!(
        fixture.newest_checkpoint().as_ref(),
        Some(&committed),
        "the old world's checkpoint is rejected"
    );
    drop(next);
    fixture.finish();
    // Files that both worlds wrote are unchanged, and the newest checkpoint belongs to the new
    // history.
    let newest = fixture.newest_checkpoint().unwrap();
    assert_eq!((newest.history, newest.step), (2, STEPS));
    let from_step = first.step + 1;
    assert_eq!(fixture.steps(2), (from_step..=STEPS).collect::<Vec<_>>());
}
