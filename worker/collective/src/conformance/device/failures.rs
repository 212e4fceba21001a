//! Tests of failing reductions over device memory: rank loss in every phase, revocation, timeouts
//! and device failures.

use super::*;

/// The shortest timeout that should expire during the transfers, not during the initial exchange.
const SOON: Duration = Duration::from_secs(1);

/// A fake transfer backend that injects a fault after a given number of transfers.
#[derive(Debug)]
struct FaultyBulk {
    inner: MemoryBulk,
    /// The number of transfers left before the fault.
    num_left: u32,
    fault: Fault,
}

#[derive(Debug)]
enum Fault {
    /// Revokes the rank's generation. The test then treats the rank as crashed.
    Revoke(Revoker),
    /// Makes the rank's communication library fail with this message.
    Fail(&'static str),
}

impl FaultyBulk {
    fn inject(&mut self) -> Result<(), BulkError> {
        match &self.fault {
            Fault::Revoke(revoker) => {
                revoker.revoke();
                Ok(())
            }
            Fault::Fail(what) => Err(BulkError::new(*what)),
        }
    }
}

impl Bulk for FaultyBulk {
    fn begin(&mut self, transfer: Transfer) -> Result<Ticket, BulkError> {
        if self.num_left == 0 {
            self.inject()?;
        }
        self.num_left = self.num_left.saturating_sub(1);
        self.inner.begin(transfer)
    }

    fn wait(&mut self, ticket: Ticket, at_most: Duration) -> Result<bool, BulkError> {
        let is_complete = self.inner.wait(ticket, at_most)?;
        if is_complete && self.num_left == 0 {
            self.inject()?;
        }
        Ok(is_complete)
    }

    fn abort(&mut self, at_most: Duration) -> bool {
        self.inner.abort(at_most)
    }

