//! Checks that no worker is oversubscribed, whatever jobs request and whatever fails, and that a
//! stream of small jobs cannot starve a large one.

use std::collections::BTreeSet;
use std::sync::Arc;

use muster_cluster::Timeouts;
use muster_cluster::command::Command;
use muster_cluster::ids::{JobName, RankId};
use muster_cluster::job::Capacity;
use muster_cluster::policy::Policy;
use muster_cluster::state::{OutcomeKind, Phase};
use proptest::prelude::*;

use super::Cluster;
use super::random_events::{Event, events};
use crate::queue::{Action, schedule};
use crate::testing::{gpus, job, outcome, submit, worker};
use crate::{CloseReport, plan};

const POLICIES: [&str; 3] = [
    "min_run_time = '0s'",
    "fair_share = true",
    "min_run_time = '0s'\nteams.a.quota = 4\nteams.b = { quota = 2, cap = 6 }",
];

impl Cluster {
    /// Starts four workers on three machines.
    fn with_capacities() -> Self {
        let mut cluster = Self::default();
        (0..4).for_each(|index| cluster.restart_with_memory(index, 8));
        cluster
    }

    fn restart_with_memory(&mut self, index: u8, memory_gib: u64) {
        let name = worker(&format!("w{index}"));
        self.register_worker(name.clone(), 1);
        let node = self.state.nodes.get_mut(&name).unwrap();
        node.num_devices = 4;
        node.gpus = gpus(4, "a", "b1");
        node.host = format!("10.0.0.{}", index.max(1));
        node.capacity = Some(Capacity {
            millicpus: 4_000,
            memory_bytes: memory_gib << 30,
        });
    }

    /// Submits a job with one random choice from each list of settings.
    fn submit_random(&mut self, name: &str, mut random: u32, lists: &[&[&str]]) {
        let mut settings = Vec::new();
        for choices in lists {
            settings.extend(choices[random as usize % choices.len()].split_whitespace());
            random /= choices.len() as u32;
        }
        self.apply(submit(name, &settings));
    }

    fn resource_event(&mut self, (kind, index, random): Event) {
        let name = job(&format!("j{}", u32::from(index) + 4 * (random >> 31)));
        let is_open = self.state.open_jobs().any(|(other, _)| *other == name);
        match kind {
            0 => self.restart_with_memory(index, u64::from(2 + random % 8)),
            4..=8 => self.on_event((kind, index, random)),
            _ if !is_open => self.submit_random(
                name.as_str(),
                random,
                &[
                    &[
                        "workers.max=1",
                        "workers.min=2 workers.max=4",
                        "workers.spares=1 workers.max=2",
                    ],
                    &[
                        "",
                        "workers.device=cuda",
                        "workers.device=auto",
                        "workers.device=cuda:1",
                        "gpus=2",
                        "gpus=3",
                        "program.group_size=2 workers.min=2 workers.max=6",
                        "program.restarts=9",
                    ],
                    &["", "cpus=0.5", "cpus=3"],
                    &["", "memory=1GiB", "memory=3GiB", "memory=7GiB"],
                    &["", "", "single_machine=true", "per_node=true", "exclude=w2"],
                    &["", "priority=1", "time_limit=10m"],
                    &["user=a team=a", "user=b team=b"],
                ],
            ),
            // A job ends, or a standby or a rank changes its state.
            17..=22 => self.job_event(name, kind, random),
            9..=12 => self.job_event(name, 19, random),
            13..=14 => self.job_event(name, 21, random),
            _ => self.close_or_stop(name),
        }
    }

    /// Makes the remaining ranks of a job report their state, or exit if the job is stopping.
    fn close_or_stop(&mut self, name: JobName) {
        let job = Arc::clone(&self.state.jobs[&name]);
        if matches!(job.phase, Phase::Stopping(_)) {
            let outcome = outcome(OutcomeKind::Interrupted, 0);
            self.apply(Command::Finish {
                job: name,
                generation: job.generation,
                outcome,
            });
        } else if let Some(world) = &job.world {
            let mut report = CloseReport {
                paused: true,
                step: Some(world.first_step.next()),
                has_current_parameters: true,
                ..CloseReport::default()
            };
            report.group.is_active = true;
            let observed = self.observed.worlds.entry(name).or_default();
            observed.progressed = true;
            for rank in (0..world.ranks.len() as u32).map(RankId) {
                if !observed.exits.contains_key(&rank) {
                    observed.close_reports.insert(rank, report.clone());
                }
            }
        }
    }

