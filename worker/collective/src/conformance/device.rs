//! Tests of reductions over device memory, using fake devices. Results must be bitwise identical to
//! the fixed-order reference sum and to the host all-reduce. The inputs must remain unmodified.

mod failures;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use super::*;
use crate::device::memory::{self, Device, Fabric, InMemoryTransport};
use crate::device::schedule::BLOCK_ELEMENTS;
use crate::device::{
    DeviceGroup, DeviceOperation, DeviceSubtree, DeviceTransport, DeviceTransportError, Kernels,
    Mode, Region, Schedule, Transfer, TransferId,
};

pub(super) use failures::*;

/// A length that spans several buckets, the last of which is short and unaligned.
const MULTI_BUCKET_LEN: usize = 5 * BLOCK_ELEMENTS + 4321;

/// A rank with a device, before its communicator is combined with its group.
struct TestRank {
    group: Group,
    transport: InMemoryTransport,
    device: Device,
    fabric: Fabric,
}

impl TestRank {
    fn membership(&self) -> Membership {
        self.group.membership()
    }

    fn join(self) -> (DeviceGroup, Device, Fabric) {
        let transport: Option<Box<dyn DeviceTransport>> = match self.group.membership().size {
            1 => None,
            _ => Some(Box::new(self.transport)),
        };
        let group = DeviceGroup::new(self.group, transport).expect("the group has a communicator");
        (group, self.device, self.fabric)
    }
}

/// Creates the ranks of a world, one per device.
fn test_ranks(driver: Driver, generation: Generation, devices: &[Device]) -> Vec<TestRank> {
    let size = u32::try_from(devices.len()).expect("the world size fits in a u32");
    let (fabric, transports) = memory::transports(devices);
    let parts = driver(size, generation)
        .into_iter()
        .zip(transports)
        .zip(devices);
    parts
        .map(|((group, transport), device)| TestRank {
            group,
            transport,
            device: device.clone(),
            fabric: fabric.clone(),
        })
        .collect()
}

fn devices(size: u32) -> Vec<Device> {
    (0..size).map(|_| Device::new()).collect()
}

/// Runs `work` for each rank on a separate thread.
fn on_test_ranks<T: Send>(
    test_ranks: Vec<TestRank>,
    work: impl Fn(TestRank) -> T + Sync,
) -> Vec<T> {
    thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = test_ranks
            .into_iter()
            .map(|test_rank| scope.spawn(move || work(test_rank)))
            .collect();
        let joined = threads.into_iter().map(thread::ScopedJoinHandle::join);
        joined.map(|result| result.expect("no panic")).collect()
    })
}

/// Like [`tree_sum`], but computes each sum once, because all ranks and cases need the same ones.
fn cached_tree_sum(node: IndexRange, num_elements: usize) -> Vec<f32> {
    type Sums = BTreeMap<(IndexRange, usize), Arc<OnceLock<Vec<f32>>>>;
    static SUMS: Mutex<Sums> = Mutex::new(BTreeMap::new());
    let mut sums = SUMS.lock().expect("no panic");
    let sum = Arc::clone(sums.entry((node, num_elements)).or_default());
    // Ranks must not wait for each other's sums, because some tests have short timeouts.
    drop(sums);
    sum.get_or_init(|| tree_sum(node, num_elements)).clone()
}

/// Assigns a contiguous range of shards to each rank.
fn even_ranges(num_shards: u32, size: u32) -> Vec<Vec<IndexRange>> {
    let ranges = tree::split_evenly(num_shards, size).expect("no more ranks than shards");
    ranges.into_iter().map(|range| vec![range]).collect()
}

