//! Tests of the logs, job statuses and array results that scripts depend on.

use muster_tests::{Group, SHORT_DETECT};
use rustix::process::Signal;

use super::*;

fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn rank_pid(status: &Value, rank: usize) -> u32 {
    u32::try_from(status["ranks"][rank]["pid"].as_u64().unwrap()).unwrap()
}

#[test]
fn log_is_complete_once_the_job_has_ended() {
    let cluster = cluster_with_slots(1);
    queue_script(&cluster, "waited", "seq 40000; echo result", "");
    run_ok(&cluster, "wait waited");
    let log = run_ok(&cluster, "logs waited --rank 0");
    assert!(
        log.trim_end().ends_with("] result"),
        "{:?}",
        log.lines().last()
    );
    assert!(log.lines().count() > 40_000);

    queue_script(&cluster, "polled", "seq 40000; echo problem; exit 3", "");
    wait_until(&cluster, "polled", |job| job["state"] == "failed");
    assert!(run_ok(&cluster, "logs polled --rank 0 --tail 3").contains("] problem"));
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn lines_in_transit_to_a_failed_leader_reach_the_next_one() {
    let mut group = Group::new(BINARY, 3);
    group.cluster.start_worker("a", 1);
    let code = "echo started; until [ -e frozen ]; do sleep 0.05; done; seq 10000";
    queue_script(&group.cluster, "job", code, "");
    eventually(TIMEOUT, "the first line", || {
        run_ok(&group.cluster, "logs job")
            .contains("] started")
            .then_some(())
    });
    // The kernel still accepts the lines for a frozen leader.
    let leader = group.leader();
    group.signal(leader, Signal::STOP);
    fs::write(group.cluster.sandbox.path().join("frozen"), "").unwrap();
    let _ = group.leader_other_than(leader);
    wait_for_end(&group.cluster, "job", "completed");
    group.kill(leader);
    let log = run_ok(&group.cluster, "logs job --rank 0");
    assert_eq!(log.matches("] started").count(), 1);
    let numbers = log
        .lines()
        .filter_map(|line| line.split_once("] ")?.1.parse::<u32>().ok());
    assert!(numbers.eq(1..=10_000), "{} lines", log.lines().count());
}

#[test]
fn until_end_prints_each_line_once_and_exits_with_the_job() {
    let cluster = cluster_with_slots(1);
    for (job, code) in [("good", 0), ("bad", 1)] {
        queue_script(&cluster, job, &format!("seq 5000; exit {code}"), "");
        for _ in ["while it runs", "after its end"] {
            let output = run(&cluster, &format!("logs {job} --until-end --rank 0"));
            assert_eq!(output.status.code(), Some(code), "{job}");
            let text = stdout(&output);
            let numbers = text
                .lines()
                .filter_map(|line| line.split_once("] ")?.1.parse::<u32>().ok());
            assert!(numbers.eq(1..=5000), "{job}");
        }
    }
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn output_that_a_lost_worker_has_not_sent_is_reported() {
    let mut cluster = Cluster::new(BINARY);
    let worker = cluster.start_worker("a", 1);
    set_policy(&cluster, "grace_period = '1s'\n[teams.default]");
    queue_script(&cluster, "job", &format!("echo started; {UNTIL_ENDED}"), "");
    eventually(TIMEOUT, "the first line", || {
        run_ok(&cluster, "logs job")
            .contains("] started")
            .then_some(())
    });
    cluster.sandbox.kill(worker, Signal::KILL);
    let status = wait_until(&cluster, "job", |job| job["status"] == "unreachable");
    assert_eq!(
        (&status["state"], &status["live_ranks"]),
        (&json!("running"), &json!(0))
    );
    run_ok(&cluster, "cancel job");
    for command in ["wait job", "logs job"] {
        let stderr = String::from_utf8(run(&cluster, command).stderr).unwrap();
        assert!(
            stderr.contains("worker a has not sent them"),
            "{command}: {stderr}"
        );
    }
}

#[test]
fn all_jobs_of_a_worker_survive_two_crashes_without_repeating_their_logs() {
    let mut cluster = Cluster::new(BINARY);
    let start_worker =
        |cluster: &mut Cluster| cluster.start_worker_as("a", "a", &["--devices=2", "--allow-exec"]);
    let mut worker = start_worker(&mut cluster);
    let jobs = ["first", "second"];
    let num_starts =
        |cluster: &Cluster, job| cluster.run_ok(&["logs", job]).matches("] started").count();
    for job in jobs {
        queue_script(&cluster, job, &format!("echo started; {UNTIL_ENDED}"), "");
        eventually(TIMEOUT, "the first line", || {
            (num_starts(&cluster, job) > 0).then_some(())
        });
    }
    for _ in 0..2 {
        cluster.sandbox.kill(worker, Signal::KILL);
        worker = start_worker(&mut cluster);
        for job in jobs {
            eventually(TIMEOUT, "a command in the adopted rank", || {
                cluster
                    .run(&["exec", job, "--", "true"])
                    .status
                    .success()
                    .then_some(())
            });
        }
    }
    for job in jobs {
        end_script(&cluster, job, 0);
        wait_for_end(&cluster, job, "completed");
        assert_eq!(num_starts(&cluster, job), 1, "{job}");
    }
}

#[test]
fn cancel_reaches_the_handler_for_sigterm() {
    let cluster = cluster_with_slots(1);
    let code = "trap 'echo saved > saved; exit 0' TERM; echo ready > ready; \
                while :; do sleep 1 & wait $!; done";
    queue_script(&cluster, "job", code, "");
    eventually(TIMEOUT, "the handler", || {
        (read(&cluster, "ready") == "ready\n").then_some(())
    });
    run_ok(&cluster, "cancel job");
    wait_for_end(&cluster, "job", "cancelled");
    assert_eq!(read(&cluster, "saved"), "saved\n");
}

#[test]
fn job_without_processes_is_waiting_and_keeps_its_remaining_time() {
    let mut cluster = cluster_with_slots(1);
    queue_script(
        &cluster,
        "job",
        UNTIL_ENDED,
        "--set program.restarts=3 --time-limit 1h --exclude b",
    );
    let running = wait_until(&cluster, "job", |job| {
        job["ranks"][0]["state"] == "running" || job["ranks"][0]["state"] == "ready"
    });
    run_ok(&cluster, "drain a");
    cluster.sandbox.kill(rank_pid(&running, 0), Signal::KILL);
    let waiting = wait_until(&cluster, "job", |job| {
        job["status"] == "waiting"
            && job["reason"]
                .as_str()
                .is_some_and(|it| it.contains("waiting for"))
    });
    assert_eq!(
        (&waiting["state"], &waiting["live_ranks"]),
        (&json!("running"), &json!(0))
    );
    assert!(!run_ok(&cluster, "ps").contains(" running "));

    // A job that only another worker can run shows that the cluster's clock advances meanwhile.
    cluster.start_worker_as("b", "b", &["--devices=1"]);
    let clock = |seconds| {
        let status = wait_until(&cluster, "clock", |job| {
            job["run_time_s"].as_f64() >= Some(seconds)
        });
        assert_eq!(status["status"], "running");
        show(&cluster, "job")["run_time_s"].clone()
    };
    queue_script(&cluster, "clock", UNTIL_ENDED, "");
    assert_eq!(clock(1.0), clock(3.0));

    run_ok(&cluster, "drain a --undo");
    let resumed = wait_until(&cluster, "job", |job| job["status"] == "running");
    wait_until(&cluster, "job", |job| {
        job["run_time_s"].as_f64() > resumed["run_time_s"].as_f64()
    });
    end_script(&cluster, "job", 0);
    wait_for_end(&cluster, "job", "completed");
}

#[test]
fn progress_advances_while_the_worker_of_rank_0_is_down() {
    let mut cluster = Cluster::with(BINARY, &[SHORT_DETECT]);
    let workers = ["a", "b"].map(|name| (name, cluster.start_worker(name, 1)));
    cluster.submit(
        "small.toml",
        &["train.epochs=100000", "workers.min=2", "workers.max=2"],
    );
    let status = wait_until(&cluster, "digits", |job| job["step"].as_u64() > Some(0));
    let first = workers
        .iter()
        .find(|(name, _)| status["ranks"][0]["worker"] == *name);
    cluster.sandbox.kill(first.unwrap().1, Signal::KILL);
    let status = wait_until(&cluster, "digits", |job| {
        job["reason"]
            .as_str()
            .is_some_and(|reason| reason.contains("no heartbeat from"))
    });
    let later = wait_until(&cluster, "digits", |job| {
        job["step"].as_u64() > status["step"].as_u64()
    });
    assert_eq!(later["generation"], status["generation"]);
}

#[test]
fn removing_a_failed_job_does_not_make_its_array_successful() {
    let mut cluster = cluster_with_slots(2);
    let code = "[ $job != grid-1 ] || [ -e fixed ]";
    queue_script(&cluster, "grid", code, "--array 0-2");
    assert_eq!(run(&cluster, "wait grid").status.code(), Some(1));
    run_ok(&cluster, "rm grid-1 --yes");
    cluster.kill_coordinator();
    cluster.start_coordinator();
    let problem = "job grid-1 of array grid did not complete";
    assert_fails(&run(&cluster, "wait grid"), 1, problem);
    assert_fails(
        &submit_script(&cluster, "next", "true", "--after grid"),
        2,
        problem,
    );

    fs::write(cluster.sandbox.path().join("fixed"), "").unwrap();
    queue_script(&cluster, "grid", code, "--array 0-2");
    run_ok(&cluster, "wait grid");
    run_ok(&cluster, "rm grid-0 --yes");
    run_ok(&cluster, "wait grid");
}

#[test]
fn large_array_is_queued_in_the_order_of_its_indices() {
    let mut cluster = Cluster::new(BINARY);
    let output = submit_script(&cluster, "many", "true", "--array 0-299");
    let expected: Vec<String> = (0..300)
        .map(|index| format!("job many-{index} is queued"))
        .collect();
    assert_eq!(
        Vec::from_iter(stdout(&output).lines()),
        expected,
        "{output:?}"
    );
    cluster.start_worker("a", 1);
    wait_for_end(&cluster, "many-11", "completed");
    run_ok(&cluster, "cancel many");
    let starts = (0..12).map(|index| time_of(&cluster, &format!("many-{index}"), "generation"));
    assert!(starts.is_sorted());
}
