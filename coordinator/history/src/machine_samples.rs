//! Adds the machine usage samples that a worker reports to its curves.

use muster_proto::v1::MachineUse;

use crate::error::Error;
use crate::owner::Owner;

/// The interval between machine usage samples, in seconds.
pub const SAMPLE_INTERVAL_S: u64 = 10;

/// The number of intervals by which stored samples may be ahead of a new one, to allow for clock
/// skew between coordinators.
const MAX_SKEW_INTERVALS: u64 = 6;

/// A machine usage sample with its timestamp, in sample intervals since the Unix epoch.
pub(crate) type Sample = (u64, MachineUse);

pub(crate) fn add(owner: &mut Owner<'_>, (position, sample): &Sample) -> Result<(), Error> {
    // The clock was ahead earlier. Samples with those future timestamps would block all new ones.
    if owner
        .last()
        .is_some_and(|last| last > position + MAX_SKEW_INTERVALS)
    {
        owner.truncate(position.saturating_sub(1))?;
    }
    let to_f64 = |bytes: u64| bytes as f64;
    let values = [
        ("processors", sample.processors),
        ("memory", to_f64(sample.memory_bytes)),
        ("disk free", to_f64(sample.disk_free_bytes)),
        ("received", sample.received_bytes_per_s),
        ("sent", sample.sent_bytes_per_s),
    ];
    for (name, value) in values {
        owner.append(name, *position, value)?;
    }
    for gpu in &sample.gpus {
        let index = gpu.index;
        owner.append(&format!("GPU {index}"), *position, gpu.busy)?;
        owner.append(
            &format!("GPU {index} memory"),
            *position,
            to_f64(gpu.memory_bytes),
        )?;
    }
    Ok(())
}