/// Builds the operation for `rank`, with the sums of its shards in device memory.
fn device_operation(
    device: &Device,
    rank: RankId,
    mode: Mode,
    num_shards: u32,
    shards: &[Vec<IndexRange>],
    num_elements: usize,
) -> DeviceOperation {
    let size = u32::try_from(shards.len()).expect("the world size fits in a u32");
    let holdings: Vec<Vec<IndexRange>> = shards
        .iter()
        .map(|shards| tree::cover(num_shards, shards))
        .collect();
    let sum = |range: &IndexRange| {
        let values = device.alloc(num_elements);
        let written = device.write(values, &cached_tree_sum(*range, num_elements));
        written.expect("the region belongs to this device");
        DeviceSubtree {
            range: *range,
            values,
        }
    };
    let local_sums = holdings[Membership::index(rank)].iter().map(sum).collect();
    let bucket_elements = 2 * BLOCK_ELEMENTS;
    let schedule = Schedule::new(size, num_shards, num_elements, bucket_elements, &holdings);
    let schedule = schedule.expect("the operation is valid");
    DeviceOperation {
        step: Step(4),
        mode,
        num_shards,
        num_elements,
        bucket_elements,
        holdings,
        local_sums,
        output: device.alloc(num_elements),
        scratch: device.alloc(schedule.scratch_elements(rank, mode)),
    }
}

/// Checks that the operation's input vectors have not changed.
fn assert_unmodified(device: &Device, operation: &DeviceOperation) {
    for DeviceSubtree { range, values } in &operation.local_sums {
        let actual = device
            .read(*values)
            .expect("the region belongs to this device");
        let expected = cached_tree_sum(*range, operation.num_elements);
        assert!(
            bits(&actual) == bits(&expected),
            "the sum of {range} was modified"
        );
    }
}

fn assert_output(device: &Device, operation: &DeviceOperation) {
    let sum = device
        .read(operation.output)
        .expect("the region belongs to this device");
    let root = IndexRange::new(0, operation.num_shards);
    let expected = cached_tree_sum(root, operation.num_elements);
    assert!(
        bits(&sum) == bits(&expected),
        "the sum is not bitwise identical"
    );
}

fn all_metadata(size: u32) -> Vec<Vec<u8>> {
    (0..size).map(|rank| metadata(RankId(rank), 4)).collect()
}

/// Runs an all-reduce on all ranks, and compares it with the reference sum and the host all-reduce.
fn assert_device_all_reduce(
    driver: Driver,
    num_shards: u32,
    shards: &[Vec<IndexRange>],
    num_elements: usize,
) {
    let size = u32::try_from(shards.len()).expect("the world size fits in a u32");
    let test_ranks = test_ranks(driver, Generation(1), &devices(size));
    on_test_ranks(test_ranks, |test_rank| {
        let rank = test_rank.membership().rank;
        let (mut group, mut device, _) = test_rank.join();
        let mode = Mode::Canonical;
        let operation = device_operation(&device, rank, mode, num_shards, shards, num_elements);
        let reduced = group.all_reduce(operation.clone(), metadata(rank, 4), &mut device, TIMEOUT);
        assert_eq!(reduced, Ok(all_metadata(size)));
        assert_output(&device, &operation);
        assert_unmodified(&device, &operation);

        let local_sums = operation.local_sums.iter().map(|subtree| crate::Subtree {
            range: subtree.range,
            values: device
                .read(subtree.values)
                .expect("the region belongs to this device")
                .into(),
        });
        let host_result = Operation {
            step: operation.step,
            num_shards,
            num_elements,
            holdings: operation.holdings.clone().into(),
            local_sums: local_sums.collect(),
            metadata: Vec::new(),
        };
        let host_result = group.group().all_reduce(host_result, TIMEOUT);
        let host_result = host_result.expect("all ranks take part").vector;
        let device_result = device
            .read(operation.output)
            .expect("the region belongs to this device");
        assert!(
            bits(&host_result) == bits(&device_result),
            "the device and host sums are not bitwise identical"
        );
    });
}

pub(super) fn device_sums_match_the_tree_and_host_sums_bitwise(driver: Driver) {
    for size in [1, 2, 3, 5, 8] {
        for num_elements in [0, 1, 5000, BLOCK_ELEMENTS + 1, MULTI_BUCKET_LEN] {
            assert_device_all_reduce(driver, 11, &even_ranges(11, size), num_elements);
        }
    }
}

