//! Network partitions within a coordinator group, using network namespaces: an isolated leader, and
//! a worker that can reach only a former leader.

#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::time::{Duration, Instant};

use muster_tests::{
    Failpoint, Failpoints, Group, HeldRank, Machine, Network, eventually, hashes_of, undisturbed,
};
use serde_json::Value;

const BINARY: &str = env!("CARGO_BIN_EXE_muster");
const JOB: &str = "digits";
const STEPS: u64 = 300;
const DEADLINE: Duration = Duration::from_secs(90);

/// The step after which a member is partitioned. `LAST` holds the job until the test is done.
const CUT: u64 = 40;
const LAST: u64 = 250;

/// The coordinators' `detect_ms`, longer than most process stalls on a busy machine.
const DETECT: Duration = Duration::from_secs(5);

/// One shard per rank, so that no shard moves while a rank is held.
const SHARDS: &str = "train.logical_shards=2";

fn steps() -> String {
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
        let detect_ms = DETECT.as_millis().to_string();
        group.settings = vec!["--detect-ms".to_owned(), detect_ms];
        let failpoints = Failpoints::at(Network::HOST);
        let (name, value) = failpoints.variable();
        group.cluster.environment = vec![(name.to_owned(), value)];
        group.start_all();
        for worker in workers {
            let cluster = &mut group.cluster;
            cluster.start_worker_as(worker, worker, &["--threads", "1"]);
        }
        Self { group, failpoints }
    }

    /// Submits a two-rank job, and waits until it is held after step [`CUT`]. Returns the held rank
    /// and the failpoint after step [`LAST`].
    fn submit(&self) -> (HeldRank, Failpoint<'_>) {
        let [cut, last] = [CUT, LAST].map(|step| self.failpoints.hold_at(0, step));
        let sets = [&steps()[..], SHARDS, "workers.min=2", "workers.max=2"];
        self.group.cluster.submit("small.toml", &sets);
        (cut.wait("a running job", DEADLINE), last)
    }

    fn show(&self) -> Value {
        self.group.cluster.json(&["show", JOB, "--json"])
    }

    /// Checks that a partitioned former leader causes no election when it reconnects.
    fn check_rejoin(&self, old: u64, cut: impl Fn(), reconnect: impl Fn()) {
        let mut is_cut = true;
        let (leader, ()) = self.group.under_one_leader(|_| {
            if !std::mem::take(&mut is_cut) {
                cut();
                self.wait_for_step_down(old);
            }
            reconnect();
            self.group.wait_until_applied(&[1, 2, 3]);
        });
        assert_ne!(leader, old);
    }

    /// Waits until a partitioned member knows that it has lost leadership.
    fn wait_for_step_down(&self, old: u64) {
        eventually(DEADLINE, "the leader to step down", || {
            let status = self.group.at_member(old, &["coordinator", "status"]);
            let status = String::from_utf8(status.stdout).unwrap();
            status.contains(": no leader,").then_some(())
        });
    }

    /// Returns the number of steps that a process has applied, based on its failpoints.
    fn updated(&self, process: u64) -> u64 {
        let passed = self.failpoints.passed().into_iter();
        let updated = passed.filter(|point| point.process == process && point.place == "updated");
        updated.map(|point| point.step + 1).max().unwrap_or(0)
    }

    /// Returns a member's local view of the jobs, whether or not it is the leader.
    fn stale_jobs(&self, id: u64) -> Vec<Value> {
        let output = self.group.at_member(id, &["ps", "--stale", "--json"]);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{stderr}");
        let stdout = String::from_utf8(output.stdout).unwrap();
        let jobs = stdout
            .lines()
            .map(|line| serde_json::from_str(line).unwrap());
        jobs.collect()
    }

    /// Checks that the job finishes in one world with undisturbed results, and that all members
    /// agree.
    fn finish(&self) {
        let cluster = &self.group.cluster;
        assert!(cluster.text(&["wait", JOB]).contains("completed"));
        let events = cluster.events(JOB);
        let of_kind = |kind: &str| -> Vec<&Value> {
            let events = events.iter();
            events.filter(|event| event["event"] == kind).collect()
        };
        assert_eq!(of_kind("generation").len(), 1, "one world");
        assert_eq!(of_kind("lost").len(), 0);
        let made = of_kind("step").into_iter();
        let made: Vec<u64> = made.map(|step| step["step"].as_u64().unwrap()).collect();
        assert_eq!(made, (1..=STEPS).collect::<Vec<_>>());
        let expected = undisturbed(
            BINARY,
            "small.toml",
            &[&steps()[..], SHARDS, "workers.max=2"],
        );
        assert_eq!(hashes_of(of_kind("finished")[0]), expected);
        self.group.wait_until_applied(&[1, 2, 3]);
        let jobs = [1, 2, 3].map(|id| self.stale_jobs(id));
        assert_eq!(jobs[0], jobs[1]);
        assert_eq!(jobs[1], jobs[2]);
    }
}

