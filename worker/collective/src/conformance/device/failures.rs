//! Tests of failing reductions over device memory: rank loss in every phase, revocation
//! (cancellation), timeouts and device failures.

use super::*;

/// A timeout that is long enough to expire during the transfers, not during the initial exchange.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A fake transfer backend that injects a fault after a given number of transfers.
#[derive(Debug)]
struct FaultyTransport {
    inner: InMemoryTransport,
    /// The number of transfers left before the fault.
    num_left: u32,
    fault: Fault,
}

#[derive(Debug)]
enum Fault {
    /// Cancels the rank's operations. The test then treats the rank as crashed.
    Revoke(Revoker),
    /// Makes the rank's communication library fail with this message.
    Fail(&'static str),
}

impl FaultyTransport {
    fn inject(&mut self) -> Result<(), DeviceTransportError> {
        match &self.fault {
            Fault::Revoke(revoker) => {
                revoker.revoke();
                Ok(())
            }
            Fault::Fail(detail) => Err(DeviceTransportError::new(*detail)),
        }
    }
}

impl DeviceTransport for FaultyTransport {
    fn begin(&mut self, transfer: Transfer) -> Result<TransferId, DeviceTransportError> {
        if self.num_left == 0 {
            self.inject()?;
        }
        self.num_left = self.num_left.saturating_sub(1);
        self.inner.begin(transfer)
    }

    fn wait(
        &mut self,
        transfer_id: TransferId,
        timeout: Duration,
    ) -> Result<bool, DeviceTransportError> {
        let is_complete = self.inner.wait(transfer_id, timeout)?;
        if is_complete && self.num_left == 0 {
            self.inject()?;
        }
        Ok(is_complete)
    }

    fn abort(&mut self, timeout: Duration) -> bool {
        self.inner.abort(timeout)
    }

