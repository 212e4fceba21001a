//! Jobs that lose their devices to a higher priority, a hold or a time limit, but none of their
//! work.

use muster_tests::{Cluster, Failpoints, baseline_hashes, eventually};

use super::{
    BINARY, ENDLESS, TIMEOUT, UNTIL_ENDED, assert_fails, cluster_with_slots, end_script,
    queue_script, read, run, run_ok, set_policy, show, time_of, wait_for_end, wait_for_ranks,
    wait_for_reason, wait_until,
};

const URGENT_STEPS: &str = "train.steps=30";
const VICTIM_STEPS: &str = "train.steps=250";

/// Checks that a job ran each of its steps exactly once, and that its ledger verifies.
#[track_caller]
fn assert_no_step_repeated(cluster: &Cluster, job: &str) {
    let finished = cluster.events_of_kind(job, "finished");
    assert_eq!(finished.len(), 1, "{finished:?}");
    let steps = cluster.events_of_kind(job, "step");
    let steps = steps.iter().map(|event| event["step"].as_u64().unwrap());
    let last = finished[0]["step"].as_u64().unwrap();
    assert_eq!(steps.collect::<Vec<_>>(), (1..=last).collect::<Vec<_>>());
    assert_eq!(finished[0]["steps_run"], last);
    let ledger = run_ok(cluster, &format!("ledger {job} --verify"));
    let has_lost_work = ledger.contains("void") || ledger.contains("reapplied");
    assert!(
        ledger.contains("verified up to") && !has_lost_work,
        "{ledger}"
    );
}

fn print_start_time(cluster: &Cluster, urgent: &str, victim: &str) {
    let [submitted, world, step] =
        ["submitted", "generation", "step"].map(|kind| time_of(cluster, urgent, kind));
    let mut steps = cluster.events_of_kind(victim, "step");
    steps.retain(|event| event["time"].as_f64() < Some(submitted));
    let times = steps.iter().filter_map(|event| event["wall_ms"].as_f64());
    let mut step_ms: Vec<f64> = times.collect();
    step_ms.sort_by(f64::total_cmp);
    println!(
        "{urgent}: world after {:.3} s, first step after {:.3} s; {victim} steps in {:.1} ms",
        world - submitted,
        step - submitted,
        step_ms.get(step_ms.len() / 2).unwrap_or(&f64::NAN)
    );
}

#[test]
fn higher_priority_shrinks_an_elastic_job_and_suspends_a_rigid_one() {
    let expected = baseline_hashes(BINARY, "small.toml", &[VICTIM_STEPS]);
    let expected_urgent = baseline_hashes(BINARY, "small.toml", &[URGENT_STEPS]);
    let mut cluster = Cluster::new(BINARY);
    let failpoints = Failpoints::new();
    cluster.use_failpoints(&failpoints);
    cluster.start_worker("a", 2);
    set_policy(&cluster, "");
    for (victim, min, num_suspensions) in [("elastic", 1, 0), ("rigid", 2, 1)] {
        // However slow the test is, the victim cannot finish before the urgent job is submitted.
        let guard = failpoints.pause_at(0, 150);
        let settings = format!("--set {VICTIM_STEPS} --set workers.min={min} --set workers.max=2");
        run_ok(
            &cluster,
            &format!("submit small.toml --set name={victim} {settings}"),
        );
        wait_until(&cluster, victim, |job| {
            job["world_size"] == 2 && job["step"].as_u64() > Some(5)
        });
        let urgent = format!("before-{victim}");
        let settings = format!("--set name={urgent} --set {URGENT_STEPS} --set workers.max=1");
        run_ok(
            &cluster,
            &format!("submit small.toml --priority 10 {settings}"),
        );
        drop(guard);

        wait_for_end(&cluster, &urgent, "completed");
        assert_eq!(cluster.hashes(&urgent), expected_urgent);
        assert_eq!(cluster.hashes(victim), expected);
        assert_no_step_repeated(&cluster, victim);
        let suspensions = cluster.events_of_kind(victim, "suspended");
        assert_eq!(suspensions.len(), num_suspensions, "{suspensions:?}");
        let worlds = cluster.events_of_kind(victim, "generation");
        assert_eq!(worlds[1]["world_size"], min, "{worlds:?}");
        for suspension in &suspensions {
            assert_eq!(worlds[1]["from_step"], suspension["step"]);
            assert!(run_ok(&cluster, &format!("logs {victim}")).contains(&urgent));
        }
        assert!(time_of(&cluster, &urgent, "generation") < time_of(&cluster, victim, "finished"));
        print_start_time(&cluster, &urgent, victim);
    }
}

