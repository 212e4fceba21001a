//! A self-test for any kind of device: checks that device-to-device communication works on this
//! machine, and measures its speed.
//!
//! 1. The ranks connect their groups, then their devices.
//! 2. They run timed reductions of increasing length in both modes (fixed-order and fast), and
//!    compare the results with host sums.
//! 3. The last rank is killed during a reduction. The others must return an error that names it.
//! 4. The survivors reconnect, take over its shards, and finish the step.
//!
//! A [`TestDevice`] implements the device operations and decides how a rank is killed.

mod report;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use muster_cluster::tree::{self, IndexRange};
use muster_cluster::{Generation, History, RankId, Step};

use super::schedule::Schedule;
use super::transport::{DeviceTransport, DeviceTransportError, Kernels};
use super::{DeviceGroup, DeviceOperation, DeviceSubtree, Mode, Region};
use crate::error::Error;
use crate::group::{Group, Revoker};
use crate::membership::Membership;
use crate::tcp::{self, Listener, Token};

pub use report::{Report, Timing};

/// The device operations that the check needs from a rank.
pub trait TestDevice {
    /// Allocates uninitialized device memory.
    ///
    /// # Errors
    /// Returns an error if the device is out of memory.
    fn alloc(&mut self, num_elements: usize) -> Result<Region, DeviceTransportError>;

    /// Copies `values` into a region of the same length.
    ///
    /// # Errors
    /// Returns an error if the copy fails.
    fn write(&mut self, region: Region, values: &[f32]) -> Result<(), DeviceTransportError>;

    /// Waits for all device work to finish, and returns the contents of `region`.
    ///
    /// # Errors
    /// Returns an error if the copy fails.
    fn read(&mut self, region: Region) -> Result<Vec<f32>, DeviceTransportError>;

    /// Returns the kernels that compute sums on the device.
    fn kernels(&mut self) -> &mut dyn Kernels;

    /// Connects the devices of a group's ranks. Returns `None` if the group has only one rank.
    ///
    /// # Errors
    /// Returns an error if the devices cannot be connected.
    fn connect(
        &mut self,
        group: &mut Group,
        timeout: Duration,
    ) -> Result<Option<Box<dyn DeviceTransport>>, Error>;

    /// Returns a short description of the library and device for the report.
    fn name(&self) -> String;

    /// Makes this rank crash during a reduction. Does not return if the rank runs in its own
    /// process.
    fn crash(&mut self, group: DeviceGroup);
}

/// The options for a check.
#[derive(Clone, Debug)]
pub struct CheckOptions {
    /// The lengths of the vectors, in elements.
    pub sizes: Vec<usize>,
    /// The number of timed reductions per vector. The median is reported.
    pub num_repeats: usize,
    /// The number of elements reduced at a time.
    pub bucket_elements: usize,
    /// Whether to kill the last rank during a reduction.
    pub kill_last_rank: bool,
    /// The timeout for each step of the check, including connecting.
    pub timeout: Duration,
    /// The maximum time for a reduction to fail after a peer is killed.
    pub max_detection_time: Duration,
    /// The failure detection timeout. A killed rank goes silent immediately, but its connections
    /// may close late because the OS first tears down its device memory.
    pub detect_timeout: Duration,
    /// The secret that the ranks share.
    pub token: Token,
}

impl Default for CheckOptions {
    fn default() -> Self {
        Self {
            sizes: vec![1 << 10, 1 << 16, 1 << 20, 1 << 24, 1 << 26],
            num_repeats: 10,
            bucket_elements: 1 << 24,
            kill_last_rank: true,
            timeout: Duration::from_secs(60),
            max_detection_time: Duration::from_secs(1),
            detect_timeout: Duration::from_millis(500),
            token: Token(*b"muster selfcheck"),
        }
    }
}

/// The reason why a check failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CheckError {
    /// An operation failed.
    #[error("could not {action}")]
    Failed {
        /// The action that failed.
        action: String,
        /// The error of the operation.
        #[source]
        source: Error,
    },
    /// The device failed.
    #[error("could not {action}")]
    Device {
        /// The action that failed.
        action: String,
        #[source]
        source: DeviceTransportError,
    },
    /// A result is wrong.
    #[error("{detail}")]
    WrongResult {
        /// A description of the actual result, its location, and the expected result.
        detail: String,
    },
}

