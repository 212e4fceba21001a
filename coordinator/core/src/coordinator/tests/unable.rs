//! Tests of machines that cannot run a job. The job fails with a single message as soon as that is
//! certain.

use super::*;

const MEMORY: &str = "the ranks on worker a reached its memory limit of 560 MB";

fn unable(why: &str) -> Report {
    Report::Unable(v1::Unable {
        reason: why.to_owned(),
    })
}

/// Builds the exit report of a rank that was killed and would be killed again on this machine.
fn killed(key: &v1::RankKey) -> From {
    From::Exited(v1::RankExited {
        key: Some(key.clone()),
        reason: "signal 9".to_owned(),
        repeats: MEMORY.to_owned(),
        ..v1::RankExited::default()
    })
}

fn state(bench: &Bench) -> (String, String) {
    let view = bench.coordinator.job_view(JOB).unwrap();
    (view.state, view.reason)
}

fn num_worlds(bench: &Bench) -> usize {
    let kinds = bench.kinds();
    kinds.iter().filter(|kind| *kind == "generation").count()
}

#[test]
fn job_that_no_machine_can_start_fails_in_its_first_world() {
    let (mut bench, ranks) = running();
    let why = "/checkpoints does not exist";
    for (session, key) in &ranks {
        bench.report(*session, key, unable(why));
    }
    let expected = ("failed".to_owned(), why.to_owned());
    assert_eq!((state(&bench), num_worlds(&bench)), (expected, 1));
    // The user fixes the folder.
    bench.request(4, submit());
    bench.pass(3_000, &[ranks[0].0, ranks[1].0]);
    assert_eq!(
        (state(&bench).0.as_str(), num_worlds(&bench)),
        ("running", 2)
    );
}

#[test]
fn rank_with_the_state_survives_when_no_replacement_fits_in_memory() {
    let (mut bench, ranks) = running();
    let [(a, of_a), (b, of_b)] = &ranks;
    bench.send(*b, killed(of_b));
    bench.report(*a, of_a, closed(Some(0), &[1], "rank 1 is lost"));
    bench.pass(3_000, &[*a, *b]);
    let reason = bench.events.iter().find_map(|event| match &event.what {
        What::Lost { reason, .. } => Some(reason.clone()),
        _ => None,
    });
    assert_eq!(reason.as_deref(), Some(MEMORY));
    let view = bench.coordinator.job_view(JOB).unwrap();
    // No process is started on the machine where the rank was killed.
    assert!(view.standbys.is_empty(), "{:?}", view.standbys);
    assert_eq!(view.state, "running", "{}", view.reason);
    bench.send(*a, killed(of_a));
    let expected = ("failed".to_owned(), MEMORY.to_owned());
    assert_eq!(state(&bench), expected);
}

#[test]
fn machine_is_retried_after_its_worker_restarts() {
    let (mut bench, ranks) = running();
    let [(a, of_a), (b, of_b)] = &ranks;
    bench.report(*b, of_b, unable("/checkpoints does not exist"));
    bench.report(*a, of_a, closed(Some(0), &[1], "rank 1 is lost"));
    bench.pass(3_000, &[*a, *b]);
    let standbys = |bench: &Bench| bench.coordinator.job_view(JOB).unwrap().standbys;
    assert!(standbys(&bench).is_empty());
    // The user mounts the folder.
    let b = bench.hello("b", 2, Vec::new());
    bench.pass(100, &[*a, b]);
    let on: Vec<String> = standbys(&bench).into_iter().map(|one| one.worker).collect();
    assert_eq!(on, ["b"]);
}

#[test]
fn machine_without_memory_for_a_joining_rank_is_tried_twice() {
    let (mut bench, [(a, rank_a), (b, _)]) = running();
    bench.step(&rank_a, 1);
    let c = bench.hello("c", 1, Vec::new());
    for _ in 0..2 {
        bench.pass(3_000, &[a, b, c]);
        let joiner = bench.assigned(c).unwrap().key();
        bench.send(c, killed(&joiner));
    }
    bench.pass(60_000, &[a, b, c]);
    assert!(bench.assigned(c).is_none());
    assert_eq!(state(&bench).0, "running");
}

#[test]
fn rank_killed_after_running_steps_is_replaced_once() {
    let (mut bench, ranks) = running();
    bench.step(&ranks[0].1, 1);
    bench.checkpoint(&ranks, 1);
    for (session, key) in &ranks {
        bench.send(*session, killed(key));
    }
    bench.pass(3_000, &[ranks[0].0, ranks[1].0]);
    assert_eq!(
        (state(&bench).0.as_str(), num_worlds(&bench)),
        ("running", 2)
    );
}
