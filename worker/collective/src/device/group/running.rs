//! An all-reduce over device memory that is in progress, executed bucket by bucket.
//!
//! A *bucket* is a fixed-size range of the vector, split into one chunk per rank. A *leaf* is one
//! input of the all-reduce: a partial sum that a single rank holds.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use muster_cluster::RankId;

use super::DeviceGroup;
use crate::device::schedule::{MAX_IN_FLIGHT, Move, Payload};
use crate::device::{
    DeviceOperation, DeviceSubtree, Kernels, Mode, P2pOp, Region, Schedule, Transfer, TransferId,
};
use crate::error::Error;
use crate::group::Revoker;
use crate::membership::Membership;

/// A validated operation and its schedule.
#[derive(Debug)]
pub(super) struct Plan {
    membership: Membership,
    operation: DeviceOperation,
    schedule: Schedule,
    /// For each leaf, the region with this rank's sum, or `None` if another rank holds the leaf.
    local_sums: Vec<Option<Region>>,
}

impl Plan {
    pub(super) fn new(membership: Membership, operation: DeviceOperation) -> Result<Self, Error> {
        let invalid = |detail: String| Error::Invalid { detail };
        let schedule = Schedule::new(
            membership.size,
            operation.num_shards,
            operation.num_elements,
            operation.bucket_elements,
            &operation.holdings,
        );
        let schedule = schedule.map_err(invalid)?;
        let local_sums = regions_by_leaf(&membership, &operation, &schedule).map_err(invalid)?;
        check_regions(&membership, &operation, &schedule).map_err(invalid)?;
        Ok(Self {
            membership,
            operation,
            schedule,
            local_sums,
        })
    }

    pub(super) fn membership(&self) -> Membership {
        self.membership
    }

    pub(super) fn operation(&self) -> &DeviceOperation {
        &self.operation
    }

    pub(super) fn schedule(&self) -> &Schedule {
        &self.schedule
    }

    /// Returns the bucket's slot: its portion of the scratch memory, or an empty region if it needs
    /// none.
    fn slot(&self, bucket: usize) -> Region {
        let schedule = &self.schedule;
        let len = schedule.slot_elements(self.membership.rank, self.operation.mode);
        let start = bucket % MAX_IN_FLIGHT * len;
        self.operation.scratch.slice(start..start + len)
    }

    /// Returns the inputs for this rank's chunk of a bucket, one region per leaf. Local inputs are
    /// used in place; received inputs are stored consecutively in the bucket's slot.
    fn parts(&self, bucket: usize) -> Vec<Region> {
        let chunk = self.schedule.chunk(bucket, self.membership.rank);
        let capacity = self.schedule.part_elements(self.membership.rank);
        let slot = self.slot(bucket);
        let mut num_received = 0;
        let part = |local_sums: &Option<Region>| match local_sums {
            Some(values) => values.slice(chunk.clone()),
            None => {
                let start = num_received * capacity;
                num_received += 1;
                slot.slice(start..start + chunk.len())
            }
        };
        self.local_sums.iter().map(part).collect()
    }

    fn ops(&self, bucket: usize, moves: Vec<Move>) -> Transfer {
        let parts = self.parts(bucket);
        let op = |movement: Move| {
            let Move {
                from,
                to,
                payload,
                range,
            } = movement;
            let is_sent = from == self.membership.rank;
            let values = match payload {
                Payload::TotalSum => self.operation.output.slice(range),
                Payload::Leaf(leaf) => match self.local_sums.get(leaf).copied().flatten() {
                    Some(values) if is_sent => values.slice(range),
                    _ => parts[leaf],
                },
            };
            if is_sent {
                P2pOp::Send { to, values }
            } else {
                P2pOp::Receive { from, into: values }
            }
        };
        Transfer::Exchange(moves.into_iter().map(op).collect())
    }

    /// Returns `range` of each of this rank's own sums.
    fn local_parts(&self, range: &Range<usize>) -> Vec<Region> {
        let local_sums = self.local_sums.iter().flatten();
        local_sums
            .map(|values| values.slice(range.clone()))
            .collect()
    }
}

/// Returns, for each leaf, the region with this rank's sum, or `None` if another rank holds it.
fn regions_by_leaf(
    membership: &Membership,
    operation: &DeviceOperation,
    schedule: &Schedule,
) -> Result<Vec<Option<Region>>, String> {
    let mut local_sums: Vec<Option<Region>> = vec![None; schedule.leaves().len()];
    for DeviceSubtree { range, values } in &operation.local_sums {
        let leaf = schedule.leaves().binary_search(&(*range, membership.rank));
        let leaf = leaf.map_err(|_| {
            format!("this rank supplied the sum of {range}, which is not in its holdings")
        })?;
        if local_sums[leaf].replace(*values).is_some() {
            return Err(format!("this rank supplied the sum of {range} twice"));
        }
        let len = values.num_elements;
        let expected = operation.num_elements;
        if len != expected {
            return Err(format!(
                "the sum of {range} has {len} elements: expected {expected}"
            ));
        }
    }
    match schedule
        .leaves_held_by(membership.rank)
        .find(|leaf| local_sums[*leaf].is_none())
    {
        Some(leaf) => {
            let range = schedule.leaves()[leaf].0;
            Err(format!(
                "this rank holds {range} but did not supply the sum"
            ))
        }
        None => Ok(local_sums),
    }
}