fn group_error(action: impl Into<String>) -> impl FnOnce(Error) -> CheckError {
    let action = action.into();
    move |source| CheckError::Failed { action, source }
}

fn device_error(action: impl Into<String>) -> impl FnOnce(DeviceTransportError) -> CheckError {
    let action = action.into();
    move |source| CheckError::Device { action, source }
}

/// The maximum number of elements to verify. Longer vectors are reduced and timed in full, but
/// recomputing their sums on the host would dominate the run time.
const MAX_COMPARED: usize = 1 << 22;

/// One rank's buffers, sized for the longest vector.
struct Buffers {
    /// This rank's sums, each with its shard range.
    sums: Vec<(IndexRange, Region)>,
    output: Region,
    scratch: Region,
}

/// The assignment of shards to ranks. The number of shards is twice the initial number of ranks,
/// even after a rank is lost.
struct ShardAssignment {
    num_shards: u32,
    holdings: Vec<Vec<IndexRange>>,
}

impl ShardAssignment {
    fn initial(size: u32) -> Self {
        let num_shards = size * 2;
        let ranges = tree::split_evenly(num_shards, size).unwrap_or_default();
        let holdings = ranges
            .into_iter()
            .map(|range| tree::subtrees(num_shards, range));
        Self {
            num_shards,
            holdings: holdings.collect(),
        }
    }

    /// Reassigns the last rank's shards to the rank before it. The other ranks keep theirs.
    fn without_last(mut self) -> Self {
        let orphaned = self.holdings.pop().unwrap_or_default();
        if let Some(successor) = self.holdings.last_mut() {
            successor.extend(orphaned);
        }
        self
    }
}

/// Runs the check for one rank. `peers` holds the listener addresses in rank order.
///
/// # Errors
/// Returns an error that identifies the failed step.
pub fn run(
    device: &mut dyn TestDevice,
    listener: &Listener,
    rank: RankId,
    peers: &[SocketAddr],
    options: &CheckOptions,
) -> Result<Report, CheckError> {
    let size = u32::try_from(peers.len()).unwrap_or(u32::MAX);
    let assignment = ShardAssignment::initial(size);
    let world = Membership {
        history: History(1),
        generation: Generation(1),
        rank,
        size,
    };
    let (mut group, connect_time) = connect(device, listener, world, peers, options)?;
    let mut report = Report::new(device.name(), world, connect_time);
    let buffers = allocate(device, &world, &assignment, options)?;
    for num_elements in &options.sizes {
        for mode in [Mode::Canonical, Mode::Fast] {
            let case = ReductionCase {
                assignment: &assignment,
                buffers: &buffers,
                mode,
                num_elements: *num_elements,
            };
            let timing = case.time(device, &mut group, options)?;
            report.timings.push(timing);
        }
    }
    if !options.kill_last_rank || size < 2 {
        return Ok(report);
    }

    let num_elements = options.sizes.iter().copied().min().unwrap_or_default();
    let case = ReductionCase {
        assignment: &assignment,
        buffers: &buffers,
        mode: Mode::Fast,
        num_elements,
    };
    let victim = RankId(size - 1);
    if rank == victim {
        case.crash(device, group, options)?;
        return Ok(report);
    }
    report.detection_time = Some(case.time_loss_detection(device, &mut group, victim, options)?);
    drop(group);

    let assignment = assignment.without_last();
    let world = Membership {
        generation: Generation(2),
        size: size - 1,
        ..world
    };
    let peers = &peers[..peers.len() - 1];
    let (mut group, connect_time) = connect(device, listener, world, peers, options)?;
    let buffers = allocate(device, &world, &assignment, options)?;
    let case = ReductionCase {
        assignment: &assignment,
        buffers: &buffers,
        mode: Mode::Canonical,
        num_elements,
    };
    case.time(device, &mut group, options)?;
    report.reconnect_time = Some(connect_time);
    Ok(report)
}