pub(super) fn devices_may_hold_any_shards_or_none(driver: Driver) {
    let range = |start, end| IndexRange::new(start, end);
    let scattered = [
        vec![range(0, 1), range(4, 6)],
        vec![range(1, 4), range(6, 8)],
    ];
    assert_device_all_reduce(driver, 8, &scattered, MULTI_BUCKET_LEN);
    let one_rank_empty = [
        vec![],
        [range(0, 1), range(3, 8)].to_vec(),
        vec![range(1, 3)],
    ];
    assert_device_all_reduce(driver, 8, &one_rank_empty, MULTI_BUCKET_LEN);
    assert_device_all_reduce(
        driver,
        8,
        &[vec![range(0, 8)], vec![], vec![]],
        MULTI_BUCKET_LEN,
    );
}

pub(super) fn fast_mode_is_accurate_and_preserves_contributions(driver: Driver) {
    let range = |start, end| IndexRange::new(start, end);
    let worlds = [
        even_ranges(8, 1),
        even_ranges(8, 2),
        even_ranges(7, 3),
        vec![vec![range(0, 1), range(4, 8)], vec![], vec![range(1, 4)]],
    ];
    for shards in worlds {
        let num_shards = shards.iter().flatten().map(|range| range.end).max();
        let num_shards = num_shards.expect("at least one rank holds a shard");
        let size = u32::try_from(shards.len()).expect("the world size fits in a u32");
        let sums = on_test_ranks(
            test_ranks(driver, Generation(1), &devices(size)),
            |test_rank| {
                let rank = test_rank.membership().rank;
                let (mut group, mut device, _) = test_rank.join();
                let operation = device_operation(
                    &device,
                    rank,
                    Mode::Fast,
                    num_shards,
                    &shards,
                    MULTI_BUCKET_LEN,
                );
                let reduced =
                    group.all_reduce(operation.clone(), metadata(rank, 4), &mut device, TIMEOUT);
                assert_eq!(reduced, Ok(all_metadata(size)));
                assert_unmodified(&device, &operation);
                device
                    .read(operation.output)
                    .expect("the region belongs to this device")
            },
        );
        let values: Vec<Vec<f32>> = (0..num_shards)
            .map(|shard| shard_values(shard, MULTI_BUCKET_LEN))
            .collect();
        for sum in &sums {
            assert!(bits(sum) == bits(&sums[0]), "the ranks have different sums");
        }
        for (index, sum) in sums[0].iter().enumerate() {
            let terms = || values.iter().map(|values| f64::from(values[index]));
            let exact: f64 = terms().sum();
            let magnitude: f64 = terms().map(f64::abs).sum();
            // Eight terms take seven additions in any order. Each addition is off by at most
            // half an ULP of its result, and no result exceeds the sum of the magnitudes.
            let tolerance = 8.0 * f64::from(f32::EPSILON) * magnitude;
            let error = (f64::from(*sum) - exact).abs();
            assert!(error <= tolerance, "element {index}: {sum} is not {exact}");
        }
    }
}

pub(super) fn buckets_may_be_started_one_by_one_and_ranks_may_be_slow(driver: Driver) {
    let shards = even_ranges(8, 3);
    on_test_ranks(
        test_ranks(driver, Generation(1), &devices(3)),
        |test_rank| {
            let rank = test_rank.membership().rank;
            let (mut group, mut device, fabric) = test_rank.join();
            if rank == RankId(1) {
                fabric.block(rank);
            }
            for mode in [Mode::Canonical, Mode::Fast] {
                let operation = device_operation(&device, rank, mode, 8, &shards, MULTI_BUCKET_LEN);
                let running = group.begin(operation.clone(), TIMEOUT);
                let mut running = running.expect("all ranks take part");
                assert_eq!(running.schedule().num_buckets(), 3);
                // Each rank starts a different number of buckets before `finish`.
                for started in 0..rank.0 as usize {
                    assert_eq!(running.num_started(), started);
                    assert_eq!(running.start_next(&mut device), Ok(true));
                }
                if rank == RankId(1) {
                    fabric.unblock(rank);
                }
                let reduced = running.finish(metadata(rank, 4), &mut device);
                assert_eq!(reduced, Ok(all_metadata(3)));
                assert_unmodified(&device, &operation);
                if mode == Mode::Canonical {
                    assert_output(&device, &operation);
                }
            }
        },
    );
}

