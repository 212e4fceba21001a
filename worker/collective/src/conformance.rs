//! The conformance suite, which runs against every transport.
//!
//! Tests wait for states, never for fixed times. Every operation that should succeed or fail
//! immediately gets the long [`TIMEOUT`]. An immediate failure must occur well before it expires.

mod authentication;
mod borrowing;
mod device;
mod large_worlds;
mod overlap;
mod peer_failures;
mod shared;
mod sum_reuse;
mod tcp;
mod unresponsive_peers;
mod vectors;

use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use muster_cluster::tree::{self, IndexRange};
use muster_cluster::{Generation, History, RankId, ShardId, Step};

use crate::accumulator::Accumulator;
use crate::error::{Error, LossReason};
use crate::frame::{Body, Cause, Frame, RejectReason};
use crate::group::{Group, Revoker};
use crate::membership::Membership;
use crate::memory;
use crate::queue::WhenFull;
use crate::reduction::{Input, Operation, Output, Reduced, Reduction};
use crate::testing::{bits, shard_values, tree_sum};
use crate::topology::{DirectPeers, Topology, TopologyOptions};
use crate::values::Pool;

const TIMEOUT: Duration = Duration::from_secs(60);
/// The upper bound for "immediately" on a machine that is busy with other tests.
const IMMEDIATE_LIMIT: Duration = Duration::from_secs(10);

/// A transport under test. Creates one [`Group`] per rank for a world with the given size and
/// generation number.
type Driver = fn(u32, Generation) -> Vec<Group>;

fn memory_world(size: u32, generation: Generation) -> Vec<Group> {
    let hosts = vec![(); size as usize];
    let topology = |rank| {
        let membership = tcp::world(rank, size, generation);
        let options = TopologyOptions::new(membership, DirectPeers::Only([].into()));
        Topology::new(options, &hosts)
            .expect("the rank is in range")
            .into()
    };
    memory::groups_with((0..size).map(topology).collect())
}

