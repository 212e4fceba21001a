//! Dependencies between jobs, and job arrays.

use muster_tests::Cluster;
use serde_json::Value;

use super::{
    UNTIL_ENDED, assert_fails, cluster_with_slots, end_script, queue_script, read, run, run_ok,
    script, set_policy, show, submit_script, time_of, wait_for_end, wait_for_ranks,
    wait_for_reason,
};

#[test]
fn jobs_start_or_are_cancelled_by_the_outcome_of_their_dependencies() {
    let cluster = cluster_with_slots(4);
    let cases = [
        ("after", "good", "completed"),
        ("after", "bad", "cancelled"),
        ("after-failure", "good", "cancelled"),
        ("after-failure", "bad", "completed"),
        ("after-any", "good", "completed"),
        ("after-any", "bad", "completed"),
    ];
    for job in ["good", "bad"] {
        queue_script(&cluster, job, UNTIL_ENDED, "");
    }
    for (flag, dependency, _) in cases {
        let job = format!("{flag}-{dependency}");
        queue_script(&cluster, &job, "true", &format!("--{flag} {dependency}"));
        wait_for_reason(&cluster, &job, dependency);
    }
    queue_script(&cluster, "indirect", "true", "--after after-bad");
    let cycle = submit_script(&cluster, "bad", UNTIL_ENDED, "--after indirect");
    assert_fails(&cycle, 2, "cycle (bad -> indirect -> after-bad -> bad)");

    end_script(&cluster, "good", 0);
    end_script(&cluster, "bad", 3);
    for (flag, dependency, state) in cases {
        let job = format!("{flag}-{dependency}");
        let finished = wait_for_end(&cluster, &job, state);
        if state == "completed" {
            let start = time_of(&cluster, &job, "generation");
            assert!(start >= time_of(&cluster, dependency, "finished"), "{job}");
        } else {
            assert!(finished["reason"].as_str().unwrap().contains(dependency));
            assert!(cluster.events_of_kind(&job, "generation").is_empty());
        }
    }
    wait_for_end(&cluster, "indirect", "cancelled");

    for (options, expected) in [
        ("--after bad", "has already ended (failed)"),
        ("--after missing", "job missing, which does not exist"),
        ("--after late", "cycle (late -> late)"),
    ] {
        let output = submit_script(&cluster, "late", "true", options);
        assert_fails(&output, 2, expected);
    }
    queue_script(&cluster, "late", "true", "--after good --after-failure bad");
    wait_for_end(&cluster, "late", "completed");
}

/// Runs a submission, and returns the name and status of each job.
#[track_caller]
fn statuses(cluster: &Cluster, line: &str) -> Vec<String> {
    let output = run_ok(cluster, &format!("{line} --json"));
    let replies = output.lines().map(|line| line.parse::<Value>().unwrap());
    let replies = replies.map(|reply| format!("{} {}", reply["job"], reply["status"]));
    replies.map(|reply| reply.replace('"', "")).collect()
}

#[test]
fn array_runs_within_its_limit_and_can_be_submitted_again() {
    let cluster = cluster_with_slots(4);
    set_policy(&cluster, "max_jobs_per_user = 3");
    let code = format!("echo $job $PART >> $job.lines; {UNTIL_ENDED}");
    let options = r#"--array 0-3%2 --set program.variables=["PART=p{index}"]"#;
    let submit = format!("{} {options}", script(&cluster, "grid", &code));
    let expected = "stopped at job grid-3 after submitting 3 of 4 jobs (grid-0 to grid-2)";
    assert_fails(&run(&cluster, &submit), 1, expected);
    wait_for_ranks(&cluster, "grid-0", 1);
    wait_for_ranks(&cluster, "grid-1", 1);
    wait_for_reason(&cluster, "grid-2", "array");
    end_script(&cluster, "grid-0", 0);
    wait_for_end(&cluster, "grid-0", "completed");

    set_policy(&cluster, "");
    let expected = [
        "grid-0 already_finished",
        "grid-1 already_running",
        "grid-2 already_running",
        "grid-3 queued",
    ];
    assert_eq!(statuses(&cluster, &submit), expected);
    queue_script(
        &cluster,
        "merge",
        "cat grid-?.lines > merged",
        "--after grid",
    );
    assert_eq!(
        run_ok(&cluster, "update grid --priority 2").lines().count(),
        3
    );
    wait_for_ranks(&cluster, "grid-2", 1);
    wait_for_reason(&cluster, "grid-3", "array");
    for job in ["grid-1", "grid-2", "grid-3"] {
        end_script(&cluster, job, 0);
    }
    wait_for_end(&cluster, "merge", "completed");
    let expected = "grid-0 p0\ngrid-1 p1\ngrid-2 p2\ngrid-3 p3\n";
    assert_eq!(read(&cluster, "merged"), expected);
    assert_eq!(
        run_ok(&cluster, "wait grid").matches("completed").count(),
        4
    );
    assert_fails(&run(&cluster, "cancel grid"), 2, "have already ended");

    // An array takes over the name of a job that has ended.
    let submit = "submit small.toml --set name=merge --set train.seed={index} --array 1,5 --hold";
    assert_eq!(
        statuses(&cluster, submit),
        ["merge-1 queued", "merge-5 queued"]
    );
    let [first, second] = ["merge-1", "merge-5"].map(|job| show(&cluster, job));
    assert_ne!(first["identity"], second["identity"]);
    assert_eq!(run_ok(&cluster, "cancel merge --json").lines().count(), 2);
    assert_fails(&run(&cluster, "wait merge"), 1, "job merge-5: cancelled");
}