/// Checks the length and alignment of all regions, and that no writable region overlaps another.
fn check_regions(
    membership: &Membership,
    operation: &DeviceOperation,
    schedule: &Schedule,
) -> Result<(), String> {
    let output = operation.output;
    let scratch = operation.scratch;
    if output.num_elements != operation.num_elements {
        let len = output.num_elements;
        let expected = operation.num_elements;
        return Err(format!(
            "the output has {len} elements: expected {expected}"
        ));
    }
    let needed = schedule.scratch_elements(membership.rank, operation.mode);
    if scratch.num_elements < needed {
        let len = scratch.num_elements;
        return Err(format!(
            "the scratch memory has {len} elements: expected at least {needed}"
        ));
    }
    let sums = operation.local_sums.iter().map(|subtree| subtree.values);
    let regions: Vec<Region> = [output, scratch].into_iter().chain(sums).collect();
    for region in &regions {
        let bytes = region.num_elements.checked_mul(size_of::<f32>());
        let end = bytes.and_then(|bytes| region.address.checked_add(bytes as u64));
        if end.is_none() || !region.address.is_multiple_of(align_of::<f32>() as u64) {
            return Err(format!("{region:?} is not a valid f32 region"));
        }
    }
    for (index, writable) in regions.iter().take(2).enumerate() {
        if let Some(other) = regions[index + 1..]
            .iter()
            .find(|other| writable.overlaps(**other))
        {
            return Err(format!("writable {writable:?} overlaps {other:?}"));
        }
    }
    Ok(())
}

/// An all-reduce that every rank has started.
///
/// Every rank launches the same buckets in the same order. Each rank chooses how many to launch
/// with [`Self::start_next`], and [`Self::finish`] launches the rest. Dropping an unfinished
/// reduction fails both the reduction and the group.
#[derive(Debug)]
pub struct RunningReduction<'a> {
    group: &'a mut DeviceGroup,
    plan: Plan,
    deadline: Option<Instant>,
    /// The buckets whose first transfer has started, oldest first.
    in_flight: VecDeque<(usize, Option<TransferId>)>,
    next_bucket: usize,
    /// The most recent gather, which has not been waited for yet.
    last_gather: Option<TransferId>,
    is_finished: bool,
}

impl<'a> RunningReduction<'a> {
    pub(super) fn new(group: &'a mut DeviceGroup, plan: Plan, deadline: Option<Instant>) -> Self {
        Self {
            group,
            plan,
            deadline,
            in_flight: VecDeque::new(),
            next_bucket: 0,
            last_gather: None,
            is_finished: false,
        }
    }

    /// Returns the schedule, which defines the element range of each bucket.
    #[must_use]
    pub fn schedule(&self) -> &Schedule {
        &self.plan.schedule
    }

    /// Returns the number of buckets started so far.
    #[must_use]
    pub fn num_started(&self) -> usize {
        self.next_bucket
    }

    /// Returns a handle that cancels the group's operations from another thread.
    #[must_use]
    pub fn revoker(&self) -> Revoker {
        self.group.group.revoker()
    }

    /// Starts the next bucket. The work that computes its gradients must already be queued on the
    /// device. Returns `false` if no bucket is left. Waits for an earlier bucket if too many are in
    /// flight.
    ///
    /// # Errors
    /// Returns the same errors as [`DeviceGroup::all_reduce`]. The reduction cannot continue
    /// afterwards.
    pub fn start_next(&mut self, kernels: &mut dyn Kernels) -> Result<bool, Error> {
        self.group.group.check_usable()?;
        if self.next_bucket >= self.plan.schedule.num_buckets() {
            return Ok(false);
        }
        let started = self.start(kernels);
        started.map_err(|error| self.fail(error))?;
        Ok(true)
    }

    /// Starts all remaining buckets, waits for them, and exchanges every rank's metadata.
    ///
    /// # Errors
    /// Returns the same errors as [`DeviceGroup::all_reduce`].
    pub fn finish(
        mut self,
        metadata: Vec<u8>,
        kernels: &mut dyn Kernels,
    ) -> Result<Vec<Vec<u8>>, Error> {
        while self.start_next(kernels)? {}
        let all_metadata = self.drain_and_exchange_metadata(metadata, kernels);
        let all_metadata = all_metadata.map_err(|error| self.fail(error))?;
        self.is_finished = true;
        Ok(all_metadata)
    }

