//! Renewal, CA rotation, revocation and the switch from an open cluster, all while a job runs; and
//! machines that return after a long absence.

use std::collections::BTreeSet;
use std::time::Instant;

use muster_tests::{
    Cluster, Failpoints, Group, Signal, baseline_hashes, eventually, list_processes,
};
use serde_json::Value;

use super::{AS_TEST_USER, BINARY, TIMEOUT, assert_refused, run_as};

const STEPS: u64 = 600;

/// A part of a test. It is called once per training step until it returns true.
type Stage<'a> = &'a mut dyn FnMut(&mut Group, &Value) -> bool;

/// Runs a job on two ranks through `stages`, and checks that it lost no step and has the hashes of
/// an undisturbed run. Each stage also receives the job's view.
fn train_through(group: &mut Group, failpoints: &Failpoints, stages: &mut [Stage<'_>]) {
    let steps = format!("train.steps={STEPS}");
    group.cluster.wait_for_workers(2);
    let pause = failpoints.pause_at(0, 5);
    group
        .cluster
        .submit("small.toml", &[&steps, "workers.max=2"]);
    let mut paused_rank = Some(pause.wait("some steps", TIMEOUT));
    let mut stages = stages.iter_mut().peekable();
    let mut last_step = 0;
    failpoints.step_until("the stages of the test", TIMEOUT, || {
        drop(paused_rank.take());
        let Some(stage) = stages.peek_mut() else {
            return Some(());
        };
        let job = group.cluster.run(&["show", "digits", "--json"]).stdout;
        let job: Value = serde_json::from_slice(&job).unwrap_or_default();
        // A stage starts only once the job has advanced since the previous one.
        let step = job["step"].as_u64().unwrap_or_default();
        if step > last_step && stage(group, &job) {
            last_step = step;
            stages.next();
        }
        None
    });
    let cluster = &group.cluster;
    assert_eq!(
        cluster.hashes("digits"),
        baseline_hashes(BINARY, "small.toml", &[&steps])
    );
    let finished = cluster.events_of_kind("digits", "finished").remove(0);
    assert_eq!(
        (&finished["history"], &finished["steps_run"]),
        (&1.into(), &STEPS.into())
    );
}

fn identity_file(cluster: &Cluster, worker: &str) -> String {
    std::fs::read_to_string(
        cluster
            .sandbox
            .state_dir()
            .join(worker)
            .join("identity.pem"),
    )
    .unwrap()
}

fn is_running(cluster: &Cluster, pid: u32) -> bool {
    list_processes(&cluster.sandbox)
        .iter()
        .any(|(other, _)| *other == pid)
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn job_trains_through_renewals_a_leader_kill_a_rotation_and_a_revocation() {
    let mut group = Group::secure(BINARY, 3, &["--certificate-lifetime", "3s"]);
    let failpoints = Failpoints::new();
    group.cluster.use_failpoints(&failpoints);
    group.cluster.start_secure_worker("a", &AS_TEST_USER);
    let worker_b = group.cluster.start_secure_worker("b", &AS_TEST_USER);
    let old_ca = group.cluster.run_ok(&["coordinator", "ca"]);
    let certificates = std::cell::RefCell::new(BTreeSet::new());
    let has_renewed = |group: &Group, num_renewals: usize| {
        let mut certificates = certificates.borrow_mut();
        certificates.insert(identity_file(&group.cluster, "a"));
        certificates.len() > num_renewals
    };
    let killed = std::cell::Cell::new(0);
    train_through(
        &mut group,
        &failpoints,
        &mut [
            &mut |group, _| has_renewed(group, 4),
            &mut |group, _| {
                killed.set(group.leader());
                group.kill(killed.get());
                true
            },
            &mut |group, _| {
                // On a busy machine, the other member may miss the leader's deadline.
                let rotated = group.cluster.run(&["coordinator", "rotate-ca"]);
                let expected = format!("member {} did not respond", killed.get());
                String::from_utf8_lossy(&rotated.stdout).contains(&expected)
            },
            &mut |group, _| {
                has_renewed(group, 10) && !identity_file(&group.cluster, "a").contains(&old_ca)
            },
            // The member that missed the rotation returns, and must become able to lead.
            &mut |group, _| {
                group.start(killed.get());
                true
            },
            &mut |group, _| {
                let _ = group
                    .cluster
                    .run(&["coordinator", "transfer", &killed.get().to_string()]);
                group.leader() == killed.get()
            },
            &mut |group, job| {
                if job["world_size"] != 2 {
                    return false;
                }
                let start = Instant::now();
                let _ = group.cluster.run_ok(&["token", "revoke", "--worker", "b"]);
                eventually(TIMEOUT, "worker b to exit", || {
                    (!is_running(&group.cluster, worker_b)).then_some(())
                });
                println!(
                    "{:?} from the revocation to the worker's exit",
                    start.elapsed()
                );
                true
            },
            &mut |_, job| job["world_size"] == 1,
        ],
    );
    let log = std::fs::read_to_string(group.cluster.log_path("b")).unwrap();
    assert!(log.contains("the login of worker b was revoked"), "{log}");
    group.wait_until_applied(&group.ids());
    let audits = group
        .ids()
        .into_iter()
        .map(|id| group.run_on_member(id, &["audit", "--stale"]).stdout);
    let audits: BTreeSet<String> = audits
        .map(|stdout| String::from_utf8(stdout).unwrap())
        .collect();
    assert!(
        audits.len() == 1 && audits.iter().all(|audit| audit.contains("activate-ca")),
        "{audits:#?}"
    );
}

#[test]
#[ignore = "takes over 10 s on a slow machine, so it runs in the full tier"]
fn open_group_is_secured_while_a_job_trains() {
    let mut group = Group::new(BINARY, 3);
    let failpoints = Failpoints::new();
    group.cluster.use_failpoints(&failpoints);
    let workers = ["a", "b"].map(|name| (name, group.cluster.start_worker(name, 1)));
    let restart_worker = |group: &mut Group, (name, pid)| {
        // The ranks outlive a killed daemon, and the next one adopts them.
        group.cluster.sandbox.kill(pid, Signal::KILL);
        group.cluster.start_secure_worker(name, &AS_TEST_USER);
        true
    };
    train_through(
        &mut group,
        &failpoints,
        &mut [
            &mut |group, _| {
                group.start_secure(&["--allow-plaintext"], Group::kill);
                assert!(run_as(&group.cluster, "nobody", &["ps"]).status.success());
                true
            },
            &mut |group, _| restart_worker(group, workers[0]),
            &mut |group, _| restart_worker(group, workers[1]),
            &mut |group, _| {
                group
                    .cluster
                    .run_ok(&["token", "list"])
                    .matches("login  worker")
                    .count()
                    == 2
            },
            &mut |group, _| {
                group.settings.clear();
                for id in group.ids() {
                    group.kill(id);
                    group.start(id);
                }
                true
            },
            &mut |_, job| job["world_size"] == 2,
        ],
    );
    assert_refused(
        &run_as(&group.cluster, "nobody", &["ps"]),
        "requires a login",
    );
}

#[test]
fn worker_and_user_return_after_their_certificates_and_their_ca_are_gone() {
    let mut cluster = Cluster::secure(BINARY, &[]);
    let [first, second] = ["a", "b"].map(|name| cluster.start_secure_worker(name, &[]));
    cluster.log_in("ada", "submitter");
    cluster.wait_for_workers(2);
    for pid in [first, second] {
        cluster.sandbox.kill(pid, Signal::KILL);
    }
    let unused_token = cluster.token("viewer", &[]);
    let _ = cluster.run_ok(&["token", "revoke", "--worker", "b"]);
    for _ in 0..2 {
        let _ = cluster.run_ok(&["coordinator", "rotate-ca"]);
    }
    // A secure data directory needs no flag, and its coordinator no help, to start again.
    cluster.kill_coordinator();
    cluster.start_coordinator();
    cluster.start_worker("a", 1);
    cluster.wait_for_workers(1);
    let ca = cluster.run_ok(&["coordinator", "ca"]);
    assert!(identity_file(&cluster, "a").contains(&ca));
    assert_eq!(
        run_as(&cluster, "ada", &["coordinator", "ca"]).stdout,
        ca.as_bytes()
    );
    let login = run_as(
        &cluster,
        "eve",
        &["login", cluster.address(), "--token", &unused_token],
    );
    assert!(login.status.success(), "{login:?}");

    let mut revoked = cluster.sandbox.muster();
    revoked.args([
        "worker",
        "--join",
        cluster.address(),
        "--name",
        "b",
        "--state",
        "state/b",
    ]);
    assert_refused(&revoked.output().unwrap(), "was revoked");
    cluster.start_secure_worker("b", &[]);
    cluster.wait_for_workers(2);
}

#[test]
fn member_joins_with_a_token_and_a_restored_backup_stays_secure() {
    let mut group = Group::secure(BINARY, 1, &[]);
    group.cluster.log_in("ada", "submitter");
    let address = group.free_address();
    let _ = group.cluster.run_ok(&["coordinator", "add", &address]);
    group.settings = vec![format!(
        "--token={}",
        group.cluster.token("coordinator", &[])
    )];
    group.register_joiner(2, &address);
    group.start(2);
    group.wait_until_applied(&[1, 2]);
    // The new member has the credentials and the audit log from a snapshot.
    let audit = group.run_on_member(2, &["audit", "--stale", "--user", "ada"]);
    assert!(
        String::from_utf8_lossy(&audit.stdout).contains("join"),
        "{audit:?}"
    );
    let backup = group
        .cluster
        .sandbox
        .path()
        .join("backup")
        .display()
        .to_string();
    let _ = group.cluster.run_ok(&["coordinator", "backup", &backup]);

    let mut restored = Group::without_processes(BINARY, 1);
    restored.restore(1, &backup);
    restored.start(1);
    assert_refused(
        &run_as(&restored.cluster, "nobody", &["ps"]),
        "requires a login",
    );
    assert!(restored.cluster.run_ok(&["audit"]).contains("backup"));
}

#[test]
fn logins_and_tokens_of_users_expire_if_the_policy_says_so() {
    let mut cluster = Cluster::secure(BINARY, &[]);
    cluster.start_secure_worker("a", &AS_TEST_USER);
    cluster.wait_for_workers(1);
    let unused = cluster.token("submitter", &["--user", "ann", "--ttl", "never"]);
    cluster.log_in("ann", "submitter");
    let set_lifetime = |user: &str, lifetime: &str| {
        let path = cluster.sandbox.path().join("policy.toml");
        std::fs::write(&path, format!("login_lifetime = '{lifetime}'")).unwrap();
        run_as(&cluster, user, &["policy", "set", path.to_str().unwrap()])
    };
    cluster.log_in("boss", "admin");
    assert!(set_lifetime("boss", "1h").status.success());
    assert!(run_as(&cluster, "ann", &["ps"]).status.success());
    assert_refused(&set_lifetime("boss", "1ms"), "your own login");

    cluster.log_in("deputy", "admin");
    assert!(set_lifetime("deputy", "8s").status.success());
    let refusal = eventually(TIMEOUT, "the login to expire", || {
        Some(run_as(&cluster, "ann", &["ps"])).filter(|output| !output.status.success())
    });
    assert_refused(&refusal, "has expired, because it is older than 8s");
    let mut login = cluster.muster_as("ann");
    login
        .args(["login", cluster.address()])
        .env("MUSTER_TOKEN", unused);
    assert_refused(&login.output().unwrap(), "has expired");
    let worker_log = std::fs::read_to_string(cluster.log_path("a")).unwrap();
    assert!(!worker_log.contains("expired"), "{worker_log}");
}