    fn close(&mut self, at_most: Duration) {
        self.inner.close(at_most);
    }
}

/// Builds the device group of a rank that hits `fault` after `num_left` transfers.
fn join_faulty(rig: Rig, num_left: u32, fault: Fault) -> (DeviceGroup, Device) {
    let bulk = FaultyBulk {
        inner: rig.bulk,
        num_left,
        fault,
    };
    let group = DeviceGroup::new(rig.group, Some(Box::new(bulk)));
    (group.expect("the group has a communicator"), rig.device)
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
    // in fast mode. Crash at the first transfer, between any two, and just before the note
    // exchange.
    for num_left in 0..=6 {
        crashes_and_recovers(driver, Mode::Canonical, num_left);
    }
    for num_left in 0..=3 {
        crashes_and_recovers(driver, Mode::Fast, num_left);
    }
}

/// Crashes rank 1 of four after `num_left` transfers. The others finish the step in a new
/// generation.
fn crashes_and_recovers(driver: Driver, mode: Mode, num_left: u32) {
    let run = |start, end| Run::new(start, end);
    let of = |start, end| vec![run(start, end)];
    let shards = [of(0, 2), of(2, 4), of(4, 6), of(6, 8)];
    let survivors = on_rigs(rigs(driver, Generation(1), &devices(4)), |rig| {
        let rank = rig.world().rank;
        let operation = device_operation(&rig.device, rank, mode, 8, &shards, LONG);
        if rank == RankId(1) {
            let fault = Fault::Revoke(rig.group.revoker());
            let (mut group, mut device) = join_faulty(rig, num_left, fault);
            let ended = group.all_reduce(operation, Vec::new(), &mut device, TIMEOUT);
            assert_eq!(ended, Err(Error::Revoked));
            group.sever();
            return None;
        }
        let (mut group, mut device, _) = rig.join();
        let begun = Instant::now();
        let error = group.all_reduce(operation.clone(), Vec::new(), &mut device, TIMEOUT);
        let error = error.expect_err("a rank is missing");
        assert!(begun.elapsed() < PROMPT, "took {:?}", begun.elapsed());
        assert_lost_rank_1(&error);
        let again = group.all_reduce(operation.clone(), Vec::new(), &mut device, TIMEOUT);
        assert_eq!(again, Err(error), "the error persists");
        assert_unmodified(&device, &operation);
        Some((device, operation))
    });
    let survivors: Vec<_> = survivors.into_iter().flatten().collect();
    let devices: Vec<Device> = survivors.iter().map(|(device, _)| device.clone()).collect();
    // The survivors keep their existing sums. Two of them each recompute one of rank 1's shards.
    let shards = [of(0, 3), vec![run(3, 4), run(4, 6)], of(6, 8)];
    let holdings = [
        vec![run(0, 2), run(2, 3)],
        vec![run(3, 4), run(4, 6)],
        vec![run(6, 8)],
    ];
    on_rigs(rigs(driver, Generation(2), &devices), |rig| {
        let rank = rig.world().rank;
        let (mut group, mut device, _) = rig.join();
        let mut operation = device_operation(&device, rank, Mode::Canonical, 8, &shards, LONG);
        assert_eq!(operation.holdings, holdings);
        let kept = survivors[Membership::index(rank)].1.mine[0];
        for subtree in &mut operation.mine {
            if subtree.run == kept.run {
                assert!(device.free(subtree.values));
                *subtree = kept;
            }
        }
        let reduced = group.all_reduce(operation.clone(), note(rank, 4), &mut device, TIMEOUT);
        assert_eq!(reduced, Ok(notes(3)));
        assert_output(&device, &operation);
        assert_unmodified(&device, &operation);
    });
}

pub(in super::super) fn revocation_interrupts_blocked_device_transfers(driver: Driver) {
    let shards = runs(6, 3);
    let (revokers, to_revoke) = mpsc::channel::<Revoker>();
    let to_revoke = Mutex::new(to_revoke);
    for mode in [Mode::Canonical, Mode::Fast] {
        on_rigs(rigs(driver, Generation(1), &devices(3)), |rig| {
            let rank = rig.world().rank;
            let (mut group, mut device, fabric) = rig.join();
            let operation = device_operation(&device, rank, mode, 6, &shards, LONG);
            let mut running = group
                .begin(operation.clone(), TIMEOUT)
                .expect("all ranks take part");
            if rank == RankId(1) {
                // Rank 1 starts no transfer, so the others wait until it revokes their generation.
                for _ in 0..2 {
                    let revokers = to_revoke.lock().expect("no panic");
                    let revoker = revokers.recv_timeout(TIMEOUT);
                    revoker.expect("every rank sends its revoker").revoke();
                }
                drop(running);
                return;
            }
            assert_eq!(running.start_next(&mut device), Ok(true));
            revokers
                .send(running.revoker())
                .expect("rank 1 is receiving");
            let begun = Instant::now();
            assert_eq!(running.finish(Vec::new(), &mut device), Err(Error::Revoked));
            assert!(begun.elapsed() < PROMPT, "took {:?}", begun.elapsed());
            assert!(fabric.num_begun(rank) > 0);
            assert_unmodified(&device, &operation);
        });
    }
}

pub(in super::super) fn timeout_interrupts_blocked_device_transfers(driver: Driver) {
    let shards = runs(6, 3);
    // An absent rank is named in the error. A rank with a slow device is not, because all ranks
    // respond.
    with_growing_timeout(SOON, |soon| {
        let mut all = rigs(driver, Generation(1), &devices(3));
        let _idle = all.remove(1);
        let errors = on_rigs(all, |rig| {
            let rank = rig.world().rank;
            let (mut group, mut device, _) = rig.join();
            let operation = device_operation(&device, rank, Mode::Canonical, 6, &shards, LONG);
            group.all_reduce(operation, Vec::new(), &mut device, soon)
        });
        let waiting_for = vec![RankId(1)];
        let missing = Err(Error::TimedOut { waiting_for });
        let all_match = errors.iter().all(|error| *error == missing);
        all_match.then_some(()).ok_or_else(|| format!("{errors:?}"))
    });
    with_growing_timeout(SOON, |soon| {
        let ranks = on_rigs(rigs(driver, Generation(2), &devices(3)), |rig| {
            let rank = rig.world().rank;
            let (mut group, mut device, fabric) = rig.join();
            fabric.hold(RankId(1));
            let operation = device_operation(&device, rank, Mode::Canonical, 6, &shards, LONG);
            group.group().barrier(TIMEOUT).expect("all ranks take part");
            let error = group.all_reduce(operation.clone(), Vec::new(), &mut device, soon);
            assert_unmodified(&device, &operation);
            match error.expect_err("all transfers are blocked") {
                Error::TimedOut { waiting_for } if waiting_for.is_empty() => Ok(()),
                // Another rank timed out slightly earlier.
                Error::PeerLost {
                    reason: LossReason::GaveUp,
                    ..
                } => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        ranks.into_iter().collect()
    });
}

pub(in super::super) fn library_failure_is_distinguished_from_a_lost_rank(driver: Driver) {
    let shards = runs(6, 3);
    let message = "unhandled cuda error (run with NCCL_DEBUG=INFO for details)";
    // Rank 2's library fails spontaneously, so the rank first waits for the group to report a
    // cause.
    on_rigs(rigs(driver, Generation(1), &devices(3)), |rig| {
        let rank = rig.world().rank;
        let operation = device_operation(&rig.device, rank, Mode::Canonical, 6, &shards, LONG);
        if rank == RankId(2) {
            let (mut group, mut device) = join_faulty(rig, 1, Fault::Fail(message));
            group.group().barrier(TIMEOUT).expect("all ranks take part");
            let error = group.all_reduce(operation, Vec::new(), &mut device, TIMEOUT);
            let what = message.to_owned();
            assert_eq!(error, Err(Error::Device { what }));
            return;
        }
        let (mut group, mut device, _) = rig.join();
        group.group().barrier(TIMEOUT).expect("all ranks take part");
        let error = group.all_reduce(operation, Vec::new(), &mut device, TIMEOUT);
        match error.expect_err("rank 2 fails") {
            Error::PeerLost { rank, reason } => {
                let is_given_up = [LossReason::GaveUp, LossReason::Reported { by: RankId(0) }]
                    .contains(&reason)
                    || reason == LossReason::Reported { by: RankId(1) };
                assert!(rank == RankId(2) && is_given_up, "{rank} {reason:?}");
            }
            other => panic!("{other:?}"),
        }
    });
    // Rank 1 crashes, and the other ranks' libraries notice before their connections do.
    on_rigs(rigs(driver, Generation(2), &devices(3)), |rig| {
        let rank = rig.world().rank;
        let operation = device_operation(&rig.device, rank, Mode::Canonical, 6, &shards, LONG);
        let fabric = rig.fabric.clone();
        let (mut group, mut device, _) = rig.join();
        let running = group
            .begin(operation, TIMEOUT)
            .expect("all ranks take part");
        if rank == RankId(1) {
            // Rank 1 stays alive until the others are waiting for it.
            while [0, 2]
                .iter()
                .any(|peer| fabric.num_begun(RankId(*peer)) == 0)
            {
                thread::yield_now();
            }
            for peer in [0, 2].map(RankId) {
                fabric.fail(peer, "remote process exited");
            }
            running.forget();
            return group.sever();
        }
        let error = running.finish(Vec::new(), &mut device);
        assert_lost_rank_1(&error.expect_err("a rank is missing"));
    });
}

pub(in super::super) fn unreleased_memory_is_reported_as_stuck(driver: Driver) {
    let shards = runs(6, 2);
    on_rigs(rigs(driver, Generation(1), &devices(2)), |rig| {
        let rank = rig.world().rank;
        let (mut group, mut device, fabric) = rig.join();
        fabric.hold(RankId(1));
        fabric.jam(RankId(0));
        let operation = device_operation(&device, rank, Mode::Canonical, 6, &shards, LONG);
        let soon = Duration::from_millis(100);
        let error = group.all_reduce(operation, Vec::new(), &mut device, soon);
        let error = error.expect_err("all transfers are blocked");
        let is_stuck = matches!(error, Error::Stuck { .. });
        assert_eq!(is_stuck, rank == RankId(0), "{error:?}");
    });
}

pub(in super::super) fn dropped_reduction_fails_the_group(driver: Driver) {
    let shards = runs(6, 2);
    on_rigs(rigs(driver, Generation(1), &devices(2)), |rig| {
        let rank = rig.world().rank;
        let (mut group, mut device, _) = rig.join();
        let operation = device_operation(&device, rank, Mode::Canonical, 6, &shards, LONG);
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
            reason: LossReason::GaveUp,
        };
        assert_eq!(error, Err(expected));
    });
}

pub(in super::super) fn kernel_failure_is_a_device_error(driver: Driver) {
    /// Kernels whose `sum` always fails.
    struct Broken;

    impl Kernels for Broken {
        fn sum(&mut self, _: &[Region], _: &[crate::device::Add], _: Region) -> Result<(), String> {
            Err("out of memory".to_owned())
        }

        fn flush(&mut self) -> Result<(), String> {
            Ok(())
        }
    }

    let shards = runs(6, 2);
    on_rigs(rigs(driver, Generation(1), &devices(2)), |rig| {
        let rank = rig.world().rank;
        let (mut group, mut device, _) = rig.join();
        let operation = device_operation(&device, rank, Mode::Canonical, 6, &shards, LONG);
        let kernels: &mut dyn Kernels = if rank == RankId(0) {
            &mut Broken
        } else {
            &mut device
        };
        let error = group.all_reduce(operation, Vec::new(), kernels, TIMEOUT);
        let expected = match rank {
            RankId(0) => Error::Device {
                what: "out of memory".to_owned(),
            },
            _ => Error::PeerLost {
                rank: RankId(0),
                reason: LossReason::GaveUp,
            },
        };
        assert_eq!(error, Err(expected));
    });
}