/// Connects a group and its devices. Also returns the time that the devices took to connect.
fn connect(
    device: &mut dyn TestDevice,
    listener: &Listener,
    world: Membership,
    peers: &[SocketAddr],
    options: &CheckOptions,
) -> Result<(DeviceGroup, Duration), CheckError> {
    let revoker = Revoker::default();
    let timeout = options.timeout;
    let detect_timeout = options.detect_timeout;
    let group = tcp::connect(
        listener,
        world,
        peers,
        options.token,
        detect_timeout,
        &revoker,
        timeout,
    );
    let mut group = group.map_err(group_error("connect to the other ranks over TCP"))?;
    let start = Instant::now();
    let transport = device.connect(&mut group, timeout);
    let transport = transport.map_err(group_error("connect the ranks' devices"))?;
    let connect_time = start.elapsed();
    let group = DeviceGroup::new(group, transport);
    Ok((
        group.map_err(group_error("create the device group"))?,
        connect_time,
    ))
}

fn allocate(
    device: &mut dyn TestDevice,
    world: &Membership,
    assignment: &ShardAssignment,
    options: &CheckOptions,
) -> Result<Buffers, CheckError> {
    let longest = options.sizes.iter().copied().max().unwrap_or_default();
    let mut scratch = 0;
    for num_elements in &options.sizes {
        let schedule = Schedule::new(
            world.size,
            assignment.num_shards,
            *num_elements,
            options.bucket_elements,
            &assignment.holdings,
        );
        let schedule = schedule.map_err(|detail| CheckError::WrongResult { detail })?;
        for mode in [Mode::Canonical, Mode::Fast] {
            scratch = scratch.max(schedule.scratch_elements(world.rank, mode));
        }
    }
    let mut alloc = |num_elements| {
        let region = device.alloc(num_elements);
        region.map_err(device_error(format!("allocate {num_elements} elements")))
    };
    let output = alloc(longest)?;
    let scratch = alloc(scratch)?;
    let mut sums = Vec::new();
    for range in &assignment.holdings[Membership::index(world.rank)] {
        sums.push((*range, alloc(longest)?));
    }
    for (range, region) in &sums {
        let values = host_sum(*range, longest);
        let written = device.write(*region, &values);
        written.map_err(device_error("write the contributions"))?;
    }
    Ok(Buffers {
        sums,
        output,
        scratch,
    })
}

/// A reduction with a fixed length and mode.
struct ReductionCase<'a> {
    assignment: &'a ShardAssignment,
    buffers: &'a Buffers,
    mode: Mode,
    num_elements: usize,
}

