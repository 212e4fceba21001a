//! Watches GPUs for hardware errors through NVML: Xid events, uncorrectable ECC errors, and GPUs
//! that stop responding. Errors from before the worker started do not count, and neither does a
//! query that fails for another reason.

use std::io;
use std::thread;
use std::time::Duration;

use nvml_wrapper::bitmasks::event::EventTypes;
use nvml_wrapper::enum_wrappers::device::{EccCounter, MemoryError};
use nvml_wrapper::enums::device::SampleValue;
use nvml_wrapper::enums::event::XidError;
use nvml_wrapper::error::NvmlError;
use nvml_wrapper::struct_wrappers::event::EventData;
use nvml_wrapper::structs::device::FieldId;
use nvml_wrapper::sys_exports::field_id::NVML_FI_DEV_GET_GPU_RECOVERY_ACTION;
use nvml_wrapper::{Device, EventSet, Nvml};

/// The interval between checks for events. It is shorter than a Python program takes to exit, so a
/// fault is usually known before the error that it causes in a program.
const EVENT_INTERVAL: Duration = Duration::from_millis(50);

/// The number of event checks per query of the counters, which is slower.
const CHECKS_PER_QUERY: u64 = 20;

const ECC_ERROR: &str = "uncorrectable ECC error";
const RESET_REQUIRED: &str = "the GPU must be reset";

/// Describes an Xid error if it means that the GPU is faulty, according to NVIDIA's Xid catalog.
/// Other Xids are informational, or an application can cause them on any GPU, such as 13 (graphics
/// engine exception), 31 (page fault), 43 (stopped processing) and 109 (context switch timeout).
fn describe_xid(
    xid: u64,
    recovery_action: impl FnOnce() -> Option<&'static str>,
) -> Option<String> {
    let description = match xid {
        48 | 94 | 95 | 140 => ECC_ERROR,
        62 => "internal micro-controller halt",
        64 => "memory row remapping failed",
        74 => "NVLink error",
        79 => "the GPU has fallen off the bus",
        119 | 120 => "GSP firmware error",
        143 => "GPU initialization error",
        46 | 110 | 136 | 155 | 156 | 158 => RESET_REQUIRED,
        // These NVLink 5 errors may be recoverable, and 154 only announces a recovery action.
        144..=150 | 154 => recovery_action()?,
        _ => return None,
    };
    Some(format!("{description} (Xid {xid})"))
}

/// Describes the recovery action that the driver requests, unless the GPU can keep computing.
fn recovery_action(device: &Device<'_>) -> Option<&'static str> {
    let fields = device.field_values_for(&[FieldId(NVML_FI_DEV_GET_GPU_RECOVERY_ACTION)]);
    let field = fields.ok()?.pop()?.ok()?;
    // The values are those of `nvmlDeviceGpuRecoveryAction_t`.
    match field.value.ok()? {
        SampleValue::U32(1) | SampleValue::U64(1) => Some(RESET_REQUIRED),
        SampleValue::U32(2) | SampleValue::U64(2) => Some("the machine must be rebooted"),
        _ => None,
    }
}

/// Starts a thread that watches `gpus`, each given by index and UUID. It calls `report` after every
/// check with the faults that it found, and exits when `report` returns `false`.
pub(crate) fn watch_health(
    gpus: Vec<(u32, String)>,
    report: impl Fn(Vec<(u32, String)>) -> bool + Send + 'static,
) -> io::Result<()> {
    if gpus.is_empty() {
        return Ok(());
    }
    let watch = move || {
        let Ok(nvml) = super::nvml::open() else {
            return tracing::warn!("cannot watch the GPUs for errors: NVML is unavailable");
        };
        let watch = |(index, uuid): &(u32, String)| {
            let watched = WatchedGpu::new(&nvml, *index, uuid);
            let warn = |error: &_| tracing::warn!("cannot watch GPU {index} for errors: {error}");
            watched.inspect_err(warn).ok()
        };
        let mut watched: Vec<WatchedGpu<'_>> = gpus.iter().filter_map(watch).collect();
        for check in 0u64.. {
            let faults = watched.iter_mut().filter_map(|gpu| {
                let is_query_due = check % CHECKS_PER_QUERY == 0;
                let event = gpu.read_events();
                // The counter is read after an event too, so that one error is reported once.
                let state = (is_query_due || event.is_some()).then(|| gpu.query());
                Some((gpu.index, event.or(state.flatten())?))
            });
            if !report(faults.collect()) {
                return;
            }
            thread::sleep(EVENT_INTERVAL);
        }
    };
    let thread = thread::Builder::new().name("gpu-health".to_owned());
    thread.spawn(watch).map(drop)
}

struct WatchedGpu<'a> {
    index: u32,
    device: Device<'a>,
    /// The physical GPU, if the device is a MIG instance. Only a physical GPU has events.
    parent: Option<Device<'a>>,
    /// `None` if the GPU does not support events. Each GPU has its own set, because a failed
    /// registration destroys the set.
    events: Option<EventSet<'a>>,
    /// The last count of uncorrectable ECC errors; `None` if the GPU has no ECC.
    num_ecc_errors: Option<u64>,
}

