//! Runs arrays of one-rank scripts on workers where they may fail, with the planner's placements.

use std::collections::BTreeSet;

use muster_cluster::Timeouts;
use muster_cluster::command::{Command, StampedCommand};
use muster_cluster::ids::{Incarnation, WorkerName};
use muster_cluster::state::{ClusterState, OutcomeKind, Phase};

use crate::testing::{node, outcome, submit, worker};
use crate::{Observed, StartFailures, plan};

const TICK_MS: u64 = 250;

/// A job's running time and result.
type Run = (u64, OutcomeKind);

const FAILS: Run = (500, OutcomeKind::Failed);
const WORKS: Run = (25_000, OutcomeKind::Completed);

#[derive(Default)]
struct Cluster {
    state: ClusterState,
    observed: Observed,
    failures: StartFailures,
    now_ms: u64,
    ever_drained: BTreeSet<String>,
}

impl Cluster {
    /// Creates the workers `w0`, `w1` and so on, with one slot each.
    fn new(num_workers: usize) -> Self {
        let mut cluster = Self::default();
        for index in 0..num_workers {
            let worker = worker(&format!("w{index}"));
            let node = node(1, 1, "b1");
            (cluster.observed.connected).insert(worker.clone(), Incarnation(1));
            cluster.apply(Command::RegisterWorker { worker, node });
        }
        cluster
    }

    fn apply(&mut self, command: Command) {
        let stamped = StampedCommand {
            stamp_ms: self.now_ms,
            request: None,
            actor: None,
            command,
        };
        self.state.apply(stamped).unwrap();
    }

    fn submit(&mut self, name: &str, num_jobs: usize, settings: &[&str]) {
        for index in 0..num_jobs {
            let settings = [&["workers.max=1", "program.restarts=0"], settings].concat();
            self.apply(submit(&format!("{name}-{index:02}"), &settings));
        }
    }

    /// Runs until all jobs have ended. `run` takes a worker, a job, and the job's start time.
    fn run(&mut self, run: impl Fn(&str, &str, u64) -> Run) {
        while self.state.num_open_jobs() > 0 {
            self.now_ms += TICK_MS;
            assert!(self.now_ms < 3_600_000, "the queue is stuck");
            for (name, job) in self.state.jobs.clone() {
                let Some(world) = &job.world else { continue };
                let started_ms = job.queue.running_since_ms.unwrap();
                let worker = world.ranks[0].location.worker.as_str();
                let (run_ms, kind) = run(worker, name.as_str(), started_ms);
                if self.now_ms >= started_ms + run_ms {
                    let outcome = outcome(kind, 0);
                    (self.failures).record_end(&job, &outcome, false, self.now_ms);
                    self.apply(Command::Finish {
                        job: name,
                        generation: job.generation,
                        outcome,
                    });
                }
            }
            self.decide();
        }
    }

    fn decide(&mut self) {
        let mut observed = self.observed.clone();
        let suspects = self.failures.decide(&self.state, &observed, self.now_ms);
        observed.leaving = suspects.avoided;
        observed.last_failure_ms = self.failures.last_failure_ms().clone();
        observed.wall_ms = self.now_ms;
        let plan = plan(&self.state, &observed, Timeouts::default(), self.now_ms);
        for command in suspects.command.into_iter().chain(plan.commands) {
            assert!(!matches!(command, Command::StartStandby { .. }));
            self.apply(command);
        }
        let drained = self.state.draining.iter().map(ToString::to_string);
        self.ever_drained.extend(drained);
    }

    fn drained(&self) -> Vec<&str> {
        self.state.draining.iter().map(WorkerName::as_str).collect()
    }

    fn num_failed(&self) -> usize {
        let has_failed = |phase: &Phase| phase.as_str() == "failed";
        let jobs = self.state.jobs.values();
        jobs.filter(|job| has_failed(&job.phase)).count()
    }
}

fn fails_on(bad: &'static [&'static str]) -> impl Fn(&str, &str, u64) -> Run {
    move |worker, _, _| if bad.contains(&worker) { FAILS } else { WORKS }
}

#[test]
fn bad_worker_is_drained_after_three_jobs() {
    for settings in [&["array=a"][..], &[]] {
        let mut cluster = Cluster::new(3);
        cluster.submit("a", 12, settings);
        cluster.run(fails_on(&["w0"]));
        assert_eq!((cluster.drained(), cluster.num_failed()), (vec!["w0"], 3));
        let reason = &cluster.state.auto_drains[&worker("w0")].reason;
        assert!(reason.starts_with("3 jobs in a row failed"), "{reason}");
    }
}

#[test]
fn array_that_runs_one_job_at_a_time_loses_only_one_to_a_bad_worker() {
    let mut cluster = Cluster::new(3);
    cluster.submit("a", 12, &["array=a", "array_limit=1"]);
    cluster.run(fails_on(&["w0"]));
    assert_eq!((cluster.drained(), cluster.num_failed()), (vec![], 1));
}

