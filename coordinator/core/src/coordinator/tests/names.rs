//! Tests of workers on different machines that use the same name.

use super::*;

fn named_a(incarnation: u64, host: &str) -> v1::RegisterWorker {
    v1::RegisterWorker {
        worker: "a".to_owned(),
        incarnation,
        num_devices: 1,
        class: Some(v1::NumericsClass::default()),
        host: host.to_owned(),
        gpus: Vec::new(),
    }
}

fn hello(bench: &mut Bench, session: Session, worker: v1::RegisterWorker) {
    let hello = v1::WorkerHello {
        reads_job_spec: true,
        worker: Some(worker),
        ranks: Vec::new(),
    };
    bench.input(Input::Hello { session, hello });
}

#[test]
fn name_is_released_after_the_reconnect_window() {
    let (mut bench, first) = (Bench::new(), Session(1));
    hello(&mut bench, first, named_a(1, "10.0.0.1"));
    let has_rival = |bench: &Bench, host: &str| {
        let other = named_a(2, host);
        bench.coordinator.rival_of(&other, bench.now).is_some()
    };
    // The worker misses its heartbeats, but its machine may just be busy.
    bench.pass(5_000, &[]);
    assert!(has_rival(&bench, "10.0.0.2"));
    bench.input(Input::WorkerGone { session: first });
    bench.pass(4_000, &[]);
    assert!(has_rival(&bench, "10.0.0.2"));
    assert!(
        !has_rival(&bench, "10.0.0.1"),
        "the same host means a restart"
    );
    bench.pass(2_000, &[]);
    assert!(!has_rival(&bench, "10.0.0.2"));
}

#[test]
fn first_of_two_simultaneous_registrations_wins() {
    let mut bench = Bench::new();
    let [first, second] = [Session(1), Session(2)];
    hello(&mut bench, first, named_a(1, "10.0.0.1"));
    hello(&mut bench, second, named_a(2, "10.0.0.2"));
    let sent = bench.sent_to(second);
    let [To::Refused(refused)] = &sent[..] else {
        panic!("{sent:?}");
    };
    assert!(
        refused.reason.contains("is already running at 10.0.0.1"),
        "{refused:?}"
    );
    let first = bench.sent_to(first);
    assert!(matches!(&first[..], [To::Welcome(_)]), "{first:?}");
}
