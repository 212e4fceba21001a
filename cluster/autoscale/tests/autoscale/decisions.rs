//! The decisions and explanations of single passes.

use expect_test::{Expect, expect};
use muster_autoscale::{
    Action, Autoscaler, Demand, Files, Machine, Observation, Pool, Service, Spending, Worker,
};
use muster_cluster::device::DeviceSpec;

use crate::{HOUR_MS, MINUTE_MS, autoscaler, demand};

struct Case {
    autoscaler: Autoscaler,
    seen: Observation,
}

impl Case {
    /// Starts with empty pools `a` and `b`, given the keys of each.
    fn new(keys: &[&str], demands: &[Demand]) -> Self {
        let mut text = String::new();
        let mut seen = Observation::default();
        for (name, keys) in ["a", "b"].iter().zip(keys) {
            text += &format!("pool.{name} = {{ provider = 'p', {keys} }}\n");
            seen.machines.insert((*name).to_owned(), Vec::new());
        }
        seen.demands = demands.to_vec();
        let autoscaler = autoscaler(&Pool::parse_all(&text, "pools.toml").unwrap());
        Self { autoscaler, seen }
    }

    /// Adds an hour-old machine to the list of pool `a`.
    fn list(&mut self, name: &str) {
        self.seen.machines.get_mut("a").unwrap().push(Machine {
            name: name.to_owned(),
            id: name.to_owned(),
            age_ms: HOUR_MS,
        });
    }

    /// Adds such a machine with an idle worker.
    fn join(&mut self, name: &str) -> &mut Worker {
        self.list(name);
        let worker = self.seen.workers.entry(name.to_owned()).or_default();
        worker.free.num_slots = 1;
        worker.files = Files::Safe;
        worker
    }

    #[track_caller]
    fn at_minute(&mut self, minute: u64, expected: &Expect) {
        let plan = self.autoscaler.decide(&self.seen, minute * MINUTE_MS);
        for decision in &plan.decisions {
            self.autoscaler.record_success(decision, minute * MINUTE_MS);
        }
        let kept = plan.kept_machines.iter();
        let lines = plan
            .decisions
            .iter()
            .map(ToString::to_string)
            .chain(plan.notes)
            .chain(kept.map(|(name, reason)| format!("keep {name}: {reason}")));
        expected.assert_eq(&Vec::from_iter(lines).join("\n"));
    }
}

