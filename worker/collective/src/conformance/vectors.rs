//! Tests of point-to-point vector transfers.

use super::*;

/// Returns values with varied bit patterns, including NaNs with payloads.
fn vector(num_elements: usize) -> Vec<f32> {
    let bits = (0..num_elements as u32).map(|index| index.wrapping_mul(0x9e37_79b9) ^ 0x7fc0_0001);
    bits.map(f32::from_bits).collect()
}

pub(super) fn vectors_of_any_length_arrive_bitwise_identical(driver: Driver) {
    // The fourth length exceeds one 64 MiB message.
    let lengths = [0, 1, 100_001, (16 << 20) + 3, 2];
    on_ranks(driver(3, Generation(1)), |mut group| {
        match group.membership().rank {
            RankId(0) => {
                for len in lengths {
                    group
                        .send_vector(RankId(2), &vector(len), TIMEOUT)
                        .expect("sent");
                    group
                        .send(RankId(2), b"between".to_vec(), TIMEOUT)
                        .expect("sent");
                }
                group.barrier(TIMEOUT).expect("all ranks take part");
            }
            RankId(1) => group.barrier(TIMEOUT).expect("all ranks take part"),
            _ => {
                for len in lengths {
                    let received = group.recv_vector(RankId(0), len, TIMEOUT);
                    let received = received.expect("the vector was sent");
                    assert!(
                        bits(&received) == bits(&vector(len)),
                        "the vector of {len} elements is not bitwise identical"
                    );
                    let message = group.recv(RankId(0), TIMEOUT);
                    assert_eq!(message, Ok(b"between".to_vec()));
                }
                group.barrier(TIMEOUT).expect("all ranks take part");
            }
        }
    });
}

pub(super) fn wrong_vector_length_is_a_protocol_error(driver: Driver) {
    type Send = fn(&mut Group) -> Result<(), Error>;
    let cases: [(Send, &str); 4] = [
        (
            |group| group.send_vector(RankId(1), &[1.0; 11], TIMEOUT),
            "received a vector of 11 elements: expected a vector of 10 elements",
        ),
        (
            |group| group.send_vector(RankId(1), &[], TIMEOUT),
            "received a vector of 0 elements: expected a vector of 10 elements",
        ),
        (
            |group| group.send(RankId(1), vec![0; 40], TIMEOUT),
            "received a message of 40 bytes: expected a vector of 10 elements",
        ),
        (
            |group| {
                group.send(RankId(1), vec![10, 0, 0, 0, 0, 0, 0, 0], TIMEOUT)?;
                group.send(RankId(1), vec![0; 41], TIMEOUT)
            },
            "received 41 bytes of vector data: expected 40",
        ),
    ];
    for (send, expected) in cases {
        on_ranks(driver(2, Generation(1)), |mut group| {
            if group.membership().rank == RankId(0) {
                return send(&mut group).expect("sent");
            }
            let protocol_error = Error::Protocol {
                rank: RankId(0),
                detail: expected.to_owned(),
            };
            let result = group.recv_vector(RankId(0), 10, TIMEOUT);
            assert_eq!(result, Err(protocol_error.clone()));
            assert_eq!(
                group.barrier(TIMEOUT),
                Err(protocol_error),
                "the error persists"
            );
        });
    }
}

pub(super) fn vector_timeout_fails_the_group_only_mid_transfer(driver: Driver) {
    let (stopped, stopped_rx) = mpsc::channel::<()>();
    let stopped_rx = Mutex::new(stopped_rx);
    on_ranks(driver(2, Generation(1)), |mut group| {
        let timed_out = Error::TimedOut {
            waiting_for: vec![RankId(0)],
        };
        if group.membership().rank == RankId(0) {
            group.barrier(TIMEOUT).expect("the group remains usable");
            // Announce a vector of one element, but never send it.
            let length_prefix = vec![1, 0, 0, 0, 0, 0, 0, 0];
            group.send(RankId(1), length_prefix, TIMEOUT).expect("sent");
            group.barrier(TIMEOUT).expect("all ranks take part");
            let stopped = stopped_rx.lock().expect("no panic").recv_timeout(TIMEOUT);
            return stopped.expect("rank 1 has timed out");
        }
        let short_timeout = Duration::from_millis(20);
        let result = group.recv_vector(RankId(0), 1, short_timeout);
        assert_eq!(result, Err(timed_out.clone()));
        group.barrier(TIMEOUT).expect("the group remains usable");
        group
            .barrier(TIMEOUT)
            .expect("the length prefix arrives before this barrier");
        let result = group.recv_vector(RankId(0), 1, short_timeout);
        assert_eq!(result, Err(timed_out.clone()));
        assert_eq!(group.barrier(TIMEOUT), Err(timed_out), "the error persists");
        stopped.send(()).expect("rank 0 is receiving");
    });
}

pub(super) fn revocation_interrupts_a_blocked_send(driver: Driver) {
    let mut groups = driver(2, Generation(1));
    let mut receiver = groups.pop().expect("two ranks");
    let mut sender = groups.pop().expect("two ranks");
    let revoker = sender.revoker();
    let start = Instant::now();
    thread::scope(|scope| {
        let sending = scope.spawn(move || {
            let begin = b"begin".to_vec();
            sender
                .send(RankId(1), begin, TIMEOUT)
                .expect("the queue has space");
            // More than all queues and kernel buffers can hold.
            sender.send(RankId(1), vec![0; 512 << 20], TIMEOUT)
        });
        let begin = receiver.recv(RankId(0), TIMEOUT);
        assert_eq!(begin, Ok(b"begin".to_vec()));
        // The receiver reads part of the large message, then stops reading without leaving.
        let waiting_for = vec![RankId(0)];
        let unfinished = receiver.recv(RankId(0), Duration::from_millis(5));
        assert_eq!(unfinished, Err(Error::TimedOut { waiting_for }));
        revoker.revoke();
        assert_eq!(sending.join().expect("no panic"), Err(Error::Revoked));
    });
    assert!(
        start.elapsed() < IMMEDIATE_LIMIT,
        "took {:?}",
        start.elapsed()
    );
}

pub(super) fn simultaneous_sends_do_not_deadlock(driver: Driver) {
    // More than the queues at both ends and the kernel buffers can hold.
    const NUM_MESSAGES: usize = 2000;
    on_ranks(driver(2, Generation(1)), |mut group| {
        let peer = RankId(1 - group.membership().rank.0);
        let message = vec![7; 32 << 10];
        for _ in 0..NUM_MESSAGES {
            group.send(peer, message.clone(), TIMEOUT).expect("sent");
        }
        for _ in 0..NUM_MESSAGES {
            assert!(group.recv(peer, TIMEOUT).as_ref() == Ok(&message));
        }
    });
}
