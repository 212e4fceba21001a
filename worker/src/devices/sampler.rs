//! Measures the utilization, memory, power and temperature of the offered GPUs.

use std::thread;
use std::time::{Duration, Instant};

use muster_proto::v1::GpuUse;
use nvml_wrapper::enum_wrappers::device::TemperatureSensor;
use nvml_wrapper::{Device, Nvml};

/// The interval between polls of the utilization. NVML reports only the last 1/6 s to 1 s,
/// depending on the model, so slower polling would miss a job that computes in short bursts.
const POLL_INTERVAL: Duration = Duration::from_millis(125);

/// Measures a set of GPUs.
pub(crate) struct GpuSampler {
    /// `None` if there are no GPUs or the library is unavailable.
    nvml: Option<Nvml>,
    /// The index and UUID of each GPU. The index is the worker's, and may differ from NVML's.
    gpus: Vec<(u32, String)>,
}

impl GpuSampler {
    pub(crate) fn new(gpus: Vec<(u32, String)>) -> Self {
        let nvml = (!gpus.is_empty())
            .then(|| super::nvml::open().ok())
            .flatten();
        Self { nvml, gpus }
    }

    /// Blocks for `period`, and returns each GPU's use with its mean utilization in that time.
    /// GPUs that do not respond are omitted.
    pub(crate) fn measure(&self, period: Duration) -> Vec<GpuUse> {
        let Some(nvml) = &self.nvml else {
            thread::sleep(period);
            return Vec::new();
        };
        let start = Instant::now();
        let begin = |(index, uuid): &(u32, String)| {
            Some(Measurement {
                index: *index,
                device: nvml.device_by_uuid(uuid.as_str()).ok()?,
                percentages: Vec::new(),
            })
        };
        let mut measurements: Vec<_> = self.gpus.iter().filter_map(begin).collect();
        loop {
            thread::sleep(POLL_INTERVAL);
            measurements.iter_mut().for_each(Measurement::poll);
            if start.elapsed() >= period {
                return measurements
                    .iter()
                    .filter_map(Measurement::finish)
                    .collect();
            }
        }
    }
}

/// The polls of one GPU in one period.
struct Measurement<'a> {
    index: u32,
    device: Device<'a>,
    /// The utilization at each poll, or `None` if NVML reported none, as for a MIG instance.
    percentages: Vec<Option<f64>>,
}

impl Measurement<'_> {
    fn poll(&mut self) {
        let rates = self.device.utilization_rates().ok();
        self.percentages.push(rates.map(|rates| rates.gpu.into()));
    }

    fn finish(&self) -> Option<GpuUse> {
        // One failed poll makes the mean unknown, because it may have hidden the only burst.
        let sum: Option<f64> = self.percentages.iter().copied().sum();
        let busy = sum.map(|sum| sum / self.percentages.len() as f64 / 100.0);
        let memory = self.device.memory_info().ok();
        if busy.is_none() && memory.is_none() {
            return None;
        }
        let milliwatts = self.device.power_usage().unwrap_or_default();
        let celsius = self.device.temperature(TemperatureSensor::Gpu);
        Some(GpuUse {
            index: self.index,
            busy: busy.unwrap_or_default(),
            is_busy_known: busy.is_some(),
            memory_bytes: memory.as_ref().map_or(0, |memory| memory.used),
            memory_total_bytes: memory.map_or(0, |memory| memory.total),
            watts: f64::from(milliwatts) / 1000.0,
            celsius: celsius.map_or(0.0, f64::from),
        })
    }
}
