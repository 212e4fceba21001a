//! The metrics of GPU use, for each job and for each GPU of a worker.

use muster_client::v1;

use super::gauges::Metric;

pub(super) const JOB_METRICS: [Metric<v1::JobGpuUse>; 5] = [
    (
        "muster_job_gpus",
        "Number of GPUs that the job's ranks hold.",
        |gpus| f64::from(gpus.num_gpus),
    ),
    (
        "muster_job_gpu_busy_ratio",
        "Mean utilization of the job's GPUs, from 0 to 1.",
        |gpus| gpus.utilization.unwrap_or(f64::NAN),
    ),
    (
        "muster_job_gpu_memory_used_bytes",
        "Memory in use on the job's GPUs.",
        |gpus| gpus.memory_bytes.map_or(f64::NAN, |bytes| bytes as f64),
    ),
    (
        "muster_job_gpu_memory_bytes",
        "Total memory of the job's GPUs.",
        |gpus| {
            gpus.memory_total_bytes
                .map_or(f64::NAN, |bytes| bytes as f64)
        },
    ),
    (
        "muster_job_gpu_idle_seconds",
        "Time for which all of the job's GPUs have been idle.",
        |gpus| gpus.idle_ms.map_or(f64::NAN, |ms| ms as f64 / 1000.0),
    ),
];

pub(super) const WORKER_METRICS: [Metric<v1::GpuUse>; 6] = [
    (
        "muster_worker_gpu_busy_ratio",
        "GPU utilization, from 0 to 1.",
        |gpu| gpu.busy,
    ),
    (
        "muster_worker_gpu_busy_known",
        "Whether the GPU's utilization was measured.",
        |gpu| f64::from(u8::from(gpu.is_busy_known)),
    ),
    (
        "muster_worker_gpu_memory_used_bytes",
        "GPU memory in use.",
        |gpu| gpu.memory_bytes as f64,
    ),
    (
        "muster_worker_gpu_memory_bytes",
        "Total GPU memory.",
        |gpu| gpu.memory_total_bytes as f64,
    ),
    ("muster_worker_gpu_power_watts", "GPU power draw.", |gpu| {
        gpu.watts
    }),
    (
        "muster_worker_gpu_temperature_celsius",
        "GPU temperature.",
        |gpu| gpu.celsius,
    ),
];
