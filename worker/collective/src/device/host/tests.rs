//! Tests of transfers over host memory: the self-test, collectives, aborts and connection failures.

use std::net::Ipv4Addr;
use std::sync::Barrier;
use std::thread;

use super::*;
use crate::device::check::tests::check_all;
use crate::device::check::{CheckError, CheckOptions, Report, TestDevice};
use crate::device::{Add, DeviceGroup, Kernels};

const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Buffers in this process whose addresses serve as device addresses.
#[derive(Default)]
struct Memory {
    buffers: Vec<Vec<f32>>,
}

impl Kernels for Memory {
    fn sum(&mut self, parts: &[Region], adds: &[Add], output: Region) -> Result<(), String> {
        let mut values: Vec<Vec<f32>> = parts.iter().map(|part| as_slice(*part).to_vec()).collect();
        for Add { into, from } in adds {
            let right = std::mem::take(&mut values[*from]);
            let left = values[*into].iter_mut();
            left.zip(right).for_each(|(left, right)| *left += right);
        }
        match values.first() {
            Some(sum) => as_mut_slice(output).copy_from_slice(sum),
            None => as_mut_slice(output).fill(0.0),
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), String> {
        Ok(())
    }
}

impl TestDevice for Memory {
    fn alloc(&mut self, num_elements: usize) -> Result<Region, DeviceTransportError> {
        let mut buffer = vec![f32::NAN; num_elements];
        let address = buffer.as_mut_ptr() as u64;
        self.buffers.push(buffer);
        Ok(Region {
            address,
            num_elements,
        })
    }

    fn write(&mut self, region: Region, values: &[f32]) -> Result<(), DeviceTransportError> {
        as_mut_slice(region).copy_from_slice(values);
        Ok(())
    }

    fn read(&mut self, region: Region) -> Result<Vec<f32>, DeviceTransportError> {
        Ok(as_slice(region).to_vec())
    }

    fn kernels(&mut self) -> &mut dyn Kernels {
        self
    }

    fn connect(
        &mut self,
        group: &mut Group,
        timeout: Duration,
    ) -> Result<Option<Box<dyn DeviceTransport>>, Error> {
        let options = Options {
            host: LOCALHOST,
            token: Token(*b"vectors of tests"),
            detect_timeout: Duration::from_secs(30),
            opts_out: false,
        };
        // SAFETY: the regions refer to buffers that live as long as `self`, and only one thread
        // uses each at a time.
        let transport = unsafe { connect(group, &options, timeout) }?;
        Ok(transport.map(|transport| Box::new(transport) as Box<dyn DeviceTransport>))
    }

    fn name(&self) -> String {
        "process-local buffers".to_owned()
    }

    fn crash(&mut self, group: DeviceGroup) {
        group.simulate_crash();
    }
}

fn check(size: u32) -> Vec<Result<Report, CheckError>> {
    let options = CheckOptions {
        // The last size exceeds both one message and the queue capacity for one receiver.
        sizes: vec![1000, 300_000, 1 << 21],
        num_repeats: 3,
        bucket_elements: 1 << 19,
        // The machine may be busy with other tests.
        max_detection_time: Duration::from_secs(10),
        detect_timeout: Duration::from_secs(30),
        ..CheckOptions::default()
    };
    check_all(size, &options, |_| Memory::default())
}

#[test]
fn sums_are_correct_and_a_crash_is_detected() {
    for size in [2, 3] {
        for (rank, report) in (0..size).zip(check(size)) {
            let report = report.unwrap_or_else(|error| panic!("rank {rank} of {size}: {error:?}"));
            assert_eq!(report.detection_time.is_none(), rank == size - 1);
        }
    }
}

/// Calls `drive` with each rank's [`HostTransport`] on a separate thread, in a world of `size`
/// ranks.
fn with_transports(size: u32, drive: impl Fn(RankId, &mut HostTransport) + Sync) {
    let groups = crate::memory::groups(
        muster_cluster::History(1),
        muster_cluster::Generation(1),
        size,
    );
    thread::scope(|scope| {
        for mut group in groups {
            let drive = &drive;
            scope.spawn(move || {
                let options = Options {
                    host: LOCALHOST,
                    token: Token(*b"vectors of tests"),
                    detect_timeout: Duration::from_secs(30),
                    opts_out: false,
                };
                let rank = group.membership().rank;
                // SAFETY: the buffers outlive the transfers, because the tests wait for them.
                let transport = unsafe { connect(&mut group, &options, Duration::from_secs(30)) };
                drive(
                    rank,
                    &mut transport
                        .expect("all ranks connect")
                        .expect("several ranks"),
                );
            });
        }
    });
}

fn region(values: &mut [f32]) -> Region {
    Region {
        address: values.as_mut_ptr() as u64,
        num_elements: values.len(),
    }
}

#[test]
fn all_reduce_yields_the_full_sum() {
    with_transports(3, |rank, transport| {
        let rank_value = rank.0 as f32;
        let mut input: Vec<f32> = (0_u8..6)
            .map(|index| f32::from(index) + 10.0 * rank_value)
            .collect();
        let mut sum = vec![0.0; 6];
        let transfer = Transfer::AllReduce {
            input: region(&mut input),
            output: region(&mut sum),
        };
        let transfer_id = transport.begin(transfer).expect("the ranks are connected");
        let is_complete = transport.wait(transfer_id, Duration::from_secs(30));
        assert_eq!(is_complete, Ok(true));
        assert_eq!(sum, [30.0, 33.0, 36.0, 39.0, 42.0, 45.0]);
    });
}

#[test]
fn abort_releases_the_regions_of_a_blocked_transfer() {
    let barrier = Barrier::new(2);
    with_transports(2, |rank, transport| {
        let mut into = vec![0.0; 8];
        let from = RankId(1 - rank.0);
        // Neither rank sends anything.
        let ops = vec![P2pOp::Receive {
            from,
            into: region(&mut into),
        }];
        let transfer_id = transport.begin(Transfer::Exchange(ops)).expect("connected");
        assert_eq!(transport.wait(transfer_id, Duration::ZERO), Ok(false));
        // An abort also affects the other rank, so both must get here first.
        barrier.wait();
        assert!(transport.abort(Duration::from_secs(30)));
        assert!(transport.wait(transfer_id, Duration::ZERO).is_err());
    });
}

#[test]
fn unreachable_rank_fails_device_connect_but_group_stays_usable() {
    let groups =
        crate::memory::groups(muster_cluster::History(1), muster_cluster::Generation(1), 3);
    thread::scope(|scope| {
        for mut group in groups {
            scope.spawn(move || {
                // Rank 2 has a different token, so the others reject it.
                let token = match group.membership().rank {
                    RankId(2) => Token(*b"another of tests"),
                    _ => Token(*b"vectors of tests"),
                };
                let options = Options {
                    host: LOCALHOST,
                    token,
                    detect_timeout: Duration::from_secs(30),
                    opts_out: false,
                };
                // SAFETY: nothing is transferred.
                let result = unsafe { connect(&mut group, &options, Duration::from_secs(10)) };
                let result = result.expect_err("two ranks reject the third");
                assert!(matches!(result, Error::Device { .. }), "{result:?}");
                let gathered = group.all_gather(vec![1], Duration::from_secs(30));
                assert_eq!(gathered, Ok(vec![vec![1]; 3]));
            });
        }
    });
}