    /// Applies decisions until none are left, and checks the workers after each.
    fn settle(&mut self) -> Result<(), TestCaseError> {
        self.observed.wall_ms = self.now_ms;
        let mut last = Vec::new();
        for _ in 0..64 {
            let decisions = plan(
                &self.state,
                &self.observed,
                Timeouts::default(),
                self.now_ms,
            );
            for command in &decisions.commands {
                if let Command::StartWorld { job, world, .. } = command {
                    let old = self.state.jobs[job].world.as_ref();
                    let observed = self.observed.worlds.entry(job.clone()).or_default();
                    *observed = observed.for_next_world(old, world, self.now_ms);
                } else {
                    self.record_decision(command);
                }
                prop_assert!(self.apply(command.clone()), "refused: {command:?}");
                self.check_devices(command)?;
                self.check_requests()?;
            }
            for name in self.state.jobs.keys() {
                let observed = self.observed.worlds.entry(name.clone()).or_default();
                decisions.record_in(observed, name, self.now_ms);
            }
            if decisions.commands.is_empty() {
                return Ok(());
            }
            last = decisions.commands;
        }
        Err(TestCaseError::fail(format!(
            "the planner does not converge: {last:?}"
        )))
    }

    fn check_requests(&self) -> Result<(), TestCaseError> {
        for (worker, node) in &self.state.nodes {
            let mut millicpus = 0;
            let mut memory_bytes = 0;
            for (name, job) in self.state.open_jobs() {
                let observed = self.observed.worlds.get(name);
                let wanted = job.spec.resources();
                let devices = super::devices::live_devices(job, observed, worker, node.incarnation);
                let count = devices.len() as u64 / u64::from(wanted.devices_per_process());
                prop_assert!(!wanted.per_node || count <= 1, "{name} twice on {worker}");
                millicpus += count * wanted.millicpus.unwrap_or(0);
                memory_bytes += count * wanted.memory_bytes.unwrap_or(0);
            }
            let capacity = node.capacity.unwrap();
            prop_assert!(millicpus <= capacity.millicpus, "CPUs of {worker}");
            prop_assert!(memory_bytes <= capacity.memory_bytes, "memory of {worker}");
        }
        for (name, job) in self.state.open_jobs() {
            let wanted = job.spec.resources();
            let mut hosts = BTreeSet::new();
            for location in job.locations() {
                prop_assert_eq!(
                    location.devices().count() as u32,
                    wanted.devices_per_process()
                );
                prop_assert!(!wanted.exclude.contains(&location.worker));
                hosts.insert(&self.state.nodes[&location.worker].host);
            }
            prop_assert!(
                !wanted.single_machine || hosts.len() <= 1,
                "{name} spans machines"
            );
        }
        Ok(())
    }
}

fn check_events(events: Vec<Event>, policy: &str) -> Result<(), TestCaseError> {
    let mut cluster = Cluster::with_capacities();
    cluster.state.policy = Arc::new(Policy::parse(policy, "policy").unwrap());
    for event in events {
        cluster.resource_event(event);
        cluster.settle()?;
    }
    Ok(())
}

/// Submits one small job per round, and a large one in round 12. From then on, the oldest running
/// job ends in each round.
fn check_large_job_starts(randoms: &[u32]) -> Result<(), TestCaseError> {
    let mut cluster = Cluster::with_capacities();
    for (round, random) in randoms.iter().copied().enumerate() {
        cluster.now_ms += 1;
        if round == 12 {
            cluster.submit_random(
                "large",
                random,
                &[
                    &["", "gpus=1", "gpus=4"],
                    &["memory=8GiB", "cpus=4"],
                    &[
                        "workers.min=4 workers.max=4",
                        "workers.min=2 workers.max=2 single_machine=true",
                    ],
                ],
            );
        }
        cluster.submit_random(
            &format!("small-{round:02}"),
            random,
            &[
                &["workers.max=1", "workers.max=1 gpus=1"],
                &["memory=1GiB cpus=1", "memory=2GiB cpus=0.5"],
            ],
        );
        cluster.settle()?;
        let oldest = cluster.state.open_jobs().find(|(_, job)| job.has_world());
        match oldest.map(|(name, _)| name.clone()) {
            Some(name) if name == job("large") => return Ok(()),
            Some(name) if round >= 12 => cluster.job_event(name, 17, 0),
            _ => {}
        }
    }
    Err(TestCaseError::fail("the large job did not start"))
}