pub(super) fn mismatched_device_reductions_are_detected(driver: Driver) {
    type Change = fn(&mut DeviceOperation);
    let changes: [(Change, &str); 4] = [
        (
            |operation| operation.step = Step(5),
            "it is at step 5, but this rank is at step 4",
        ),
        (
            |operation| operation.mode = Mode::Fast,
            "its reduction settings differ",
        ),
        (
            |operation| operation.bucket_elements = BLOCK_ELEMENTS,
            "its reduction settings differ",
        ),
        (
            |operation| operation.holdings.reverse(),
            "its reduction settings differ",
        ),
    ];
    for (change, expected) in changes {
        // Both ranks hold the same number of shards, so swapping their assignments is valid too.
        let range = |start, end| vec![IndexRange::new(start, end)];
        let shards = [range(0, 2), range(2, 4)];
        on_test_ranks(
            test_ranks(driver, Generation(1), &devices(2)),
            |test_rank| {
                let rank = test_rank.membership().rank;
                let (mut group, mut device, _) = test_rank.join();
                let mut operation =
                    device_operation(&device, rank, Mode::Canonical, 4, &shards, MULTI_BUCKET_LEN);
                if rank == RankId(1) {
                    change(&mut operation);
                    operation.scratch = device.alloc(4 * MULTI_BUCKET_LEN);
                    let holdings = operation.holdings[1].clone();
                    for (subtree, range) in operation.local_sums.iter_mut().zip(holdings) {
                        subtree.range = range;
                    }
                }
                let error = group.all_reduce(operation, Vec::new(), &mut device, TIMEOUT);
                match (rank, error) {
                    (RankId(0), Err(Error::Protocol { rank, detail })) => {
                        assert_eq!(rank, RankId(1));
                        assert!(detail.contains(expected), "{detail}");
                    }
                    (RankId(1), Err(Error::Protocol { rank, .. })) => assert_eq!(rank, RankId(0)),
                    (rank, error) => panic!("rank {rank}: {error:?}"),
                }
            },
        );
    }
}

pub(super) fn invalid_device_operation_leaves_the_group_usable(driver: Driver) {
    type Change = fn(&mut DeviceOperation);
    let changes: [(Change, &str); 8] = [
        (
            |operation| operation.local_sums.clear(),
            "did not supply the sum",
        ),
        (
            |operation| operation.local_sums.push(operation.local_sums[0]),
            "twice",
        ),
        (
            |operation| operation.local_sums[0].range = IndexRange::new(0, 3),
            "not in its holdings",
        ),
        (
            |operation| operation.local_sums[0].values.num_elements -= 1,
            "elements: expected",
        ),
        (
            |operation| operation.output = operation.local_sums[0].values,
            "overlaps",
        ),
        (
            |operation| operation.output.num_elements -= 1,
            "the output has",
        ),
        (
            |operation| operation.scratch = Region::default(),
            "the scratch memory has 0",
        ),
        (
            |operation| operation.output.address += 1,
            "is not a valid f32 region",
        ),
    ];
    let shards = even_ranges(4, 2);
    on_test_ranks(
        test_ranks(driver, Generation(1), &devices(2)),
        |test_rank| {
            let rank = test_rank.membership().rank;
            let (mut group, mut device, _) = test_rank.join();
            let operation =
                device_operation(&device, rank, Mode::Canonical, 4, &shards, MULTI_BUCKET_LEN);
            for (change, expected) in changes {
                let mut invalid = operation.clone();
                change(&mut invalid);
                let result = group.all_reduce(invalid, Vec::new(), &mut device, TIMEOUT);
                match result {
                    Err(Error::Invalid { detail }) => {
                        assert!(detail.contains(expected), "{detail}");
                    }
                    other => panic!("{other:?}"),
                }
            }
            let reduced =
                group.all_reduce(operation.clone(), metadata(rank, 4), &mut device, TIMEOUT);
            assert_eq!(reduced, Ok(all_metadata(2)));
            assert_output(&device, &operation);
        },
    );
    let first_rank = test_ranks(driver, Generation(1), &devices(2)).remove(0);
    let result = DeviceGroup::new(first_rank.group, None);
    assert!(matches!(result, Err(Error::Invalid { .. })), "{result:?}");
}
