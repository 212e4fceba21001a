//! Formats the GPU utilization and memory of a job, which is given as a JSON summary. Each
//! function returns `None` if the job has no GPUs or the value is unknown.

use serde_json::Value;

const BYTES_PER_GIB: f64 = (1 << 30) as f64;

/// Returns the mean utilization of a job's GPUs. Only GPUs that did nothing show `0%`.
pub(super) fn utilization(job: &Value) -> Option<String> {
    let percent = 100.0 * job["gpu_use"]["utilization"].as_f64()?;
    if percent > 0.0 && percent < 1.0 {
        return Some("<1%".to_owned());
    }
    Some(format!("{percent:.0}%"))
}

/// Returns the used and the total memory of a job's GPUs.
pub(super) fn memory(job: &Value) -> Option<String> {
    let gib = |key: &str| Some(job["gpu_use"][key].as_f64()? / BYTES_PER_GIB);
    let used = gib("memory_bytes")?;
    let total = gib("memory_total_bytes")?;
    Some(format!("{used:.1}/{total:.1}GiB"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn unknown_idle_and_nearly_idle_gpus_look_different() {
        for (ratio, expected) in [
            (None, None),
            (Some(0.0), Some("0%")),
            (Some(0.001), Some("<1%")),
            (Some(0.876), Some("88%")),
        ] {
            let job = json!({ "gpu_use": { "utilization": ratio } });
            assert_eq!(utilization(&job).as_deref(), expected);
        }
    }
}
