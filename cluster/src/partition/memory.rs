//! Estimates the peak memory that a rank needs for its field. `docs/partitions.md` explains the
//! formulas.

use std::ops::Range;

use super::order::num_ahead;
use super::{Field, MemoryLimit, Model, SectionSize, Setting, Way};
use crate::ids::RankId;
use crate::segments::NUM_SEGMENTS;
use crate::tree::{self, Run};

/// The fixed memory for the executable, its threads and their buffers, independent of the model.
const PROGRAM_BYTES: u64 = 48_000_000;

/// Returns the measured allocator overhead, in percent. Fetching one section at a time interleaves
/// short-lived and long-lived vectors, which causes more fragmentation.
fn allocator_percent(way: Way) -> u64 {
    match way {
        Way::Borrowed => 15,
        Way::Resident { .. } => 8,
    }
}

/// The peak memory of a rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Need {
    /// The host memory.
    pub host_bytes: u64,
    /// The GPU memory; 0 without a GPU.
    pub device_bytes: u64,
    /// Whether training pauses while a checkpoint is written, because a step and the checkpoint's
    /// snapshot do not fit in memory together.
    pub waits_for_checkpoints: bool,
}

impl Need {
    /// The maximum memory utilization to plan for if there is a choice. The margin covers
    /// estimation error.
    pub const SAFE: f64 = 0.9;

    /// Returns the fraction of `room` that is needed. A value above 1 does not fit.
    #[must_use]
    pub fn fill(self, room: MemoryLimit) -> f64 {
        let part = |need: u64, room: u64| need as f64 / room.max(1) as f64;
        let of_device = room
            .device_bytes
            .map_or(0.0, |room| part(self.device_bytes, room));
        part(self.host_bytes, room.host_bytes).max(of_device)
    }
}

/// The memory that a rank needs in one phase of a step, in addition to its state.
#[derive(Clone, Copy)]
struct Phase {
    /// The memory on the compute device.
    computing: u64,
    /// The memory that is always on the host.
    summing: u64,
}

/// Estimates the peak memory of a rank that is stage `stage` of `depth`.
pub(super) fn need(
    model: &Model,
    setting: &Setting,
    rank: RankId,
    field: &Field,
    way: Way,
    [stage, depth]: [usize; 2],
) -> Need {
    let own = setting.ranks[rank.0 as usize];
    let segment = model.parameter_bytes() / u64::from(NUM_SEGMENTS);
    let kept = segment * u64::from(own.num_kept);
    let owned = setting.holders.iter().filter(|one| one.owner == rank);
    let checkpoint = (1 + model.num_vectors) * segment * owned.count() as u64;
    let phases = match way {
        Way::Borrowed => borrowed(model, field.shards, kept),
        Way::Resident { lead } => {
            let open = |stage| {
                field
                    .shards
                    .num_shards()
                    .min(num_ahead(stage, depth, lead) + 1)
            };
            resident(
                model,
                field,
                [stage, 0].map(|stage| open(stage).into()),
                kept,
            )
        }
    };
    let most = |part: fn(&Phase) -> u64| phases.iter().map(part).max().unwrap_or_default();
    let (work, device_bytes) = match own.room.device_bytes {
        None => (most(|phase| phase.computing + phase.summing), 0),
        Some(_) => (most(|phase| phase.summing), most(|phase| phase.computing)),
    };
    let with = |extra_bytes: u64, waits_for_checkpoints| {
        let asked = (1 + model.num_vectors) * kept + extra_bytes;
        Need {
            host_bytes: PROGRAM_BYTES + asked + asked / 100 * allocator_percent(way),
            device_bytes,
            waits_for_checkpoints,
        }
    };
    let overlapped = with(work + checkpoint, false);
    if overlapped.host_bytes as f64 <= Need::SAFE * own.room.host_bytes as f64 {
        overlapped
    } else {
        with(work.max(checkpoint), true)
    }
}

/// Returns the phases of a pipeline stage: computing, sending gradient sums to the segment holders,
/// and evaluating. The stage has `open` shards in flight, and the first stage has `open_at_first`.
fn resident(
    model: &Model,
    field: &Field,
    [open, open_at_first]: [u64; 2],
    sums: u64,
) -> Vec<Phase> {
    let sections = || model.sections[field.sections.clone()].iter();
    let sum = |part: fn(&SectionSize) -> u64| sections().map(part).sum::<u64>();
    let most = |part: fn(&SectionSize) -> u64| sections().map(part).max().unwrap_or_default();
    let parameters = parameters(model, &field.sections);
    let input = model.sections[field.sections.start].input_bytes;
    let activations = open * (input + sum(|one| one.kept_bytes))
        + sum(|one| one.recorded_bytes)
        + most(|one| one.passing_bytes);
    let tied = (open_at_first - 1) * model.tied_bytes_of(&field.sections);
    let [waiting, left] = num_sums(model, field.shards);
    vec![
        Phase {
            computing: 2 * parameters + activations + tied,
            summing: waiting * parameters,
        },
        Phase {
            computing: 0,
            summing: left * parameters + sums,
        },
        Phase {
            computing: parameters + most(|one| one.evaluation_bytes),
            summing: 0,
        },
    ]
}

/// Returns the phases of a rank that passes all its shards through one section at a time: computing
/// and summing, or evaluating, for each section.
fn borrowed(model: &Model, shards: Run, sums: u64) -> Vec<Phase> {
    let sections = model.sections.iter();
    let of_shard: u64 = sections
        .clone()
        .map(|one| one.input_bytes + one.kept_bytes)
        .sum();
    let activations = u64::from(shards.num_shards()) * (of_shard + model.tied_bytes);
    let [waiting, left] = num_sums(model, shards);
    let phases = sections.enumerate().flat_map(|(number, section)| {
        let parameters = parameters(model, &(number..number + 1));
        let passing = section.recorded_bytes + section.passing_bytes;
        [
            // The gradient, its flattened copy, the data received from peers, and the total.
            Phase {
                computing: 2 * parameters + activations + passing,
                summing: (waiting.max(left) + 3) * parameters + sums,
            },
            Phase {
                computing: parameters + section.evaluation_bytes,
                summing: 0,
            },
        ]
    });
    phases.collect()
}

/// Returns the size of the parameters that a range of sections uses, including tied ones.
pub(super) fn parameters(model: &Model, sections: &Range<usize>) -> u64 {
    let own = model.sections[sections.clone()].iter();
    own.map(|one| one.parameter_bytes).sum::<u64>() + model.tied_bytes_of(sections)
}

/// Returns the maximum number of partial sums held while a shard is computed, and the number left
/// at the end.
pub(super) fn num_sums(model: &Model, shards: Run) -> [u64; 2] {
    let subtrees = tree::subtrees(model.num_shards, shards);
    let waiting = (0..)
        .zip(&subtrees)
        .map(|(before, run)| before + u64::from(run.num_shards().ilog2()));
    [waiting.max().unwrap_or_default(), subtrees.len() as u64]
}