#[test]
fn script_gets_sigterm_and_its_grace_period_and_runs_again_whatever_its_exit_code() {
    let cluster = cluster_with_slots(1);
    let save = |code: u8| format!("sleep 0.3; echo saved >> $job.lines; exit {code}");
    for (job, handler, timeout_s, before_urgent) in [
        ("clean", save(0), 60, "started\nsaved\n"),
        ("unclean", save(7), 60, "started\nsaved\n"),
        ("deaf", String::new(), 1, "started\n"),
    ] {
        let code = format!("trap '{handler}' TERM; echo started >> $job.lines; {UNTIL_ENDED}");
        let timeout = format!("--set program.shutdown_timeout_s={timeout_s}");
        queue_script(&cluster, job, &code, &timeout);
        let wait_for_lines = |expected: &str| {
            eventually(TIMEOUT, &format!("{job} to write {expected:?}"), || {
                (read(&cluster, &format!("{job}.lines")) == expected).then_some(())
            });
        };
        wait_for_lines("started\n");
        let urgent = format!("before-{job}");
        let code = format!("echo urgent >> {job}.lines");
        queue_script(&cluster, &urgent, &code, "--priority 1");
        wait_for_lines(&format!("{before_urgent}urgent\nstarted\n"));
        end_script(&cluster, job, 0);
        wait_for_end(&cluster, job, "completed");
        assert_eq!(cluster.events_of_kind(job, "suspended").len(), 1);
        assert_eq!(cluster.events_of_kind(job, "finished").len(), 1);
    }
}

#[test]
fn job_is_held_in_the_queue_and_while_running_and_stops_at_its_time_limit() {
    let mut cluster = cluster_with_slots(1);
    run_ok(&cluster, &format!("submit small.toml {ENDLESS} --hold"));
    let mut wait = cluster.sandbox.muster();
    wait.args(["wait", "digits", "--coordinator", &cluster.address]);
    let waiter = cluster.children.len();
    cluster.spawn("wait", wait.stdout(std::process::Stdio::null()));
    wait_for_reason(&cluster, "digits", "held");
    // A held job reserves nothing, so a later one passes it.
    queue_script(&cluster, "first", UNTIL_ENDED, "");
    wait_for_ranks(&cluster, "first", 1);
    queue_script(&cluster, "second", "true", "");
    assert!(run_ok(&cluster, "hold second").contains("is held"));
    assert!(run_ok(&cluster, "release digits").contains("is released"));
    end_script(&cluster, "first", 0);
    wait_until(&cluster, "digits", |job| job["step"].as_u64() > Some(5));

    assert_eq!(cluster.json(&["hold", "digits", "--json"])["job"], "digits");
    wait_for_reason(&cluster, "digits", "held");
    let suspended_at = cluster.events_of_kind("digits", "suspended")[0]["step"].as_u64();
    assert!(suspended_at > Some(5), "{suspended_at:?}");
    assert_eq!(show(&cluster, "second")["state"], "queued");
    run_ok(&cluster, "release second");
    wait_for_end(&cluster, "second", "completed");
    assert!(cluster.children[waiter].try_wait().unwrap().is_none());
    run_ok(&cluster, "release digits");
    wait_until(&cluster, "digits", |job| {
        job["step"].as_u64() > suspended_at
    });

    let reply = run_ok(&cluster, "update digits --time-limit 1s --priority -3");
    assert!(
        reply.contains("priority -3") && reply.contains("limit of 1s"),
        "{reply}"
    );
    let finished = wait_for_end(&cluster, "digits", "interrupted");
    assert_eq!(cluster.children[waiter].wait().unwrap().code(), Some(130));
    assert_fails(&run(&cluster, "wait digits"), 130, "time limit");
    let checkpoint = cluster
        .events_of_kind("digits", "checkpoint")
        .pop()
        .unwrap();
    assert_eq!(checkpoint["step"], finished["step"]);
    assert_no_step_repeated(&cluster, "digits");
    assert_fails(&run(&cluster, "hold digits"), 2, "has already ended");

    queue_script(&cluster, "slow", UNTIL_ENDED, "--time-limit 500ms");
    wait_for_end(&cluster, "slow", "interrupted");
}