/// Checks that jobs without requests get the same decisions if a held job makes the queue count per
/// worker.
fn check_other_jobs_are_unaffected(events: Vec<Event>, policy: &str) -> Result<(), TestCaseError> {
    let decide = |cluster: &Cluster| -> Vec<String> {
        let all = schedule(
            &cluster.state,
            &cluster.observed,
            Timeouts::default(),
            cluster.now_ms,
        );
        let others = all.iter().filter(|it| it.name.as_str() != "held");
        let texts = others.map(|it| match &it.action {
            Action::Allot(own) => format!("{:?}", (it.name, own.limit, &own.leaving, &it.status)),
            action => format!("{:?}", (it.name, action, &it.status)),
        });
        texts.collect()
    };
    let mut cluster = Cluster::with_capacities();
    cluster.state.policy = Arc::new(Policy::parse(policy, "policy").unwrap());
    for (kind, index, random) in events {
        let name = format!("j{}", u32::from(index) + 4 * (random >> 31));
        if cluster
            .state
            .open_jobs()
            .any(|(other, _)| other.as_str() == name)
        {
            // No rank exits, because the two ways of counting match replacements differently.
            let kind = if matches!(kind, 0 | 13 | 14 | 21) {
                17
            } else {
                kind
            };
            cluster.resource_event((kind, index, random));
        } else {
            let lists: &[&[&str]] = &[
                &["", "workers.min=6", "workers.max=3", "workers.device=cuda"],
                &["", "priority=1", "time_limit=10m"],
                &["user=a team=a", "user=b team=b"],
            ];
            cluster.submit_random(&name, random, lists);
        }
        cluster.observed.wall_ms = cluster.now_ms;
        let [per_worker, in_total] = ["memory=1GiB", "priority=0"].map(|setting| {
            let state = cluster.state.clone();
            assert!(cluster.apply(submit("held", &[setting, "hold=true", "user=c"])));
            let decisions = decide(&cluster);
            cluster.state = state;
            decisions
        });
        prop_assert_eq!(per_worker, in_total);
        cluster.settle()?;
    }
    Ok(())
}

/// The exited rank and its replacement were both counted, so another job preempted the replacement
/// in every pass.
#[test]
fn replacement_shares_the_cpus_of_an_exited_rank() {
    let events = vec![
        (9, 1, 3_670_235_197),
        (1, 0, 1_185_541_632),
        (1, 0, 0),
        (0, 0, 5),
        (8, 0, 1),
        (1, 1, 71_633_922),
    ];
    check_events(events, POLICIES[1]).unwrap();
}

#[test]
fn standby_of_an_incomplete_group_does_not_restart_at_once() {
    let events = vec![
        (1, 2, 1_433_071_490),
        (9, 3, 120_274_919),
        (9, 0, 2_703_030_174),
        (8, 0, 379_722_540),
        (9, 0, 1_407_546_847),
        (23, 3, 3_852_279_691),
        (6, 3, 943_542_128),
        (29, 3, 243_005_637),
        (17, 3, 3_851_782_619),
        (14, 1, 1_549_625_851),
        (27, 2, 1_776_400_901),
        (4, 2, 1_410_180_253),
        (13, 3, 3_838_172_338),
        (26, 3, 1_245_015_221),
    ];
    check_events(events, POLICIES[2]).unwrap();
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_worker_is_oversubscribed(events in events(120), policy in 0..POLICIES.len()) {
        check_events(events, POLICIES[policy])?;
    }

    #[test]
    fn counting_per_worker_does_not_affect_other_jobs(events in events(40), policy in 0..POLICIES.len()) {
        check_other_jobs_are_unaffected(events, POLICIES[policy])?;
    }

    /// The 12 earlier jobs end first, and then at most the 16 that started on other devices meanwhile.
    #[test]
    fn small_jobs_do_not_starve_a_large_one(randoms in prop::collection::vec(any::<u32>(), 42)) {
        check_large_job_starts(&randoms)?;
    }
}

#[test]
fn job_with_part_of_its_new_devices_is_compared_with_a_reservation() {
    let events = vec![
        (9, 3, 2_946_080_356),
        (9, 0, 1_447_742_640),
        (9, 3, 96_986_088),
        (0, 2, 6_312_242),
        (17, 3, 0),
        (9, 2, 1_402_802_603),
        (9, 1, 3_166_821_563),
        (0, 0, 430_345_416),
        (9, 1, 529_677_301),
        (23, 3, 2_147_483_648),
        (9, 0, 2_392_811_727),
        (0, 0, 0),
        (4, 0, 0),
        (0, 1, 0),
        (0, 1, 1_700_545_488),
        (1, 2, 0),
        (8, 0, 277_281_441),
    ];
    check_events(events, POLICIES[1]).unwrap();
}
