//! Several users of a secure cluster: jobs with one name, the cluster's load, and time limits.

use std::process::Output;

use muster_tests::{Cluster, eventually};
use serde_json::Value;

use super::{BINARY, TIMEOUT, assert_fails, run, run_ok, script, set_policy, show};

const USERS: [&str; 3] = ["ada", "bob", "cy@a-b.org"];

fn team() -> Cluster {
    let cluster = Cluster::secure(BINARY, &[]);
    for user in USERS {
        cluster.log_in(user, "submitter");
    }
    cluster
}

fn run_as(cluster: &Cluster, user: &str, line: &str) -> Output {
    cluster
        .muster_as(user)
        .args(line.split_whitespace())
        .output()
        .unwrap()
}

#[track_caller]
fn ok_as(cluster: &Cluster, user: &str, line: &str) -> String {
    let output = run_as(cluster, user, line);
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[track_caller]
fn json_as(cluster: &Cluster, user: &str, line: &str) -> Value {
    serde_json::from_str(&ok_as(cluster, user, &format!("{line} --json"))).unwrap()
}

#[test]
fn each_user_reaches_their_own_job_by_a_shared_name() {
    let cluster = &team();
    let submit = script(cluster, "train", "true");
    for user in USERS {
        ok_as(cluster, user, &submit);
        assert_eq!(json_as(cluster, user, "show train")["owner"], user);
        assert_eq!(show(cluster, &format!("{user}/train"))["owner"], user);
    }
    assert_eq!(show(cluster, "train")["owner"], "ada");
    let listed = ok_as(cluster, "bob", "ps");
    assert!(
        listed.contains("cluster: 0 jobs running, 3 queued") && !listed.contains("ada"),
        "{listed}"
    );
    // The answer does not show whether the other user has such a job.
    for name in ["ada/train", "unused@ada", "cy@a-b.org/train"] {
        for command in [
            "logs",
            "cancel",
            "hold",
            "download",
            &format!("{submit} --set name=x --after"),
        ] {
            let output = run_as(cluster, "bob", &format!("{command} {name}"));
            assert_fails(&output, 2, "belongs to another user");
        }
        let output = run_as(cluster, "bob", &format!("{submit} --set name={name}"));
        assert_fails(&output, 2, "invalid name");
    }

    // Each name in an admin's list means the job on that line.
    run_ok(cluster, &format!("{submit} --fresh"));
    for line in run_ok(cluster, "ps --json").lines() {
        let job: Value = serde_json::from_str(line).unwrap();
        assert_eq!(
            show(cluster, job["job"].as_str().unwrap())["owner"],
            job["owner"]
        );
    }
    run_ok(cluster, "cancel train");
    assert_eq!(show(cluster, "ada/train")["state"], "queued");

    ok_as(cluster, "ada", "cancel train");
    set_policy(cluster, "retention.max_age = '1s'");
    eventually(TIMEOUT, "the removal of two jobs", || {
        (run_ok(cluster, "ps --json").lines().count() == 2).then_some(())
    });
    assert_fails(
        &run(cluster, "cancel train"),
        2,
        "choose one: bob/train, cy@a-b.org/train",
    );
    assert_fails(&run_as(cluster, "ada", "logs train"), 2, "no job named");
    assert!(ok_as(cluster, "bob", &submit).contains("train@bob is already running"));
}

#[test]
fn rm_of_a_shared_name_deletes_only_the_users_own_job() {
    let cluster = &team();
    let submit = script(cluster, "train", "true");
    for user in USERS {
        ok_as(cluster, user, &submit);
        ok_as(cluster, user, "cancel train");
    }
    let usage = ok_as(cluster, "bob", "du");
    assert!(
        usage.contains("train@bob") && !usage.contains("ada"),
        "{usage}"
    );
    assert!(ok_as(cluster, "bob", "rm --yes train").contains("removed job train@bob"));
    // The bare name now means Ada's job.
    for name in ["train", "ada/train"] {
        let output = run_as(cluster, "bob", &format!("rm --yes --any-owner {name}"));
        assert_fails(&output, 2, "belongs to another user");
    }
    assert_fails(&run(cluster, "rm --yes train"), 2, "pass --any-owner");
    assert_eq!(show(cluster, "train")["owner"], "ada");
    run_ok(cluster, "rm --yes --any-owner ada/train");
    assert_eq!(show(cluster, "train")["owner"], USERS[2]);
}

#[test]
fn simultaneous_arrays_and_their_dependents_stay_apart() {
    let cluster = &team();
    let submit = &(script(cluster, "a", "true") + " --array 0-3");
    std::thread::scope(|scope| {
        for user in USERS {
            let mut command = cluster.muster_as(user);
            command.args(submit.split(' '));
            scope.spawn(move || {
                let output = command.output().unwrap();
                assert!(output.status.success(), "{output:?}");
            });
        }
    });
    for user in USERS {
        ok_as(
            cluster,
            user,
            &(script(cluster, "b", "true") + " --after a"),
        );
    }
    assert_fails(&run(cluster, "cancel a"), 2, "choose one: ada/a, bob/a");
    run_ok(cluster, "cancel bob/a");
    assert_fails(&run_as(cluster, "bob", "wait b"), 1, "cancelled");
    let jobs = run_ok(cluster, "ps --json");
    assert_eq!(jobs.lines().count(), 15);
    for line in jobs.lines() {
        let job: Value = serde_json::from_str(line).unwrap();
        assert_eq!(job["state"] == "cancelled", job["owner"] == "bob", "{job}");
    }
}

#[test]
fn own_local_run_comes_before_another_users_job() {
    let cluster = &team();
    ok_as(cluster, "bob", &script(cluster, "train", "true"));
    run_ok(cluster, "run --name train -- true");
    assert_fails(&run(cluster, "cancel train"), 2, "use bob/train");
    let output = run_as(cluster, "ada", "show train");
    assert_fails(&output, 0, "using your local run");
    let after = script(cluster, "next", "true") + " --after";
    assert_fails(&run(cluster, &format!("{after} train")), 2, "bob/train");
    assert_fails(&run(cluster, "rm train --yes"), 2, "pass --local");
    assert_eq!(show(cluster, "bob/train")["state"], "queued");

    run_ok(cluster, &format!("{after} bob/train"));
    run_ok(cluster, "hold train --user bob");
    run_ok(cluster, "rm train --yes --local");
    run_ok(cluster, "cancel train");
    assert_eq!(show(cluster, "bob/train")["state"], "cancelled");
}

#[test]
fn sweeps_several_names_and_a_user_select_jobs() {
    let cluster = &team();
    let changed = |user: &str, line: &str| {
        let output = ok_as(cluster, user, &format!("{line} --json"));
        let replies = output.lines().map(|line| line.parse::<Value>().unwrap());
        let mut jobs = Vec::from_iter(replies.map(|it| it["job"].as_str().unwrap().to_owned()));
        jobs.sort();
        jobs.join(" ")
    };
    cluster.log_in("root", "admin");
    let sweep = "submit small.toml --set name=s --set train.seed=1,2";
    ok_as(cluster, "ada", sweep);
    ok_as(cluster, "bob", sweep);
    ok_as(cluster, "ada", &script(cluster, "a", "true"));
    ok_as(
        cluster,
        "ada",
        &(script(cluster, "b", "true") + " --after s"),
    );

    for (user, line, expected) in [
        ("ada", "cancel a typo s", "no job was changed"),
        ("ada", "cancel a bob/s", "belongs to another user"),
        ("ada", "cancel --user bob --yes", "only an admin"),
        ("ada", "logs s", "such as s-seed-1"),
        ("root", "cancel s", "choose one: ada/s, bob/s"),
        ("root", "cancel --user ada", "pass --yes to cancel 4 jobs"),
        ("root", "cancel --user typo --yes", "no jobs of user"),
        ("root", "cancel --yes", "required"),
    ] {
        assert_fails(&run_as(cluster, user, line), 2, expected);
    }
    assert_eq!(changed("ada", "hold a s s-seed-1"), "a s-seed-1 s-seed-2");
    assert_eq!(changed("root", "hold --user ada --yes"), "b");
    assert_eq!(changed("root", "release --user ada a b"), "a b");
    assert_eq!(changed("ada", "cancel s"), "s-seed-1 s-seed-2");
    assert_fails(&run_as(cluster, "ada", "wait s"), 1, "s-seed-2: cancelled");
    assert_fails(&run_as(cluster, "ada", "wait b"), 1, "cancelled");
    assert_fails(
        &run_as(cluster, "ada", "cancel b a"),
        0,
        "b has already ended",
    );
    assert_eq!(changed("root", "cancel --user ada --yes"), "");
    let bobs = "s-seed-1@bob s-seed-2@bob";
    assert_eq!(changed("root", "cancel --user bob --yes"), bobs);
    assert!(ok_as(cluster, "bob", "rm s --yes").contains("removed 2 jobs"));
}

#[test]
fn jobs_with_one_name_and_folder_resume_fork_and_rewind_separately() {
    let mut cluster = team();
    cluster.start_secure_worker("a", &[]);
    let cluster = &cluster;
    let submit =
        "submit small.toml --set workers.max=1 --set checkpoint.folder=shared --set train.epochs";
    for user in ["ada", "bob"] {
        assert_eq!(json_as(cluster, user, &format!("{submit}=1"))["step"], 0);
        let end = json_as(cluster, user, "wait digits");
        ok_as(
            cluster,
            user,
            &format!("fork digits copy --step {}", end["step"]),
        );
        assert_eq!(
            json_as(cluster, user, "wait copy")["arena_hash"],
            end["arena_hash"]
        );
    }
    let before = show(cluster, "ada/digits");
    let step = &before["step"];
    assert_eq!(
        json_as(cluster, "bob", &format!("{submit}=2"))["step"],
        *step
    );
    ok_as(cluster, "bob", "wait digits");
    run_ok(cluster, "export bob/digits bob.safetensors");
    assert_fails(
        &run_as(cluster, "bob", "evaluate runs/typo"),
        2,
        "no file or folder is named",
    );
    let rewound = json_as(cluster, "bob", &format!("rewind digits --to {step} --hold"));
    assert_eq!(rewound["job"], "digits@bob");
    ok_as(cluster, "bob", "cancel digits");
    ok_as(cluster, "bob", &format!("{submit}=1 --fresh"));
    ok_as(cluster, "bob", "wait digits");
    assert_eq!(show(cluster, "ada/digits")["history"], before["history"]);
    ok_as(cluster, "ada", "ledger digits --verify");
}

#[test]
fn policy_sets_the_default_and_the_maximum_time_limit() {
    let cluster = &team();
    let submit = script(cluster, "j", "true");
    let limit_s = || show(cluster, "j")["time_limit_s"].as_f64();
    set_policy(cluster, "default_time_limit = '1h'\nmax_time_limit = '2h'");
    assert_eq!(
        json_as(cluster, "ada", "policy show")["max_time_limit_s"].as_f64(),
        Some(7200.0)
    );
    let refuse = |line: &str| {
        let output = run_as(cluster, "ada", &format!("{line} --time-limit 3h"));
        assert_fails(&output, 2, "above the maximum of 2h");
    };
    refuse(&submit);
    ok_as(cluster, "ada", &submit);
    assert_eq!(limit_s(), Some(3600.0));
    refuse(&submit);
    refuse("update j");
    run_ok(cluster, "update j --time-limit 5h");
    ok_as(cluster, "ada", "update j --time-limit 4h");
    ok_as(cluster, "ada", &submit);
    assert_eq!(limit_s(), Some(14400.0));

    set_policy(cluster, "max_time_limit = '1m'");
    ok_as(cluster, "ada", "cancel j");
    ok_as(cluster, "ada", &submit);
    assert_eq!(limit_s(), Some(60.0));
    let policy = "default_time_limit = '3h'\nmax_time_limit = '2h'";
    std::fs::write(cluster.sandbox.path().join("bad.toml"), policy).unwrap();
    assert_fails(
        &run(cluster, "policy set bad.toml"),
        2,
        "longer than max_time_limit",
    );
}