    fn drain_and_exchange_metadata(
        &mut self,
        metadata: Vec<u8>,
        kernels: &mut dyn Kernels,
    ) -> Result<Vec<Vec<u8>>, Error> {
        while !self.in_flight.is_empty() {
            self.advance_oldest(kernels)?;
        }
        if let Some(last_gather) = self.last_gather {
            self.group.wait_for_transfer(last_gather, self.deadline)?;
        }
        let remaining = self.deadline.map_or(Duration::MAX, |deadline| {
            deadline.saturating_duration_since(Instant::now())
        });
        self.group.group.all_gather(metadata, remaining)
    }

    fn start(&mut self, kernels: &mut dyn Kernels) -> Result<(), Error> {
        self.group.group.watch(Duration::ZERO)?;
        while self.in_flight.len() >= MAX_IN_FLIGHT {
            self.advance_oldest(kernels)?;
        }
        let bucket = self.next_bucket;
        let rank = self.plan.membership.rank;
        let schedule = &self.plan.schedule;
        let range = schedule.bucket(bucket);
        let output = self.plan.operation.output.slice(range.clone());
        let transfer = match self.plan.operation.mode {
            _ if self.plan.membership.size == 1 => {
                let local_sums = self.plan.local_parts(&range);
                device_error(kernels.sum(&local_sums, schedule.adds(), output))?;
                None
            }
            Mode::Canonical => Some(self.plan.ops(bucket, schedule.scatter(bucket, rank))),
            Mode::Fast => {
                let local_sums = self.plan.local_parts(&range);
                let input = match local_sums.as_slice() {
                    [only] => *only,
                    local_sums => {
                        let sum = self.plan.slot(bucket).slice(0..range.len());
                        device_error(kernels.sum(local_sums, &schedule.local_adds(rank), sum))?;
                        sum
                    }
                };
                Some(Transfer::AllReduce { input, output })
            }
        };
        let transfer_id = match transfer {
            Some(transfer) => Some(self.transfer(transfer, kernels)?),
            None => None,
        };
        self.in_flight.push_back((bucket, transfer_id));
        self.next_bucket += 1;
        Ok(())
    }

    /// Advances the oldest bucket: waits for its parts, sums them, and starts sending the total.
    fn advance_oldest(&mut self, kernels: &mut dyn Kernels) -> Result<(), Error> {
        let Some((bucket, Some(transfer_id))) = self.in_flight.pop_front() else {
            return Ok(());
        };
        self.group.wait_for_transfer(transfer_id, self.deadline)?;
        if self.plan.operation.mode == Mode::Fast {
            return Ok(());
        }
        let rank = self.plan.membership.rank;
        let schedule = &self.plan.schedule;
        let chunk = schedule.chunk(bucket, rank);
        if !chunk.is_empty() {
            let output = self.plan.operation.output.slice(chunk);
            let parts = self.plan.parts(bucket);
            device_error(kernels.sum(&parts, schedule.adds(), output))?;
        }
        let gather = self.plan.ops(bucket, schedule.gather(bucket, rank));
        self.last_gather = Some(self.transfer(gather, kernels)?);
        Ok(())
    }

    fn transfer(
        &mut self,
        transfer: Transfer,
        kernels: &mut dyn Kernels,
    ) -> Result<TransferId, Error> {
        device_error(kernels.flush())?;
        let Some(transport) = &mut self.group.transport else {
            let detail = "this world has no device communicator".to_owned();
            return Err(Error::Invalid { detail });
        };
        let result = transport.begin(transfer);
        result.map_err(|failure| self.group.diagnose(&failure, self.deadline))
    }

    /// Sends an empty message to another rank, concurrently with the transfers.
    pub(crate) fn notify(&mut self, to: RankId, timeout: Duration) -> Result<(), Error> {
        self.group.group.send(to, Vec::new(), timeout)
    }

    /// Abandons the reduction without failing the group, for a rank that is about to be killed.
    pub(crate) fn forget(mut self) {
        self.is_finished = true;
    }

    fn fail(&mut self, error: Error) -> Error {
        self.is_finished = true;
        self.group.fail(error)
    }
}

impl Drop for RunningReduction<'_> {
    fn drop(&mut self) {
        if !self.is_finished && self.group.group.check_usable().is_ok() {
            let detail = "a reduction was dropped before it finished".to_owned();
            self.group.fail(Error::Invalid { detail });
        }
    }
}

/// Converts a kernel failure into a device error.
fn device_error(result: Result<(), String>) -> Result<(), Error> {
    result.map_err(|detail| Error::Device { detail })
}