#[test]
fn isolated_leader_rejects_consistent_reads_while_majority_continues() {
    let name = "isolated_leader_rejects_consistent_reads_while_majority_continues";
    let Some(network) = Network::enter(name) else {
        return;
    };
    let fixture = Fixture::new(network);
    let (held, last) = fixture.submit();
    let old = fixture.group.leader();
    let cluster = &fixture.group.cluster;
    let machine = fixture.group.machine(old);
    cluster.network().cut(machine);
    let cut = Instant::now();
    drop(held);
    let _ = fixture.group.leader_other_than(old);
    println!("{:?} from the cut to another leader", cut.elapsed());
    eventually(DEADLINE, "the new leader to record steps", || {
        (fixture.show()["step"].as_u64()? > CUT + 20).then_some(())
    });
    println!("{:?} from the cut to newly recorded steps", cut.elapsed());
    assert_eq!(
        fixture.show()["state"],
        "running",
        "the leader was partitioned mid-job"
    );
    // The majority continues without the old leader, and commits this job.
    cluster.submit("mlp.toml", &["workers.min=8", "workers.max=8"]);

    let read = fixture.group.refused_at(old, 10, &["show", JOB]);
    let stderr = String::from_utf8(read.stderr).unwrap();
    assert_eq!(read.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("majority"), "{stderr}");
    let write = fixture.group.refused_at(old, 2, &["submit", "mlp.toml"]);
    assert_eq!(
        write.status.code(),
        Some(2),
        "the old leader accepts no writes"
    );
    let known = fixture.stale_jobs(old);
    assert_eq!(
        known.len(),
        1,
        "the old leader has only its stale state: {known:#?}"
    );
    assert_eq!(known[0]["job"], JOB);
    fixture.wait_for_step_down(old);

    let cut = || cluster.network().cut(machine);
    fixture.check_rejoin(old, cut, || cluster.network().reconnect(machine));
    drop(last);
    assert_eq!(fixture.stale_jobs(old).len(), 2);
    // Only the leader reports why a queued job waits, so the views differ until this job is
    // cancelled.
    let _ = cluster.text(&["cancel", "digits-mlp"]);
    fixture.finish();
}

#[test]
fn worker_reaching_only_former_leader_keeps_its_ranks_in_the_world() {
    let name = "worker_reaching_only_former_leader_keeps_its_ranks_in_the_world";
    let Some(network) = Network::enter(name) else {
        return;
    };
    let fixture = Fixture::new(network);
    let (held, last) = fixture.submit();
    let old = fixture.group.leader();
    let network = fixture.group.cluster.network();
    let others = fixture.group.ids().into_iter().filter(|id| *id != old);
    let others: Vec<Machine> = others.map(|id| fixture.group.machine(id)).collect();
    let away = [
        fixture.group.machine(old),
        fixture.group.cluster.machine("a"),
    ];
    let ends_of = |one: Machine| others.iter().map(move |other| (one, *other));
    let links: Vec<(Machine, Machine)> = away.into_iter().flat_map(ends_of).collect();
    let cut = || {
        for (one, other) in &links {
            network.cut_between(*one, *other);
        }
    };
    let reconnect = || {
        for (one, other) in &links {
            network.reconnect_between(*one, *other);
        }
    };
    cut();
    let since = Instant::now();
    drop(held);
    let _ = fixture.group.leader_other_than(old);
    // Wait longer than the failure timeout, to show that silence alone does not evict ranks.
    eventually(DEADLINE, "steps while one worker is partitioned", || {
        let has_advanced = [1, 2].map(|process| fixture.updated(process) >= CUT + 50);
        (has_advanced == [true, true] && since.elapsed() > 3 * DETECT).then_some(())
    });
    let expected = [(Some("a"), Some(false)), (Some("b"), Some(true))];
    eventually(DEADLINE, "exactly one connected worker", || {
        let nodes = fixture.group.cluster.text(&["nodes", "--json"]);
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
    fixture.check_rejoin(old, cut, reconnect);
    drop(last);
    fixture.finish();
}
