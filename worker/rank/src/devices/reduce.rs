//! The all-reduce of a step's gradients over direct device-to-device connections. Gradients are
//! summed in a fixed binary tree over the shards.

use std::time::Duration;

use muster_cluster::tree::IndexRange;
use muster_collective::Error as CollectiveError;
use muster_collective::device::{
    Add, DeviceOperation, DeviceSubtree, Kernels, Mode, Region, Schedule,
};
use muster_rank_engine::process::{ReducedStep, StepSum};
use muster_rank_engine::{PartialSums, ReducedVector};
use muster_trainer::device::memory::{self, Memory, Part};
use muster_trainer::recipe::Reduction;
use muster_trainer::{DeviceError, Training, Vector};

use super::Links;

/// The number of elements per transfer (32 MiB). Each transfer overlaps with summing the previous
/// one.
const BUCKET_ELEMENTS: usize = 8 << 20;

/// Returns the sum over all shards, together with every rank's step metadata. Returns `None` if the
/// reduction must run on the host.
pub(crate) fn reduce(
    links: &mut Links,
    sum: &StepSum<'_>,
    timeout: Duration,
) -> Result<Option<ReducedStep>, CollectiveError> {
    let Links::Devices(devices, reduction) = links else {
        return Ok(None);
    };
    let Some(local) = sums_on_device(sum.partial_sums) else {
        return Ok(None);
    };
    let num_elements = sum.trainer.num_elements();
    let mode = match reduction {
        Reduction::Canonical => Mode::Canonical,
        Reduction::Fast => Mode::Fast,
    };
    let schedule = Schedule::new(
        devices.membership().size,
        sum.num_shards,
        num_elements,
        BUCKET_ELEMENTS,
        &sum.holdings,
    );
    let schedule = schedule.map_err(|detail| CollectiveError::Invalid { detail })?;
    let rank = devices.membership().rank;
    let scratch_elements = schedule.scratch_elements(rank, mode);
    let buffers = Buffers::new(sum.trainer, &local, num_elements, scratch_elements);
    // No transfer has started yet, so fall back to the host, which may have enough memory.
    let buffers = buffers.map_err(|error| {
        let detail = error.to_string();
        CollectiveError::Device { detail }
    })?;
    let subtrees = local.iter().zip(&buffers.local);
    let operation = DeviceOperation {
        step: sum.step,
        mode,
        num_shards: sum.num_shards,
        num_elements,
        bucket_elements: BUCKET_ELEMENTS,
        holdings: sum.holdings.to_vec(),
        local_sums: subtrees
            .map(|((range, _), memory)| DeviceSubtree {
                range: *range,
                values: region(memory),
            })
            .collect(),
        output: region(&buffers.output),
        scratch: region(&buffers.scratch),
    };
    let reduced = devices.all_reduce(
        operation,
        sum.metadata.clone(),
        &mut SumKernels(&buffers),
        timeout,
    );
    if let Err(CollectiveError::Stuck { .. }) = &reduced {
        // The stuck operation may still use this memory, so it must never be reused.
        std::mem::forget(buffers);
        return reduced.map(|_| None);
    }
    let all_metadata = reduced?.into_iter().map(Into::into).collect();
    Ok(Some((ReducedVector::Device(buffers.sum), all_metadata)))
}

/// Returns the rank's partial sums if they are on a device. There is one sum for each subtree of
/// its shards.
fn sums_on_device(partial_sums: &PartialSums) -> Option<Vec<(IndexRange, Vector)>> {
    let PartialSums::Device(sums) = partial_sums else {
        return None;
    };
    let sums = sums.subtrees().into_iter();
    Some(sums.map(|sum| (sum.range, sum.values.0.clone())).collect())
}

/// The device buffers of one reduction, whose addresses are stable until this value is dropped.
struct Buffers {
    /// The sums that this rank contributes, one per subtree.
    local: Vec<Memory>,
    sum: Vector,
    output: Memory,
    scratch: Memory,
}

impl Buffers {
    fn new(
        trainer: &dyn Training,
        local: &[(IndexRange, Vector)],
        num_elements: usize,
        scratch_elements: usize,
    ) -> Result<Self, DeviceError> {
        let device = trainer.tensor_device();
        let device = device.ok_or_else(|| DeviceError("the state is on the host".to_owned()))?;
        let local = local.iter().map(|(_, vector)| match vector {
            Vector::Device(tensor) => Memory::from_tensor(tensor),
            Vector::Host(_) => Err(DeviceError("a sum is on the host".to_owned())),
        });
        let local = local.collect::<Result<_, _>>()?;
        let (sum, output) = Memory::empty(num_elements, &device)?;
        // An empty tensor has no allocation.
        let (_, scratch) = Memory::empty(scratch_elements.max(1), &device)?;
        Ok(Self {
            local,
            sum: Vector::Device(sum),
            output,
            scratch,
        })
    }

    fn all(&self) -> impl Iterator<Item = &Memory> {
        self.local.iter().chain([&self.output, &self.scratch])
    }

    /// Resolves a region to a range within one of the buffers.
    fn part(&self, region: Region) -> Result<Part<'_>, String> {
        let size = size_of::<f32>() as u64;
        let within = |memory: &Memory| {
            let start = region.address.checked_sub(memory.address())? / size;
            let start = usize::try_from(start).ok()?;
            let end = start.checked_add(region.num_elements)?;
            (end <= memory.num_elements()).then_some(start..end)
        };
        let part = self
            .all()
            .find_map(|memory| within(memory).map(|range| Part { memory, range }));
        part.ok_or_else(|| format!("{region:?} is outside the buffers of this reduction"))
    }
}

fn region(memory: &Memory) -> Region {
    Region {
        address: memory.address(),
        num_elements: memory.num_elements(),
    }
}

/// Sums on the device with the tensor library's kernels.
struct SumKernels<'a>(&'a Buffers);

impl Kernels for SumKernels<'_> {
    fn sum(&mut self, parts: &[Region], adds: &[Add], output: Region) -> Result<(), String> {
        if output.num_elements == 0 {
            return Ok(());
        }
        let parts = parts.iter().map(|part| self.0.part(*part));
        let parts = parts.collect::<Result<Vec<_>, _>>()?;
        let adds: Vec<(usize, usize)> = adds.iter().map(|add| (add.into, add.from)).collect();
        let output = self.0.part(output)?;
        let summed = memory::sum(&parts, &adds, &output);
        summed.map_err(|error| error.to_string())?;
        self.flush()
    }

    fn flush(&mut self) -> Result<(), String> {
        let mut all = self.0.all();
        let flushed = all.try_for_each(Memory::flush);
        flushed.map_err(|error| error.to_string())
    }
}