impl<'a> WatchedGpu<'a> {
    fn new(nvml: &'a Nvml, index: u32, uuid: &str) -> Result<Self, NvmlError> {
        let device = nvml.device_by_uuid(uuid)?;
        let parent = device.mig_parent_device().ok();
        let subscribe = || {
            let gpu = parent.as_ref().unwrap_or(&device);
            let wanted = EventTypes::CRITICAL_XID_ERROR | EventTypes::DOUBLE_BIT_ECC_ERROR;
            let kinds = gpu.supported_event_types()? & wanted;
            let events = gpu.register_events(kinds, nvml.create_event_set()?);
            events.map_err(|error| error.error)
        };
        let events = subscribe().inspect_err(|error| {
            tracing::warn!("cannot watch GPU {index} for Xid errors: {error}");
        });
        Ok(Self {
            index,
            events: events.ok(),
            num_ecc_errors: count_ecc_errors(&device),
            device,
            parent,
        })
    }

    /// Consumes the pending events, and describes the last fault among them.
    fn read_events(&self) -> Option<String> {
        /// A GPU that floods the queue must not keep the others from being checked.
        const MAX_EVENTS: usize = 64;
        let events = self.events.as_ref()?;
        let pending = std::iter::from_fn(|| events.wait(0).ok()).take(MAX_EVENTS);
        // NVML's bindings do not say which instance an event is for. A rank reports an ECC error
        // in its own instance when it exits.
        let pending = pending.filter(|event| self.parent.is_none() || !is_instance_error(event));
        let gpu = self.parent.as_ref().unwrap_or(&self.device);
        let faults = pending.filter_map(|event| match event.event_data {
            Some(XidError::Value(xid)) => {
                describe_xid(xid, || recovery_action(gpu)).or_else(|| {
                    tracing::warn!(
                        "GPU {} reported Xid {xid}, and stays in service",
                        self.index
                    );
                    None
                })
            }
            _ => (event.event_type.contains(EventTypes::DOUBLE_BIT_ECC_ERROR))
                .then(|| ECC_ERROR.to_owned()),
        });
        faults.last()
    }

    /// Describes a fault that the GPU's state shows.
    fn query(&mut self) -> Option<String> {
        if let Err(error @ (NvmlError::GpuLost | NvmlError::ResetRequired)) =
            self.device.memory_info()
        {
            return Some(error.to_string());
        }
        let count = count_ecc_errors(&self.device)?;
        let previous = self.num_ecc_errors.replace(count)?;
        (count > previous).then(|| ECC_ERROR.to_owned())
    }
}

/// Returns whether an event is an ECC error that may affect only one of a GPU's MIG instances.
fn is_instance_error(event: &EventData<'_>) -> bool {
    matches!(event.event_data, Some(XidError::Value(48 | 94)))
        || event.event_type.contains(EventTypes::DOUBLE_BIT_ECC_ERROR)
}

fn count_ecc_errors(device: &Device<'_>) -> Option<u64> {
    let count = device.total_ecc_errors(MemoryError::Uncorrected, EccCounter::Volatile);
    count.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fatal_xids(recovery_action: Option<&'static str>) -> Vec<u64> {
        let is_fatal = |xid: &u64| describe_xid(*xid, || recovery_action).is_some();
        (0..1000).filter(is_fatal).collect()
    }

    #[test]
    fn fatal_xids_are_those_of_the_manual() {
        let always = [
            46, 48, 62, 64, 74, 79, 94, 95, 110, 119, 120, 136, 140, 143, 155, 156, 158,
        ];
        assert_eq!(fatal_xids(None), always);
        let mut after_request = fatal_xids(Some(RESET_REQUIRED));
        after_request.retain(|xid| !always.contains(xid));
        assert_eq!(after_request, [144, 145, 146, 147, 148, 149, 150, 154]);
    }
}
