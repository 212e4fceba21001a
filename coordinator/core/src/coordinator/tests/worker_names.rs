//! Tests in which two workers, or two connections from one worker, register the same name.

use super::*;

fn worker_a_on(incarnation: u64, host: &str) -> v1::RegisterWorker {
    v1::RegisterWorker {
        worker: "a".to_owned(),
        incarnation,
        num_devices: 1,
        capacity: None,
        class: Some(v1::NumericsClass::default()),
        host: host.to_owned(),
        gpus: Vec::new(),
        only_owner: None,
        labels: Default::default(),
    }
}

fn hello(harness: &mut Harness, session: Session, worker: v1::RegisterWorker) {
    let hello = v1::WorkerHello {
        reads_job_spec: true,
        open_logs: Vec::new(),
        health: None,
        version: None,
        worker: Some(worker),
        ranks: Vec::new(),
    };
    harness.input(Input::Hello { session, hello });
}

#[test]
fn name_is_released_after_the_reconnect_window() {
    let mut harness = Harness::new();
    let first = Session(1);
    hello(&mut harness, first, worker_a_on(1, "10.0.0.1"));
    let has_conflict = |harness: &Harness, host: &str| {
        let other = worker_a_on(2, host);
        harness
            .coordinator
            .view()
            .find_name_conflict(&other, harness.now)
            .is_some()
    };
    // The worker misses its heartbeats, but its machine may just be busy.
    harness.advance(5_000, &[]);
    assert!(has_conflict(&harness, "10.0.0.2"));
    harness.input(Input::WorkerGone { session: first });
    harness.advance(4_000, &[]);
    assert!(has_conflict(&harness, "10.0.0.2"));
    assert!(
        !has_conflict(&harness, "10.0.0.1"),
        "the same host means a restart"
    );
    harness.advance(2_000, &[]);
    assert!(!has_conflict(&harness, "10.0.0.2"));
}

#[test]
fn first_of_two_simultaneous_registrations_wins() {
    let mut harness = Harness::new();
    let [first, second] = [Session(1), Session(2)];
    hello(&mut harness, first, worker_a_on(1, "10.0.0.1"));
    hello(&mut harness, second, worker_a_on(2, "10.0.0.2"));
    let sent = harness.take_sent(second);
    let [ToWorker::Refused(refused)] = &sent[..] else {
        panic!("{sent:?}");
    };
    assert!(
        refused.reason.contains("is already running at 10.0.0.1"),
        "{refused:?}"
    );
    let first = harness.take_sent(first);
    assert!(matches!(&first[..], [ToWorker::Welcome(_)]), "{first:?}");
}

#[test]
fn second_stream_of_a_worker_supersedes_the_first() {
    let mut harness = Harness::new();
    let [first, second] = [(); 2].map(|()| harness.hello("a", 1, Vec::new()));
    let refused: Vec<bool> = [first, second]
        .into_iter()
        .flat_map(|session| harness.take_sent(session))
        .filter_map(|message| match message {
            ToWorker::Refused(refused) => Some(refused.superseded),
            _ => None,
        })
        .collect();
    assert_eq!(
        refused,
        [true],
        "only one stream is closed, and its worker may reconnect"
    );
}

#[test]
fn older_of_two_workers_with_the_same_name_is_refused() {
    let mut harness = Harness::new();
    let new = harness.hello("a", 2, Vec::new());
    let old = harness.hello("a", 1, Vec::new());
    assert!(
        harness
            .take_sent(old)
            .iter()
            .any(|message| matches!(message, ToWorker::Refused(_)))
    );
    assert!(
        harness
            .take_sent(new)
            .iter()
            .all(|message| !matches!(message, ToWorker::Refused(_)))
    );
    let anonymous = v1::WorkerHello {
        reads_job_spec: true,
        open_logs: Vec::new(),
        health: None,
        version: None,
        worker: None,
        ranks: Vec::new(),
    };
    harness.input(Input::Hello {
        session: Session(77),
        hello: anonymous,
    });
    assert!(matches!(
        harness.take_sent(Session(77))[..],
        [ToWorker::Refused(_)]
    ));
}
