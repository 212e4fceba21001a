//! Network partitions within the coordinators' Raft group, using network namespaces: an isolated
//! leader, and a worker that can reach only a former leader.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::{Duration, Instant};

use muster_tests::{
    Failpoint, Failpoints, Group, Machine, Network, PausedRank, baseline_hashes, eventually,
    parse_hashes,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const JOB: &str = "digits";
const STEPS: u64 = 300;
const TIMEOUT: Duration = Duration::from_secs(90);

/// The step after which a member is partitioned. `FINAL_PAUSE_STEP` pauses the job until the test
/// is done.
const PARTITION_STEP: u64 = 40;
const FINAL_PAUSE_STEP: u64 = 250;

/// The coordinators' `detect_ms`, longer than most process stalls on a busy machine.
const DETECT_TIMEOUT: Duration = Duration::from_secs(5);

/// One shard per rank, so that no shard moves while a rank is paused.
const SHARDS_SETTING: &str = "train.logical_shards=2";

fn steps_setting() -> String {
    format!("train.steps={STEPS}")
}

struct Fixture {
    group: Group,
    failpoints: Failpoints,
}

impl Fixture {
    /// Starts three coordinators and two workers, each on its own machine.
    fn new(network: Network) -> Self {
        let workers = ["a", "b"];
        let mut group = Group::on_machines(BINARY, network, 3, &workers);
        let detect_ms = DETECT_TIMEOUT.as_millis().to_string();
        group.settings = vec!["--detect-ms".to_owned(), detect_ms];
        let failpoints = Failpoints::bind(Network::HOST);
        let (name, value) = failpoints.env_var();
        group.cluster.environment = vec![(name.to_owned(), value)];
        group.start_all();
        for worker in workers {
            let cluster = &mut group.cluster;
            cluster.start_worker_as(worker, worker, &["--threads", "1"]);
        }
        Self { group, failpoints }
    }

    /// Submits a two-rank job, and waits until it is paused after step [`PARTITION_STEP`]. Returns
    /// the paused rank and the failpoint after step [`FINAL_PAUSE_STEP`].
    fn submit(&self) -> (PausedRank, Failpoint<'_>) {
        let [cut, final_pause] =
            [PARTITION_STEP, FINAL_PAUSE_STEP].map(|step| self.failpoints.pause_at(0, step));
        let overrides = [
            &steps_setting()[..],
            SHARDS_SETTING,
            "workers.min=2",
            "workers.max=2",
        ];
        self.group.cluster.submit("small.toml", &overrides);
        (cut.wait("a running job", TIMEOUT), final_pause)
    }

    fn show(&self) -> Value {
        self.group.cluster.json(&["show", JOB, "--json"])
    }

    /// Checks that a partitioned former leader causes no election when it reconnects.
    fn assert_rejoins_without_election(
        &self,
        old_leader: u64,
        cut: impl Fn(),
        reconnect: impl Fn(),
    ) {
        let mut is_cut = true;
        let (leader, ()) = self.group.with_stable_leader(|_| {
            if !std::mem::take(&mut is_cut) {
                cut();
                self.wait_for_step_down(old_leader);
            }
            reconnect();
            self.group.wait_until_applied(&[1, 2, 3]);
        });
        assert_ne!(leader, old_leader);
    }

    /// Waits until a partitioned member knows that it has lost leadership.
    fn wait_for_step_down(&self, old_leader: u64) {
        eventually(TIMEOUT, "the leader to step down", || {
            let status = self
                .group
                .run_on_member(old_leader, &["coordinator", "status"]);
            let status = String::from_utf8(status.stdout).unwrap();
            status.contains(": no leader,").then_some(())
        });
    }

    /// Returns the number of steps that a process has applied, based on its failpoints.
    fn num_applied_steps(&self, process: u64) -> u64 {
        let points = self.failpoints.reached_points().into_iter();
        let updates = points.filter(|point| point.process == process && point.name == "updated");
        updates.map(|point| point.step + 1).max().unwrap_or(0)
    }

    /// Returns a member's local view of the jobs, whether or not it is the leader.
    fn stale_jobs(&self, id: u64) -> Vec<Value> {
        let output = self.group.run_on_member(id, &["ps", "--stale", "--json"]);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{stderr}");
        let stdout = String::from_utf8(output.stdout).unwrap();
        let jobs = stdout
            .lines()
            .map(|line| serde_json::from_str(line).unwrap());
        jobs.collect()
    }

    /// Checks that the job finishes in one world with fault-free results, and that all members
    /// agree.
    fn finish(&self) {
        self.failpoints.close();
        let cluster = &self.group.cluster;
        assert!(cluster.run_ok(&["wait", JOB]).contains("completed"));
        let events = cluster.events(JOB);
        let events_of_kind = |kind: &str| -> Vec<&Value> {
            let events = events.iter();
            events.filter(|event| event["event"] == kind).collect()
        };
        assert_eq!(events_of_kind("generation").len(), 1, "one world");
        assert_eq!(events_of_kind("lost").len(), 0);
        let reported_steps = events_of_kind("step").into_iter();
        let reported_steps: Vec<u64> = reported_steps
            .map(|step| step["step"].as_u64().unwrap())
            .collect();
        assert_eq!(reported_steps, (1..=STEPS).collect::<Vec<_>>());
        let expected = baseline_hashes(
            BINARY,
            "small.toml",
            &[&steps_setting()[..], SHARDS_SETTING, "workers.max=2"],
        );
        assert_eq!(parse_hashes(events_of_kind("finished")[0]), expected);
        // The leader may still record copies of the checkpoints, so compare one log position.
        let jobs = eventually(TIMEOUT, "the members' views at one log position", || {
            let committed = || Some(self.group.status()?["committed"].clone());
            let before = committed()?;
            self.group.wait_until_applied(&[1, 2, 3]);
            let jobs = [1, 2, 3].map(|id| self.stale_jobs(id));
            (committed()? == before).then_some(jobs)
        });
        assert_eq!(jobs[0], jobs[1]);
        assert_eq!(jobs[1], jobs[2]);
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn isolated_leader_rejects_consistent_reads_while_majority_continues() {
    let name = "isolated_leader_rejects_consistent_reads_while_majority_continues";
    let Some(network) = Network::enter(name) else {
        return;
    };
    let fixture = Fixture::new(network);
    let (paused_rank, final_pause) = fixture.submit();
    let old_leader = fixture.group.leader();
    let cluster = &fixture.group.cluster;
    let machine = fixture.group.machine(old_leader);
    cluster.network().cut(machine);
    let cut = Instant::now();
    drop(paused_rank);
    let _ = fixture.group.leader_other_than(old_leader);
    println!("{:?} from the cut to another leader", cut.elapsed());
    eventually(TIMEOUT, "the new leader to record steps", || {
        (fixture.show()["step"].as_u64()? > PARTITION_STEP + 20).then_some(())
    });
    println!("{:?} from the cut to newly recorded steps", cut.elapsed());
    assert_eq!(
        fixture.show()["state"],
        "running",
        "the leader was partitioned mid-job"
    );
    // The majority continues without the old leader, and commits this job.
    cluster.submit("mlp.toml", &["workers.min=8", "workers.max=8"]);

    let read = fixture
        .group
        .run_expecting_rejection(old_leader, 10, &["show", JOB]);
    let stderr = String::from_utf8(read.stderr).unwrap();
    assert_eq!(read.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("majority"), "{stderr}");
    let write = fixture
        .group
        .run_expecting_rejection(old_leader, 2, &["submit", "mlp.toml"]);
    assert_eq!(
        write.status.code(),
        Some(2),
        "the old leader accepts no writes"
    );
    let stale_jobs = fixture.stale_jobs(old_leader);
    assert_eq!(
        stale_jobs.len(),
        1,
        "the old leader has only its stale state: {stale_jobs:#?}"
    );
    assert_eq!(stale_jobs[0]["job"], JOB);
    fixture.wait_for_step_down(old_leader);

    let cut = || cluster.network().cut(machine);
    fixture
        .assert_rejoins_without_election(old_leader, cut, || cluster.network().reconnect(machine));
    drop(final_pause);
    assert_eq!(fixture.stale_jobs(old_leader).len(), 2);
    // Only the leader reports why a queued job is waiting, so the views differ until this job is
    // cancelled.
    let _ = cluster.run_ok(&["cancel", "digits-mlp"]);
    fixture.finish();
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn worker_reaching_only_former_leader_keeps_its_ranks_in_the_world() {
    let name = "worker_reaching_only_former_leader_keeps_its_ranks_in_the_world";
    let Some(network) = Network::enter(name) else {
        return;
    };
    let fixture = Fixture::new(network);
    let (paused_rank, final_pause) = fixture.submit();
    let old_leader = fixture.group.leader();
    let network = fixture.group.cluster.network();
    let others = fixture
        .group
        .ids()
        .into_iter()
        .filter(|id| *id != old_leader);
    let others: Vec<Machine> = others.map(|id| fixture.group.machine(id)).collect();
    let isolated = [
        fixture.group.machine(old_leader),
        fixture.group.cluster.machine("a"),
    ];
    let links_from = |source: Machine| others.iter().map(move |other| (source, *other));
    let links: Vec<(Machine, Machine)> = isolated.into_iter().flat_map(links_from).collect();
    let cut = || {
        for (source, other) in &links {
            network.cut_between(*source, *other);
        }
    };
    let reconnect = || {
        for (source, other) in &links {
            network.reconnect_between(*source, *other);
        }
    };
    cut();
    let cut_time = Instant::now();
    drop(paused_rank);
    let _ = fixture.group.leader_other_than(old_leader);
    // Wait longer than the failure timeout, to show that missed heartbeats alone do not evict
    // ranks.
    eventually(TIMEOUT, "steps while one worker is partitioned", || {
        let has_advanced =
            [1, 2].map(|process| fixture.num_applied_steps(process) >= PARTITION_STEP + 50);
        (has_advanced == [true, true] && cut_time.elapsed() > 3 * DETECT_TIMEOUT).then_some(())
    });
    let expected = [(Some("a"), Some(false)), (Some("b"), Some(true))];
    eventually(TIMEOUT, "exactly one connected worker", || {
        let nodes = fixture.group.cluster.run_ok(&["nodes", "--json"]);
        let nodes: Vec<Value> = nodes
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        let connected = nodes
            .iter()
            .map(|node| (node["worker"].as_str(), node["connected"].as_bool()));
        let connected: Vec<_> = connected.collect();
        (connected == expected).then_some(())
    });
    let job = fixture.show();
    assert_eq!(job["generation"], 1, "no second world is created");
    assert_eq!(job["state"], "running", "{job:#}");
    fixture.assert_rejoins_without_election(old_leader, cut, reconnect);
    drop(final_pause);
    fixture.finish();
}

#[test]
fn leadership_moves_to_a_member_that_most_workers_reach() {
    let name = "leadership_moves_to_a_member_that_most_workers_reach";
    let Some(network) = Network::enter(name) else {
        return;
    };
    let Fixture { group, .. } = &Fixture::new(network);
    let cluster = &group.cluster;
    cluster.wait_for_workers(2);
    let cut = |member, worker| {
        (cluster.network()).cut_between(group.machine(member), cluster.machine(worker));
    };
    // With one worker on each side, no other member is better, so the status reports the problem.
    let first = group.leader();
    cut(first, "a");
    eventually(TIMEOUT, "a report of the stranded worker", || {
        // The leader may have changed since, if it stalled.
        if group.leader() != first {
            let _ = cluster.run(&["coordinator", "transfer", &first.to_string()]);
        }
        let status = cluster.run(&["coordinator", "status"]);
        let is_reported = String::from_utf8_lossy(&status.stdout).contains("not the leader: a;");
        is_reported.then(|| assert_eq!(status.status.code(), Some(3)))
    });
    cut(first, "b");
    assert_ne!(group.leader_other_than(first), first);
    cluster.wait_for_workers(2);
    assert_eq!(
        group.status().unwrap()["stranded_workers"],
        Value::Array(Vec::new())
    );
}