impl ReductionCase<'_> {
    fn operation(&self, options: &CheckOptions) -> DeviceOperation {
        let part = |region: &Region| region.slice(0..self.num_elements);
        let local_sums = self
            .buffers
            .sums
            .iter()
            .map(|(range, region)| DeviceSubtree {
                range: *range,
                values: part(region),
            });
        DeviceOperation {
            step: Step(0),
            mode: self.mode,
            num_shards: self.assignment.num_shards,
            num_elements: self.num_elements,
            bucket_elements: options.bucket_elements,
            holdings: self.assignment.holdings.clone(),
            local_sums: local_sums.collect(),
            output: part(&self.buffers.output),
            scratch: self.buffers.scratch,
        }
    }

    /// Runs the reduction repeatedly, verifies the result, and returns the median time.
    fn time(
        &self,
        device: &mut dyn TestDevice,
        group: &mut DeviceGroup,
        options: &CheckOptions,
    ) -> Result<Timing, CheckError> {
        let mode = self.mode;
        let num_elements = self.num_elements;
        let action = || format!("reduce {num_elements} elements ({mode:?})");
        let mut times = Vec::new();
        // NCCL opens some connections lazily, so the first reduction is verified instead of timed.
        for repeat in 0..=options.num_repeats {
            let operation = self.operation(options);
            let start = Instant::now();
            let reduced =
                group.all_reduce(operation, Vec::new(), device.kernels(), options.timeout);
            reduced.map_err(group_error(action()))?;
            let time = start.elapsed();
            if repeat == 0 {
                self.compare(device)?;
                // Do not start timing while another rank is still verifying.
                let barrier = group.group().barrier(options.timeout);
                barrier.map_err(group_error(action()))?;
            } else {
                times.push(time);
            }
        }
        times.sort();
        Ok(Timing {
            mode,
            num_elements,
            median: times.get(times.len() / 2).copied(),
        })
    }

    /// Compares the result with the host sum: bitwise in canonical mode, approximately in fast
    /// mode.
    fn compare(&self, device: &mut dyn TestDevice) -> Result<(), CheckError> {
        let num_compared = self.num_elements.min(MAX_COMPARED);
        let region = self.buffers.output.slice(0..num_compared);
        let sum = device.read(region).map_err(device_error("read the sum"))?;
        let num_shards = self.assignment.num_shards;
        let expected = host_sum(IndexRange::new(0, num_shards), num_compared);
        // All magnitudes are below one. In any order, each addition contributes an error of at most
        // half an ULP of the largest partial sum.
        let tolerance = match self.mode {
            Mode::Canonical => 0.0,
            Mode::Fast => f32::EPSILON * (num_shards * num_shards) as f32,
        };
        for (index, (sum, expected)) in sum.iter().zip(&expected).enumerate() {
            let is_correct = match self.mode {
                Mode::Canonical => sum.to_bits() == expected.to_bits(),
                Mode::Fast => (sum - expected).abs() <= tolerance,
            };
            if !is_correct {
                return Err(CheckError::WrongResult {
                    detail: format!(
                        "element {index} of {} ({:?}) is {sum}: expected the host sum {expected}",
                        self.num_elements, self.mode
                    ),
                });
            }
        }
        Ok(())
    }

    /// Starts a reduction, and crashes once all other ranks are waiting for this one.
    fn crash(
        &self,
        device: &mut dyn TestDevice,
        mut group: DeviceGroup,
        options: &CheckOptions,
    ) -> Result<(), CheckError> {
        let action = "wait for the other ranks before killing this rank";
        let running = group.begin(self.operation(options), options.timeout);
        running
            .map(super::RunningReduction::forget)
            .map_err(group_error(action))?;
        for peer in group.membership().peers() {
            let signaled = group.group().recv(peer, options.timeout);
            signaled.map_err(group_error(action))?;
        }
        device.crash(group);
        Ok(())
    }

    /// Joins a reduction during which `victim` is killed, and returns how long it took to fail.
    fn time_loss_detection(
        &self,
        device: &mut dyn TestDevice,
        group: &mut DeviceGroup,
        victim: RankId,
        options: &CheckOptions,
    ) -> Result<Duration, CheckError> {
        let running = group.begin(self.operation(options), options.timeout);
        let mut running = running.map_err(group_error(
            "start the reduction during which a rank is killed",
        ))?;
        let started = running.start_next(device.kernels()).map(|_| ());
        let signaled = started.and_then(|()| running.notify(victim, options.timeout));
        signaled.map_err(group_error("signal the last rank to crash"))?;
        let start = Instant::now();
        let result = running.finish(Vec::new(), device.kernels());
        let elapsed = start.elapsed();
        let names_victim = matches!(result, Err(Error::PeerLost { rank, .. }) if rank == victim);
        if !names_victim || elapsed > options.max_detection_time {
            return Err(CheckError::WrongResult {
                detail: format!(
                    "after rank {victim} was killed, the reduction returned after {} ms \
                     with {result:?}: expected it to report that rank as lost within {} ms",
                    elapsed.as_millis(),
                    options.max_detection_time.as_millis()
                ),
            });
        }
        Ok(elapsed)
    }
}

/// Computes the sum of the shards in `node` on the host, along the canonical tree.
fn host_sum(node: IndexRange, num_elements: usize) -> Vec<f32> {
    let mut leaf =
        |node: IndexRange| (node.num_shards() == 1).then(|| contribution(node.start, num_elements));
    let mut add = |mut left: Vec<f32>, right: Vec<f32>| {
        let terms = left.iter_mut().zip(&right);
        terms.for_each(|(left, right)| *left += right);
        left
    };
    tree::fold(node, &mut leaf, &mut add).unwrap_or_default()
}

/// Generates a shard's test gradient: values from -1 to 1 whose sum depends on the order of
/// additions.
fn contribution(shard: u32, num_elements: usize) -> Vec<f32> {
    let mut state = u64::from(shard) << 32 | 0x9e37_79b9;
    let mut next = || {
        // xorshift64*: Vigna, "An experimental exploration of Marsaglia's xorshift generators".
        state ^= state >> 12;
        state ^= state << 25;
        state ^= state >> 27;
        let bits = state.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 40;
        bits as f32 / (1u32 << 23) as f32 - 1.0
    };
    (0..num_elements).map(|_| next()).collect()
}

#[cfg(test)]
pub(in crate::device) mod tests;