#[test]
fn minimums_come_before_growth_and_launches_count_as_supply() {
    let jobs = [demand("elastic", 1..=8), demand("fixed", 3..=3)];
    let mut case = Case::new(&["max = 3, devices = 2"], &jobs);
    case.at_minute(
        0,
        &expect![[r#"
        create a-c-0: job elastic needs 1 rank
        create a-c-1: job fixed needs 3 ranks
        create a-c-2: job elastic can use 8 ranks
        no more machines for job elastic: pool a: no room within max = 3"#]],
    );
    case.at_minute(
        1,
        &expect!["no more machines for job elastic: pool a: no room within max = 3"],
    );
}

#[test]
fn job_that_fits_no_pool_is_told_the_missing_key() {
    let mut jobs =
        ["cpu", "model", "label", "memory", "large", "single"].map(|job| demand(job, 1..=9));
    for job in &mut jobs[1..] {
        job.needs.device = DeviceSpec::Auto;
    }
    jobs[1].needs.gpu_model = "a100".to_owned();
    jobs[2]
        .needs
        .labels
        .insert("zone".to_owned(), "b".to_owned());
    jobs[3].needs.resources.memory_bytes = Some(1 << 30);
    jobs[4].min_ranks = 9;
    jobs[5].min_ranks = 5;
    jobs[5].needs.resources.single_machine = true;
    Case::new(&["max = 2, gpus = 4, gpu_model = 'H100'"], &jobs).at_minute(
        0,
        &expect![[r#"
        no machines for job cpu: pool a: the job needs devices = 1
        no machines for job model: pool a: the job needs gpu_model = "a100"
        no machines for job label: pool a: the job needs labels = { "zone" = "b" }
        no machines for job memory: pool a: the job needs memory = "1GiB"
        no machines for job large: pool a: the job needs max = 3
        no machines for job single: pool a: the job needs 5 ranks on one machine, which fits 4"#]],
    );
}

#[test]
fn job_with_one_process_per_node_gets_a_machine_for_each() {
    let mut job = demand("ray", 2..=2);
    job.needs.resources.per_node = true;
    Case::new(&["max = 5, devices = 4"], &[job]).at_minute(
        0,
        &expect![[r#"
        create a-c-0: job ray needs 2 ranks
        create a-c-1: job ray needs 2 ranks"#]],
    );
}

#[test]
fn growth_respects_requests_and_replica_groups() {
    let mut job = demand("groups", 2..=8);
    job.group_size = 2;
    job.needs.resources.millicpus = Some(3_000);
    Case::new(&["max = 5, devices = 4, cpus = 4"], &[job]).at_minute(
        0,
        &expect![[r#"
        create a-c-0: job groups needs 2 ranks
        create a-c-1: job groups needs 2 ranks
        create a-c-2: job groups can use 8 ranks
        create a-c-3: job groups can use 8 ranks
        no more machines for job groups: pool a: no room within max = 5"#]],
    );
}

#[test]
fn failing_pool_backs_off_and_the_next_one_takes_over() {
    let mut case = Case::new(&["max = 1", "max = 1"], &[demand("j", 1..=1)]);
    case.at_minute(0, &expect!["create a-c-0: job j needs 1 rank"]);
    case.at_minute(
        2,
        &expect![[r#"
        create b-c-0: job j needs 1 rank
        pool a: pausing for 30s because a-c-0 vanished before it ran a job"#]],
    );
    case.at_minute(3, &expect![""]);
}

#[test]
fn destroyed_machine_that_is_still_listed_is_not_supply() {
    let mut case = Case::new(&["max = 1", "max = 1"], &[demand("j", 1..=1)]);
    case.list("a-c-0");
    case.at_minute(0, &expect![""]);
    case.at_minute(1, &expect!["destroy a-c-0: it did not join within 20m"]);
    case.at_minute(2, &expect!["create b-c-0: job j needs 1 rank"]);
}

#[test]
fn machine_that_lacks_a_declared_label_is_not_launched_again() {
    let mut job = demand("j", 1..=1);
    job.needs.labels.insert("zone".to_owned(), "b".to_owned());
    let mut case = Case::new(&["max = 9, labels.zone = 'b'"], &[job]);
    case.at_minute(0, &expect!["create a-c-0: job j needs 1 rank"]);
    case.join("a-c-0");
    case.at_minute(1, &expect![[r#"
        pool a: pausing for 30s because job j needs labels = { "zone" = "b" }, which a-c-0 lacks
        no machines for job j: pool a: pausing for 40m because job j needs labels = { "zone" = "b" }, which a-c-0 lacks
        keep a-c-0 until it has been idle for 10m"#]]);
}

#[test]
fn room_that_a_job_ignores_neither_blocks_a_launch_nor_keeps_a_machine() {
    let mut case = Case::new(&["max = 9, idle = '0s'"], &[demand("j", 1..=1)]);
    case.join("fixed");
    case.at_minute(0, &expect![""]);
    case.at_minute(5, &expect![""]);
    case.at_minute(6, &expect!["create a-c-0: job j needs 1 rank"]);
    case.join("a-c-0");
    case.at_minute(7, &expect![""]);
    case.at_minute(12, &expect![""]);
    case.at_minute(
        13,
        &expect![[r#"
        drain a-c-0: it has been idle for 0s
        no machines for job j: pool a: pausing for 30m because the job did not use a-c-0"#]],
    );
}

#[test]
fn daily_limit_stops_launches_until_midnight() {
    let mut case = Case::new(
        &["max = 2, max_machine_hours_per_day = 1"],
        &[demand("j", 2..=2)],
    );
    case.join("a-c-0");
    case.at_minute(
        24 * 60 - 1,
        &expect![[r#"
            drain a-c-0: it is idle, and the pool's budget is used up
            pool a: max_machine_hours_per_day is used up until 00:00 UTC
            no machines for job j: pool a: max_machine_hours_per_day is used up until 00:00 UTC"#]],
    );
    case.at_minute(24 * 60 + 1, &expect!["create a-c-1: job j needs 2 ranks"]);
}

#[test]
fn only_the_pools_own_machines_are_released() {
    let mut case = Case::new(&["max = 6, idle = '0s'"], &[]);
    for name in ["a-c-0", "a-other-0", "a-c-01", "deleted-c-0"] {
        case.join(name);
    }
    case.join("a-c-1").files = Files::Stuck("it has large outputs".to_owned());
    case.join("a-c-2").service = Service::Released;
    case.join("a-c-3").offline_ms = Some(MINUTE_MS);
    case.join("a-c-4").offline_ms = Some(20 * MINUTE_MS);
    case.join("a-c-5").is_busy = true;
    case.join("a-c-6").is_busy = true;
    case.at_minute(
        0,
        &expect![[r#"
            drain a-c-0: it has been idle for 0s
            destroy a-c-2: it is drained, and its files are safe
            drain a-c-6: it is beyond max = 6
            keep a-c-1: it has large outputs
            keep a-c-4: it has been offline for 20m, and its disk may have the only copy of a file
            keep deleted-c-0: the file has no pool deleted; add it with max = 0 to release its machines"#]],
    );
}

#[test]
fn unknown_worker_gets_time_to_register_after_an_outage() {
    let mut case = Case::new(&["max = 1"], &[]);
    case.list("a-c-0");
    case.at_minute(0, &expect![""]);
    case.autoscaler.record_outage();
    case.at_minute(30, &expect![""]);
    case.at_minute(31, &expect!["destroy a-c-0: it did not join within 20m"]);
}

#[test]
fn job_that_could_not_grow_gets_a_machine_when_it_loses_its_own() {
    let mut job = demand("j", 1..=2);
    job.placed_ranks = 1;
    let mut case = Case::new(&["max = 1"], &[job]);
    case.join("a-c-0");
    case.at_minute(0, &expect![""]);
    case.at_minute(5, &expect![""]);
    case.seen = Case::new(&["max = 1"], &[demand("j", 1..=1)]).seen;
    case.at_minute(6, &expect!["create a-c-0: job j needs 1 rank"]);
}

#[test]
fn machine_without_a_record_is_kept_unless_it_cannot_have_joined() {
    let mut case = Case::new(&["max = 3"], &[]);
    case.join("a-c-0").is_busy = true;
    case.at_minute(0, &expect![""]);
    case.seen.workers.clear();
    case.at_minute(1, &expect![""]);
    case.at_minute(2, &expect!["keep a-c-0: it has joined, but the cluster no longer has a record of it, and its disk may have the only copy of a file"]);

    let mut case = Case::new(&["max = 3"], &[]);
    case.list("a-c-0");
    case.seen.restarted_ms_ago = Some(MINUTE_MS);
    case.at_minute(0, &expect![""]);
    case.at_minute(1, &expect!["keep a-c-0: it is older than the coordinator's last start, which may have lost the record of it, and its disk may have the only copy of a file"]);
    // The provider rounds the age of a machine that was created just before the start.
    case.seen.restarted_ms_ago = Some(HOUR_MS + 900);
    case.at_minute(2, &expect!["keep a-c-0: it is older than the coordinator's last start, which may have lost the record of it, and its disk may have the only copy of a file"]);
    case.seen.restarted_ms_ago = Some(2 * HOUR_MS);
    case.at_minute(2, &expect!["destroy a-c-0: it did not join within 20m"]);
}

#[test]
fn own_launch_that_never_joins_is_destroyed_only_if_the_leader_is_older() {
    let kept = expect![
        "keep a-c-0: it is older than the coordinator's last start, which may have lost the record of it, and its disk may have the only copy of a file"
    ];
    let destroyed = expect!["destroy a-c-0: it did not join within 20m"];
    for (uptime_ms, expected) in [(HOUR_MS - 1, kept), (HOUR_MS + 1, destroyed)] {
        let mut case = Case::new(&["max = 1"], &[demand("j", 1..=1)]);
        case.at_minute(0, &expect!["create a-c-0: job j needs 1 rank"]);
        case.seen.demands.clear();
        case.list("a-c-0");
        case.at_minute(59, &expect![""]);
        case.seen.restarted_ms_ago = Some(uptime_ms);
        case.at_minute(60, &expected);
    }
}

#[test]
fn quota_below_a_jobs_minimum_costs_a_small_part_of_the_day() {
    let mut case = Case::new(&["max = 3"], &[demand("j", 3..=3)]);
    let mut machine_minutes = 0;
    for minute in 0..24 * 60 {
        let now_ms = minute * MINUTE_MS;
        for decision in case.autoscaler.decide(&case.seen, now_ms).decisions {
            let name = &decision.name;
            match &decision.action {
                Action::Create if case.seen.workers.len() == 2 => {
                    case.autoscaler.record_failure(&decision, now_ms);
                    continue;
                }
                Action::Create => drop(case.join(name)),
                Action::Destroy { .. } => {
                    case.seen.workers.remove(name);
                    case.seen
                        .machines
                        .get_mut("a")
                        .unwrap()
                        .retain(|it| it.name != *name);
                }
                _ => case.seen.workers.get_mut(name).unwrap().service = Service::Released,
            }
            case.autoscaler.record_success(&decision, now_ms);
        }
        machine_minutes += case.seen.workers.len();
    }
    assert!(
        (20..2 * 24 * 60 / 10).contains(&machine_minutes),
        "{machine_minutes}"
    );
}

#[test]
fn edited_file_takes_effect_and_waiting_jobs_get_a_reason() {
    let mut case = Case::new(&["max = 2"], &[demand("j", 2..=2)]);
    let plan = case.autoscaler.decide(&case.seen, 0);
    assert_eq!(plan.waiting_jobs["j"], "pool a: starting 2 machines");
    case.join("a-c-0");
    case.join("a-c-1");
    let pools = Pool::parse_all("pool.a = { provider = 'p', max = 1 }", "pools.toml").unwrap();
    case.autoscaler
        .reconfigure(vec![(pools[0].clone(), Spending::default())]);
    let plan = case.autoscaler.decide(&case.seen, MINUTE_MS);
    assert_eq!(
        plan.decisions[0].to_string(),
        "drain a-c-1: it is beyond max = 1"
    );
    assert_eq!(plan.waiting_jobs["j"], "pool a: the job needs max = 2");
}
