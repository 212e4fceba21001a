//! What a worker says of its machine, as curves over time.

use muster_proto::v1::MachineUse;

use crate::error::Error;
use crate::owner::Owner;

/// The time between two samples of a machine.
pub const SECONDS_A_SAMPLE: u64 = 10;

/// So many samples may be ahead of one that comes: clocks of coordinators differ.
const MAX_AHEAD: u64 = 6;

/// A sample of a machine, and when it was taken, in samples since the epoch.
pub(crate) type Sample = (u64, MachineUse);

pub(crate) fn add(owner: &mut Owner<'_>, (at, sample): &Sample) -> Result<(), Error> {
    // The clock was ahead, and what it stamped then would hide all that comes.
    if owner.last().is_some_and(|last| last > at + MAX_AHEAD) {
        owner.cut(at.saturating_sub(1))?;
    }
    let whole = |bytes: u64| bytes as f64;
    let of_machine = [
        ("processors", sample.processors),
        ("memory", whole(sample.memory_bytes)),
        ("disk free", whole(sample.disk_free_bytes)),
        ("received", sample.received_bytes_per_s),
        ("sent", sample.sent_bytes_per_s),
    ];
    for (name, value) in of_machine {
        owner.put(name, *at, value)?;
    }
    for gpu in &sample.gpus {
        let index = gpu.index;
        owner.put(&format!("GPU {index}"), *at, gpu.busy)?;
        owner.put(&format!("GPU {index} memory"), *at, whole(gpu.memory_bytes))?;
    }
    Ok(())
}