macro_rules! conformance {
    ($($behaviour:ident),+ $(,)?) => {
        mod over_memory {
            $(#[test] fn $behaviour() { super::$behaviour(super::memory_world); })+
        }
        mod over_shared_memory {
            $(#[test] fn $behaviour() { super::$behaviour(super::shared::shared_world); })+
        }
        mod over_mixed_transports_with_spare_cpus {
            $(#[test] fn $behaviour() { super::$behaviour(super::shared::mixed_world); })+
        }
        mod over_tcp {
            $(#[test] fn $behaviour() { super::$behaviour(super::tcp::tcp_world); })+
        }
        mod over_encrypted_tcp {
            $(#[test] fn $behaviour() { super::$behaviour(super::authentication::encrypted_world); })+
        }
    };
}

conformance!(
    every_world_size_matches_the_tree_sum_bitwise,
    million_elements_match_the_tree_sum_bitwise,
    all_gather_and_send_preserve_payloads,
    vectors_of_any_length_arrive_bitwise_identical,
    wrong_vector_length_is_a_protocol_error,
    simultaneous_sends_do_not_deadlock,
    vector_timeout_fails_the_group_only_mid_transfer,
    revocation_interrupts_a_blocked_send,
    barrier_waits_for_all_ranks,
    ranks_may_be_one_operation_apart,
    leaving_after_the_last_operation_does_not_fail_peers,
    departed_rank_is_reported_by_all_survivors,
    background_close_sends_a_goodbye,
    crash_before_an_operation_is_reported_by_all_survivors,
    crash_during_an_operation_is_reported_by_all_survivors,
    first_lost_rank_is_blamed,
    revocation_fails_the_operation_on_every_rank,
    timeout_reports_the_missing_rank,
    receive_timeout_leaves_the_group_usable,
    frames_of_other_generations_are_counted_and_not_applied,
    frame_with_wrong_sender_fails_the_connection,
    step_mismatch_is_detected,
    invalid_operation_leaves_the_group_usable,
    large_world_matches_the_tree_sum_bitwise,
    large_world_gathers_short_and_long_metadata,
    crash_reaches_ranks_without_a_link_to_it,
    timeout_in_a_large_world_blames_only_the_missing_rank,
    ranks_may_hold_no_shard,
    borrowed_shard_is_summed_and_then_released,
    sending_early_does_not_change_the_result,
    early_send_errors_are_reported_by_the_operation,
    survivors_reuse_their_sums_after_a_crash,
    survivors_reuse_their_sums_after_a_revocation,
    device_sums_match_the_tree_and_host_sums_bitwise,
    devices_may_hold_any_shards_or_none,
    fast_mode_is_accurate_and_preserves_contributions,
    buckets_may_be_started_one_by_one_and_ranks_may_be_slow,
    mismatched_device_reductions_are_detected,
    invalid_device_operation_leaves_the_group_usable,
    device_rank_crash_in_any_phase_is_reported_and_recovered,
    revocation_interrupts_blocked_device_transfers,
    timeout_interrupts_blocked_device_transfers,
    library_failure_is_distinguished_from_a_lost_rank,
    unreleased_memory_is_reported_as_stuck,
    dropped_reduction_fails_the_group,
    kernel_failure_is_a_device_error,
);

use borrowing::borrowed_shard_is_summed_and_then_released;
use device::{
    buckets_may_be_started_one_by_one_and_ranks_may_be_slow,
    device_rank_crash_in_any_phase_is_reported_and_recovered,
    device_sums_match_the_tree_and_host_sums_bitwise, devices_may_hold_any_shards_or_none,
    dropped_reduction_fails_the_group, fast_mode_is_accurate_and_preserves_contributions,
    invalid_device_operation_leaves_the_group_usable, kernel_failure_is_a_device_error,
    library_failure_is_distinguished_from_a_lost_rank, mismatched_device_reductions_are_detected,
    revocation_interrupts_blocked_device_transfers, timeout_interrupts_blocked_device_transfers,
    unreleased_memory_is_reported_as_stuck,
};
use large_worlds::{
    crash_reaches_ranks_without_a_link_to_it, large_world_gathers_short_and_long_metadata,
    large_world_matches_the_tree_sum_bitwise,
    timeout_in_a_large_world_blames_only_the_missing_rank,
};
use overlap::{
    early_send_errors_are_reported_by_the_operation, sending_early_does_not_change_the_result,
};
use peer_failures::{
    assert_closed, background_close_sends_a_goodbye,
    crash_before_an_operation_is_reported_by_all_survivors, crash_during,
    crash_during_an_operation_is_reported_by_all_survivors,
    departed_rank_is_reported_by_all_survivors, first_lost_rank_is_blamed,
};
use sum_reuse::{
    ranks_may_hold_no_shard, survivors_reuse_their_sums_after_a_crash,
    survivors_reuse_their_sums_after_a_revocation,
};
use vectors::{
    revocation_interrupts_a_blocked_send, simultaneous_sends_do_not_deadlock,
    vector_timeout_fails_the_group_only_mid_transfer,
    vectors_of_any_length_arrive_bitwise_identical, wrong_vector_length_is_a_protocol_error,
};

/// Checks a timing-dependent property with increasing timeouts, and passes as soon as the property
/// holds. The timeout quadruples on each attempt, up to ten seconds. Retries are needed because a
/// rank that stalls on a slow machine is indistinguishable from a failed rank.
fn with_growing_timeout(shortest: Duration, property: impl Fn(Duration) -> Result<(), String>) {
    let timeouts = std::iter::successors(Some(shortest), |timeout| Some(*timeout * 4));
    let mut failures = Vec::new();
    for timeout in timeouts.take_while(|timeout| *timeout <= Duration::from_secs(10)) {
        match property(timeout) {
            Ok(()) => return,
            Err(failure) => failures.push(format!("with timeout {timeout:?}: {failure}")),
        }
    }
    panic!("{}", failures.join("\n"));
}

/// Runs `work` for each rank on a separate thread, and returns the results in rank order.
fn on_ranks<T: Send>(groups: Vec<Group>, work: impl Fn(Group) -> T + Sync) -> Vec<T> {
    thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = groups
            .into_iter()
            .map(|group| scope.spawn(move || work(group)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("no panic"))
            .collect()
    })
}

/// Builds the operation for `group`'s rank, with test gradients from [`shard_values`].
fn operation(group: &Group, step: u64, num_shards: u32, num_elements: usize) -> Operation {
    let world = group.membership();
    let ranges = tree::split_evenly(num_shards, world.size).expect("no more ranks than shards");
    let mut accumulator = Accumulator::new(num_shards, num_elements, group.pool());
    push(&mut accumulator, ranges[world.rank.0 as usize].shards());
    Operation {
        step: Step(step),
        num_shards,
        num_elements,
        holdings: ranges
            .into_iter()
            .map(|range| tree::subtrees(num_shards, range))
            .collect(),
        local_sums: accumulator.subtrees(),
        metadata: metadata(world.rank, step),
    }
}

/// Pushes the test gradients that [`shard_values`] generates for `shards`.
fn push(accumulator: &mut Accumulator, shards: impl IntoIterator<Item = u32>) {
    for shard in shards {
        let mut values = accumulator.buffer();
        let contribution = shard_values(shard, values.len());
        values.copy_from_slice(&contribution);
        let result = accumulator.push(ShardId(shard), values);
        result.expect("the shard is in range and not yet pushed");
    }
}

fn metadata(rank: RankId, step: u64) -> Vec<u8> {
    format!("rank {rank} at step {step}").into_bytes()
}

fn assert_reduced(group: &Group, step: u64, reduced: &Reduced, expected: &[f32]) {
    let world = group.membership();
    assert!(
        bits(&reduced.vector) == bits(expected),
        "the sum is not bitwise identical at step {step} of {world:?}"
    );
    let all_metadata: Vec<Vec<u8>> = world.ranks().map(|rank| metadata(rank, step)).collect();
    assert_eq!(reduced.all_metadata, all_metadata);
}

fn assert_all_reduce(driver: Driver, size: u32, num_shards: u32, lengths: &[usize]) {
    let sums: Vec<Vec<f32>> = lengths
        .iter()
        .map(|len| tree_sum(IndexRange::new(0, num_shards), *len))
        .collect();
    on_ranks(driver(size, Generation(1)), |mut group| {
        for (step, expected) in (0..).zip(&sums) {
            let operation = operation(&group, step, num_shards, expected.len());
            let reduced = group
                .all_reduce(operation, TIMEOUT)
                .expect("all ranks take part");
            assert_reduced(&group, step, &reduced, expected);
            group.pool().recycle_shared(reduced.vector);
        }
        assert!(group.counters().refused.is_empty());
    });
}

fn every_world_size_matches_the_tree_sum_bitwise(driver: Driver) {
    for size in 1..=4 {
        for num_shards in [size, 5, 8] {
            assert_all_reduce(driver, size, num_shards, &[0, 1, 1023, 1024, 100_000, 2049]);
        }
    }
}

fn million_elements_match_the_tree_sum_bitwise(driver: Driver) {
    for size in [2, 3] {
        assert_all_reduce(driver, size, 6, &[1_000_000, 1_000_000]);
    }
}

fn all_gather_and_send_preserve_payloads(driver: Driver) {
    // Cover an empty message, messages smaller and larger than a frame, and an exact multiple of
    // the frame size.
    let make_bytes = |rank: u32, len: usize| -> Vec<u8> {
        (0..len).map(|i| (i % 241) as u8 ^ rank as u8).collect()
    };
    let lengths = [0, 1, 100_000, 1_000_001, 1 << 20];
    on_ranks(driver(3, Generation(1)), |mut group| {
        let rank = group.membership().rank.0;
        for len in lengths {
            let gathered = group
                .all_gather(make_bytes(rank, len + rank as usize), TIMEOUT)
                .expect("gathered");
            assert_eq!(
                gathered,
                (0..3)
                    .map(|r| make_bytes(r, len + r as usize))
                    .collect::<Vec<_>>()
            );
            // Send two messages around the ring, and receive them after a collective operation.
            let next = (rank + 1) % 3;
            let previous = (rank + 2) % 3;
            for message in [make_bytes(rank, len), vec![rank as u8]] {
                group.send(RankId(next), message, TIMEOUT).expect("sent");
            }
            group.barrier(TIMEOUT).expect("all ranks take part");
            for message in [make_bytes(previous, len), vec![previous as u8]] {
                assert_eq!(group.recv(RankId(previous), TIMEOUT), Ok(message));
            }
        }
        for invalid_peer in [RankId(rank), RankId(3), RankId(u32::MAX)] {
            let result = group.send(invalid_peer, Vec::new(), TIMEOUT);
            assert!(matches!(result, Err(Error::Invalid { .. })), "{result:?}");
        }
        group.barrier(TIMEOUT).expect("the group remains usable");
    });
}

fn barrier_waits_for_all_ranks(driver: Driver) {
    let num_arrived = AtomicU32::new(0);
    on_ranks(driver(4, Generation(1)), |mut group| {
        for round in 1..=50 {
            num_arrived.fetch_add(1, Ordering::SeqCst);
            group.barrier(TIMEOUT).expect("all ranks take part");
            assert!(num_arrived.load(Ordering::SeqCst) >= 4 * round);
        }
    });
}

fn ranks_may_be_one_operation_apart(driver: Driver) {
    let lengths = [3000, 0, 70_000, 1];
    let sums: Vec<Vec<f32>> = lengths
        .iter()
        .map(|len| tree_sum(IndexRange::new(0, 5), *len))
        .collect();
    on_ranks(driver(3, Generation(1)), |mut group| {
        let rank = u64::from(group.membership().rank.0);
        for step in 0..120u64 {
            // A different rank is delayed at each step, so that the others run ahead of it.
            let delay_us = (step * 7 + rank * 5) % 11 * 200;
            thread::sleep(Duration::from_micros(delay_us));
            let expected = &sums[step as usize % sums.len()];
            let operation = operation(&group, step, 5, expected.len());
            let reduced = group
                .all_reduce(operation, TIMEOUT)
                .expect("all ranks take part");
            assert_reduced(&group, step, &reduced, expected);
        }
        assert!(group.counters().refused.is_empty());
    });
}

fn leaving_after_the_last_operation_does_not_fail_peers(driver: Driver) {
    let expected = tree_sum(IndexRange::new(0, 3), 300_000);
    for _ in 0..10 {
        on_ranks(driver(3, Generation(1)), |mut group| {
            let operation = operation(&group, 0, 3, expected.len());
            let reduced = group.all_reduce(operation, TIMEOUT);
            assert_reduced(&group, 0, &reduced.expect("all ranks took part"), &expected);
        });
    }
}

fn revocation_fails_the_operation_on_every_rank(driver: Driver) {
    let (revoker_tx, revoker) = mpsc::sync_channel::<Revoker>(1);
    let revoker = Mutex::new(revoker);
    on_ranks(driver(3, Generation(1)), |mut group| {
        let start = Instant::now();
        match group.membership().rank {
            // Rank 0 never starts an operation. It stays until rank 1 has left.
            RankId(0) => assert_eq!(group.recv(RankId(1), TIMEOUT), Err(Error::Revoked)),
            RankId(1) => {
                revoker_tx
                    .send(group.revoker())
                    .expect("rank 2 is receiving");
                assert_eq!(group.barrier(TIMEOUT), Err(Error::Revoked));
                assert_eq!(
                    group.barrier(TIMEOUT),
                    Err(Error::Revoked),
                    "the error persists"
                );
            }
            _ => {
                let revoker = revoker.lock().expect("no panic").recv_timeout(TIMEOUT);
                revoker.expect("rank 1 sends its revoker").revoke();
                // Rank 2 is not revoked directly. It learns of the revocation when the others
                // leave.
                assert_eq!(group.barrier(TIMEOUT), Err(Error::Revoked));
            }
        }
        assert!(start.elapsed() < IMMEDIATE_LIMIT);
    });
}

fn timeout_reports_the_missing_rank(driver: Driver) {
    with_growing_timeout(Duration::from_millis(50), |timeout| {
        let mut groups = driver(3, Generation(1));
        let _idle = groups.remove(1);
        let errors = on_ranks(groups, |mut group| group.barrier(timeout));
        let waiting_for = vec![RankId(1)];
        let missing = Err(Error::TimedOut { waiting_for });
        let all_match = errors.iter().all(|error| *error == missing);
        all_match.then_some(()).ok_or_else(|| format!("{errors:?}"))
    });
}

fn receive_timeout_leaves_the_group_usable(driver: Driver) {
    on_ranks(driver(2, Generation(1)), |mut group| {
        let peer = RankId(1 - group.membership().rank.0);
        let error = group.recv(peer, Duration::from_millis(20));
        assert_eq!(
            error,
            Err(Error::TimedOut {
                waiting_for: vec![peer]
            })
        );
        group.barrier(TIMEOUT).expect("the group remains usable");
    });
}

fn frames_of_other_generations_are_counted_and_not_applied(driver: Driver) {
    let expected = tree_sum(IndexRange::new(0, 2), 2000);
    on_ranks(driver(2, Generation(5)), |mut group| {
        let operation = operation(&group, 0, 2, 2000);
        let world = group.membership();
        if world.rank == RankId(0) {
            // These frames would abort or corrupt the operation if they were applied.
            let older = crate::Membership {
                generation: Generation(4),
                ..world
            };
            let newer = crate::Membership {
                generation: Generation(6),
                ..world
            };
            for world in [older, older, newer] {
                let values = crate::Values::new(vec![f32::NAN; 976]);
                for body in [
                    Body::TotalSum { piece: 0, values },
                    Body::Goodbye(Cause::Revoked),
                ] {
                    let frame = Frame::new(&world, 0, Step(0), body);
                    group
                        .transport()
                        .send(RankId(1), frame, WhenFull::Fail)
                        .expect("the queue has space");
                }
            }
        }
        let reduced = group
            .all_reduce(operation, TIMEOUT)
            .expect("all ranks take part");
        assert_reduced(&group, 0, &reduced, &expected);
        if world.rank == RankId(1) {
            let refused = [(RejectReason::Stale, 4), (RejectReason::Unknown, 2)].into();
            assert_eq!(group.counters().refused, refused);
        }
    });
}

fn frame_with_wrong_sender_fails_the_connection(driver: Driver) {
    on_ranks(driver(3, Generation(1)), |mut group| {
        let world = group.membership();
        if world.rank == RankId(0) {
            let world = crate::Membership {
                rank: RankId(2),
                ..world
            };
            let frame = Frame::new(&world, 0, Step(0), Body::Goodbye(Cause::Done));
            group
                .transport()
                .send(RankId(1), frame, WhenFull::Fail)
                .expect("the queue has space");
        }
        let error = group.barrier(TIMEOUT);
        if world.rank == RankId(1) {
            let reason = LossReason::Malformed(RejectReason::Sender);
            assert_eq!(
                error,
                Err(Error::PeerLost {
                    rank: RankId(0),
                    reason
                })
            );
            assert_eq!(group.counters().refused, [(RejectReason::Sender, 1)].into());
        }
    });
}

fn step_mismatch_is_detected(driver: Driver) {
    on_ranks(driver(2, Generation(1)), |mut group| {
        let step = u64::from(group.membership().rank.0);
        let operation = operation(&group, step, 2, 10);
        let error = group
            .all_reduce(operation, TIMEOUT)
            .expect_err("the steps differ");
        let is_expected = matches!(error, Error::Protocol { .. } | Error::PeerLost { .. });
        assert!(is_expected, "{error:?}");
    });
}

fn invalid_operation_leaves_the_group_usable(driver: Driver) {
    on_ranks(driver(2, Generation(1)), |mut group| {
        let mut invalid = operation(&group, 0, 2, 10);
        invalid.local_sums.clear();
        let result = group.all_reduce(invalid, TIMEOUT);
        assert!(matches!(result, Err(Error::Invalid { .. })), "{result:?}");
        group.barrier(TIMEOUT).expect("the group remains usable");
    });
}