#[test]
fn job_that_fails_everywhere_drains_nothing_even_if_it_fails_sooner_on_one_worker() {
    for num_workers in 1..=3 {
        let mut cluster = Cluster::new(num_workers);
        cluster.submit("a", 40, &["array=a"]);
        cluster.run(|worker, _, _| match worker {
            "w0" => FAILS,
            _ => (8_000, OutcomeKind::Failed),
        });
        assert_eq!(cluster.ever_drained, BTreeSet::new());
    }
}

#[test]
fn another_command_or_user_is_no_evidence() {
    for setting in ["train.seed=1", "user=bob"] {
        let mut cluster = Cluster::new(2);
        cluster.submit("a", 1, &[setting]);
        cluster.submit("b", 6, &[]);
        cluster.run(|_, job, _| {
            if job == "a-00" {
                (90_000, WORKS.1)
            } else {
                FAILS
            }
        });
        assert_eq!(cluster.ever_drained, BTreeSet::new());
    }
}

#[test]
fn drain_is_lifted_once_the_command_fails_where_it_ran() {
    let mut cluster = Cluster::new(2);
    cluster.submit("a", 20, &["array=a"]);
    // The data is deleted everywhere after the first two jobs have read it.
    cluster.run(|worker, _, started_ms| match (worker, started_ms) {
        ("w0", ..=TICK_MS) => WORKS,
        (_, ..=TICK_MS) => (60_000, WORKS.1),
        _ => FAILS,
    });
    assert_eq!(cluster.ever_drained, BTreeSet::from(["w0".to_owned()]));
    assert_eq!(cluster.drained(), [""; 0]);
}

#[test]
fn one_user_drains_at_most_half_of_the_workers_or_a_quarter_of_a_shared_cluster() {
    for (other_user, expected) in [("user=alice", 4), ("user=bob", 2)] {
        let mut cluster = Cluster::new(8);
        cluster.submit("a", 1, &[other_user]);
        cluster.run(fails_on(&[]));
        cluster.submit("b", 99, &["array=b", "user=alice"]);
        cluster.run(|worker, _, _| match worker {
            "w7" => (1_000, WORKS.1),
            _ => FAILS,
        });
        assert_eq!(cluster.ever_drained.len(), expected, "{other_user}");
    }
}

#[test]
fn running_job_stays_on_a_worker_that_is_drained_automatically() {
    let mut cluster = Cluster::new(2);
    cluster.submit("a", 1, &[]);
    cluster.decide();
    let drain = Some(muster_cluster::state::AutoDrain {
        owner: String::new(),
        reason: "jobs fail".to_owned(),
    });
    let worker = worker("w0");
    cluster.apply(Command::AutoDrain { worker, drain });
    cluster.run(|worker, _, _| if worker == "w0" { WORKS } else { FAILS });
    assert_eq!((cluster.drained(), cluster.num_failed()), (vec!["w0"], 0));
}

#[test]
fn worker_that_fails_the_different_commands_of_several_users_is_avoided_but_not_drained() {
    let run = |users: &[&str], bad: &'static [&'static str]| {
        let mut cluster = Cluster::new(3);
        for (index, user) in (0..30).zip(users.iter().cycle()) {
            // Each job is its own array, so no two count as the same command.
            let array = format!("array=a{index}");
            let user = format!("user={user}");
            cluster.submit(&format!("job-{index:02}"), 1, &[&array, &user]);
        }
        let works_quickly = (2_000, OutcomeKind::Completed);
        cluster.run(|worker, _, _| {
            if bad.contains(&worker) {
                FAILS
            } else {
                works_quickly
            }
        });
        assert!(cluster.ever_drained.is_empty());
        cluster.num_failed()
    };
    // The failures stop once the first job has succeeded elsewhere.
    assert!(run(&["ada", "bob"], &["w0"]) <= 5);
    assert!(
        run(&["ada"], &["w0"]) > 15,
        "one user's failures prove nothing"
    );
    assert_eq!(run(&["ada", "bob"], &["w0", "w1", "w2"]), 30);
}

#[test]
fn jobs_that_arrive_alone_avoid_the_worker_of_the_last_failure() {
    let mut cluster = Cluster::new(2);
    let mut run_alone = |name: &str, bad| {
        cluster.submit(name, 1, &[]);
        cluster.run(fails_on(bad));
        cluster.num_failed()
    };
    assert_eq!(
        ["a", "b", "c"].map(|name| run_alone(name, &["w0"])),
        [1, 1, 1]
    );
    // A job with a bug fails on the healthy worker, which loses its preference only once.
    assert_eq!(run_alone("bug", &["w0", "w1"]), 2);
    assert_eq!(
        ["d", "e", "f"].map(|name| run_alone(name, &["w0"])),
        [3, 3, 3]
    );
}
