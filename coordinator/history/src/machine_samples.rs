//! Adds a worker's resource usage samples to that worker's curves (metric time series).

use muster_proto::v1::MachineUse;

use crate::curve_set::CurveSet;
use crate::error::Error;

/// The interval between machine usage samples, in seconds.
pub const SAMPLE_INTERVAL_S: u64 = 10;

/// The tolerated clock skew between coordinators, in sample intervals.
const MAX_SKEW_INTERVALS: u64 = 6;

/// A machine usage sample with its timestamp, in sample intervals since the Unix epoch.
pub(crate) type Sample = (u64, MachineUse);

pub(crate) fn add(curve_set: &mut CurveSet<'_>, (position, sample): &Sample) -> Result<(), Error> {
    // If stored samples are far in the future, the clock was wrong. Drop them, or they would block
    // all new samples.
    if curve_set
        .last()
        .is_some_and(|last| last > position + MAX_SKEW_INTERVALS)
    {
        curve_set.truncate(position.saturating_sub(1))?;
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
        curve_set.append(name, *position, value)?;
    }
    for gpu in &sample.gpus {
        let index = gpu.index;
        curve_set.append(&format!("GPU {index}"), *position, gpu.busy)?;
        curve_set.append(
            &format!("GPU {index} memory"),
            *position,
            to_f64(gpu.memory_bytes),
        )?;
    }
    Ok(())
}