    fn close(&mut self, timeout: Duration) {
        self.inner.close(timeout);
    }
}

/// Builds the device group of a rank that hits `fault` after `num_left` transfers.
fn join_faulty(test_rank: TestRank, num_left: u32, fault: Fault) -> (DeviceGroup, Device) {
    let transport = FaultyTransport {
        inner: test_rank.transport,
        num_left,
        fault,
    };
    let group = DeviceGroup::new(test_rank.group, Some(Box::new(transport)));
    (
        group.expect("the group has a communicator"),
        test_rank.device,
    )
}

#[track_caller]
fn assert_lost_rank_1(error: &Error) {
    match error {
        Error::PeerLost {
            rank: RankId(1),
            reason,
        } => assert_closed(*reason),
        other => panic!("{other:?}"),
    }
}

pub(in super::super) fn device_rank_crash_in_any_phase_is_reported_and_recovered(driver: Driver) {
    // Three buckets take three scatters and three gathers in canonical mode, or three all-reduces
    // in fast mode. Crash at the first transfer, between any two, and just before the final
    // metadata exchange.
    for num_left in 0..=6 {
        assert_crash_recovery(driver, Mode::Canonical, num_left);
    }
    for num_left in 0..=3 {
        assert_crash_recovery(driver, Mode::Fast, num_left);
    }
}

/// Crashes rank 1 of four after `num_left` transfers. The others finish the step in a new process
/// group.
fn assert_crash_recovery(driver: Driver, mode: Mode, num_left: u32) {
    let range = |start, end| IndexRange::new(start, end);
    let single_range = |start, end| vec![range(start, end)];
    let shards = [
        single_range(0, 2),
        single_range(2, 4),
        single_range(4, 6),
        single_range(6, 8),
    ];
    let survivors = on_test_ranks(
        test_ranks(driver, Generation(1), &devices(4)),
        |test_rank| {
            let rank = test_rank.membership().rank;
            let operation =
                device_operation(&test_rank.device, rank, mode, 8, &shards, MULTI_BUCKET_LEN);
            if rank == RankId(1) {
                let fault = Fault::Revoke(test_rank.group.revoker());
                let (mut group, mut device) = join_faulty(test_rank, num_left, fault);
                let result = group.all_reduce(operation, Vec::new(), &mut device, TIMEOUT);
                assert_eq!(result, Err(Error::Revoked));
                group.simulate_crash();
                return None;
            }
            let (mut group, mut device, _) = test_rank.join();
            let start = Instant::now();
            let error = group.all_reduce(operation.clone(), Vec::new(), &mut device, TIMEOUT);
            let error = error.expect_err("a rank is missing");
            assert!(
                start.elapsed() < IMMEDIATE_LIMIT,
                "took {:?}",
                start.elapsed()
            );
            assert_lost_rank_1(&error);
            let repeated = group.all_reduce(operation.clone(), Vec::new(), &mut device, TIMEOUT);
            assert_eq!(repeated, Err(error), "the error persists");
            assert_unmodified(&device, &operation);
            Some((device, operation))
        },
    );
    let survivors: Vec<_> = survivors.into_iter().flatten().collect();
    let devices: Vec<Device> = survivors.iter().map(|(device, _)| device.clone()).collect();
    // The survivors keep their existing sums. Two of them each recompute one of rank 1's shards.
    let shards = [
        single_range(0, 3),
        vec![range(3, 4), range(4, 6)],
        single_range(6, 8),
    ];
    let holdings = [
        vec![range(0, 2), range(2, 3)],
        vec![range(3, 4), range(4, 6)],
        vec![range(6, 8)],
    ];
    on_test_ranks(test_ranks(driver, Generation(2), &devices), |test_rank| {
        let rank = test_rank.membership().rank;
        let (mut group, mut device, _) = test_rank.join();
        let mut operation =
            device_operation(&device, rank, Mode::Canonical, 8, &shards, MULTI_BUCKET_LEN);
        assert_eq!(operation.holdings, holdings);
        let retained = survivors[Membership::index(rank)].1.local_sums[0];
        for subtree in &mut operation.local_sums {
            if subtree.range == retained.range {
                assert!(device.free(subtree.values));
                *subtree = retained;
            }
        }
        let reduced = group.all_reduce(operation.clone(), metadata(rank, 4), &mut device, TIMEOUT);
        assert_eq!(reduced, Ok(all_metadata(3)));
        assert_output(&device, &operation);
        assert_unmodified(&device, &operation);
    });
}

pub(in super::super) fn revocation_interrupts_blocked_device_transfers(driver: Driver) {
    let shards = even_ranges(6, 3);
    let (revokers, revoker_rx) = mpsc::channel::<Revoker>();
    let revoker_rx = Mutex::new(revoker_rx);
    for mode in [Mode::Canonical, Mode::Fast] {
        on_test_ranks(
            test_ranks(driver, Generation(1), &devices(3)),
            |test_rank| {
                let rank = test_rank.membership().rank;
                let (mut group, mut device, fabric) = test_rank.join();
                let operation = device_operation(&device, rank, mode, 6, &shards, MULTI_BUCKET_LEN);
                let mut running = group
                    .begin(operation.clone(), TIMEOUT)
                    .expect("all ranks take part");
                if rank == RankId(1) {
                    // Rank 1 starts no transfer, so the others wait until it revokes them.
                    // A revocation reaches all ranks, so both must have started before the first.
                    let receiver = revoker_rx.lock().expect("no panic");
                    for revoker in [(); 2].map(|()| receiver.recv_timeout(TIMEOUT)) {
                        revoker.expect("every rank sends its revoker").revoke();
                    }
                    drop(running);
                    return;
                }
                assert_eq!(running.start_next(&mut device), Ok(true));
                revokers
                    .send(running.revoker())
                    .expect("rank 1 is receiving");
                let start = Instant::now();
                assert_eq!(running.finish(Vec::new(), &mut device), Err(Error::Revoked));
                assert!(
                    start.elapsed() < IMMEDIATE_LIMIT,
                    "took {:?}",
                    start.elapsed()
                );
                assert!(fabric.num_started(rank) > 0);
                assert_unmodified(&device, &operation);
            },
        );
    }
}

pub(in super::super) fn timeout_interrupts_blocked_device_transfers(driver: Driver) {
    let shards = even_ranges(6, 3);
    // The timeout error names a rank that never joins the operation. It names no rank if a device
    // is merely slow, because all ranks still respond.
    with_growing_timeout(SHORT_TIMEOUT, |short_timeout| {
        let mut ranks = test_ranks(driver, Generation(1), &devices(3));
        let _idle = ranks.remove(1);
        let errors = on_test_ranks(ranks, |test_rank| {
            let rank = test_rank.membership().rank;
            let (mut group, mut device, _) = test_rank.join();
            let operation =
                device_operation(&device, rank, Mode::Canonical, 6, &shards, MULTI_BUCKET_LEN);
            group.all_reduce(operation, Vec::new(), &mut device, short_timeout)
        });
        let waiting_for = vec![RankId(1)];
        let missing = Err(Error::TimedOut { waiting_for });
        let all_match = errors.iter().all(|error| *error == missing);
        all_match.then_some(()).ok_or_else(|| format!("{errors:?}"))
    });
    with_growing_timeout(SHORT_TIMEOUT, |short_timeout| {
        let ranks = on_test_ranks(
            test_ranks(driver, Generation(2), &devices(3)),
            |test_rank| {
                let rank = test_rank.membership().rank;
                let (mut group, mut device, fabric) = test_rank.join();
                fabric.block(RankId(1));
                let operation =
                    device_operation(&device, rank, Mode::Canonical, 6, &shards, MULTI_BUCKET_LEN);
                group.group().barrier(TIMEOUT).expect("all ranks take part");
                let error =
                    group.all_reduce(operation.clone(), Vec::new(), &mut device, short_timeout);
                assert_unmodified(&device, &operation);
                match error.expect_err("all transfers are blocked") {
                    Error::TimedOut { waiting_for } if waiting_for.is_empty() => Ok(()),
                    // Another rank timed out slightly earlier.
                    Error::PeerLost {
                        reason: LossReason::Aborted,
                        ..
                    } => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            },
        );
        ranks.into_iter().collect()
    });
}

pub(in super::super) fn library_failure_is_distinguished_from_a_lost_rank(driver: Driver) {
    let shards = even_ranges(6, 3);
    let message = "unhandled cuda error (run with NCCL_DEBUG=INFO for details)";
    // Rank 2's library fails although no rank is lost. Rank 2 first waits for the group to report a
    // cause.
    on_test_ranks(
        test_ranks(driver, Generation(1), &devices(3)),
        |test_rank| {
            let rank = test_rank.membership().rank;
            let operation = device_operation(
                &test_rank.device,
                rank,
                Mode::Canonical,
                6,
                &shards,
                MULTI_BUCKET_LEN,
            );
            if rank == RankId(2) {
                let (mut group, mut device) = join_faulty(test_rank, 1, Fault::Fail(message));
                group.group().barrier(TIMEOUT).expect("all ranks take part");
                let error = group.all_reduce(operation, Vec::new(), &mut device, TIMEOUT);
                let detail = message.to_owned();
                assert_eq!(error, Err(Error::Device { detail }));
                return;
            }
            let (mut group, mut device, _) = test_rank.join();
            group.group().barrier(TIMEOUT).expect("all ranks take part");
            let error = group.all_reduce(operation, Vec::new(), &mut device, TIMEOUT);
            match error.expect_err("rank 2 fails") {
                Error::PeerLost { rank, reason } => {
                    let is_expected = [LossReason::Aborted, LossReason::Reported { by: RankId(0) }]
                        .contains(&reason)
                        || reason == LossReason::Reported { by: RankId(1) };
                    assert!(rank == RankId(2) && is_expected, "{rank} {reason:?}");
                }
                other => panic!("{other:?}"),
            }
        },
    );
    // Rank 1 crashes, and the other ranks' libraries notice before their connections do.
    on_test_ranks(
        test_ranks(driver, Generation(2), &devices(3)),
        |test_rank| {
            let rank = test_rank.membership().rank;
            let operation = device_operation(
                &test_rank.device,
                rank,
                Mode::Canonical,
                6,
                &shards,
                MULTI_BUCKET_LEN,
            );
            let fabric = test_rank.fabric.clone();
            let (mut group, mut device, _) = test_rank.join();
            let running = group
                .begin(operation, TIMEOUT)
                .expect("all ranks take part");
            if rank == RankId(1) {
                // Rank 1 stays alive until the others are waiting for it.
                while [0, 2]
                    .iter()
                    .any(|peer| fabric.num_started(RankId(*peer)) == 0)
                {
                    thread::yield_now();
                }
                for peer in [0, 2].map(RankId) {
                    fabric.fail(peer, "remote process exited");
                }
                running.forget();
                return group.simulate_crash();
            }
            let error = running.finish(Vec::new(), &mut device);
            assert_lost_rank_1(&error.expect_err("a rank is missing"));
        },
    );
}

pub(in super::super) fn unreleased_memory_is_reported_as_stuck(driver: Driver) {
    let shards = even_ranges(6, 2);
    on_test_ranks(
        test_ranks(driver, Generation(1), &devices(2)),
        |test_rank| {
            let rank = test_rank.membership().rank;
            let (mut group, mut device, fabric) = test_rank.join();
            fabric.block(RankId(1));
            fabric.make_stuck(RankId(0));
            let operation =
                device_operation(&device, rank, Mode::Canonical, 6, &shards, MULTI_BUCKET_LEN);
            let short_timeout = Duration::from_millis(100);
            let error = group.all_reduce(operation, Vec::new(), &mut device, short_timeout);
            let error = error.expect_err("all transfers are blocked");
            let is_stuck = matches!(error, Error::Stuck { .. });
            assert_eq!(is_stuck, rank == RankId(0), "{error:?}");
        },
    );
}

pub(in super::super) fn dropped_reduction_fails_the_group(driver: Driver) {
    let shards = even_ranges(6, 2);
    on_test_ranks(
        test_ranks(driver, Generation(1), &devices(2)),
        |test_rank| {
            let rank = test_rank.membership().rank;
            let (mut group, mut device, _) = test_rank.join();
            let operation =
                device_operation(&device, rank, Mode::Canonical, 6, &shards, MULTI_BUCKET_LEN);
            let running = group
                .begin(operation, TIMEOUT)
                .expect("all ranks take part");
            if rank == RankId(0) {
                drop(running);
                let error = group.group().barrier(TIMEOUT);
                assert!(matches!(error, Err(Error::Invalid { .. })), "{error:?}");
                return;
            }
            let error = running.finish(Vec::new(), &mut device);
            let expected = Error::PeerLost {
                rank: RankId(0),
                reason: LossReason::Aborted,
            };
            assert_eq!(error, Err(expected));
        },
    );
}

pub(in super::super) fn kernel_failure_is_a_device_error(driver: Driver) {
    /// Kernels whose `sum` always fails.
    struct FailingKernels;

    impl Kernels for FailingKernels {
        fn sum(&mut self, _: &[Region], _: &[crate::device::Add], _: Region) -> Result<(), String> {
            Err("out of memory".to_owned())
        }

        fn flush(&mut self) -> Result<(), String> {
            Ok(())
        }
    }

    let shards = even_ranges(6, 2);
    on_test_ranks(
        test_ranks(driver, Generation(1), &devices(2)),
        |test_rank| {
            let rank = test_rank.membership().rank;
            let (mut group, mut device, _) = test_rank.join();
            let operation =
                device_operation(&device, rank, Mode::Canonical, 6, &shards, MULTI_BUCKET_LEN);
            let kernels: &mut dyn Kernels = if rank == RankId(0) {
                &mut FailingKernels
            } else {
                &mut device
            };
            let error = group.all_reduce(operation, Vec::new(), kernels, TIMEOUT);
            let expected = match rank {
                RankId(0) => Error::Device {
                    detail: "out of memory".to_owned(),
                },
                _ => Error::PeerLost {
                    rank: RankId(0),
                    reason: LossReason::Aborted,
                },
            };
            assert_eq!(error, Err(expected));
        },
    );
}
