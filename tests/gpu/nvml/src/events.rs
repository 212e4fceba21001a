//! Event sets, which deliver ECC and Xid errors. As in NVML, a set receives only the events that
//! occur after the GPU was registered with it.

use std::collections::BTreeMap;
use std::ffi::c_uint;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::abi::{
    Handle, INVALID_ARGUMENT, NOT_SUPPORTED, Out, Status, TIMEOUT, call, gpu, handle, write,
};
use crate::machine::Gpu;

/// `nvmlEventTypeDoubleBitEccError`.
const DOUBLE_BIT_ECC: u64 = 2;
/// `nvmlEventTypeXidCriticalError`.
const XID: u64 = 8;
const SUPPORTED: u64 = DOUBLE_BIT_ECC | XID;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// `nvmlEventData_t`.
#[repr(C)]
struct EventData {
    device: Handle,
    kind: u64,
    data: u64,
    /// The GPU instance and the compute instance; all bits are set without MIG.
    instances: [c_uint; 2],
}

/// A GPU in an event set.
struct Subscription {
    gpu: Gpu,
    kinds: u64,
    /// The current events that were delivered, or that preceded the registration.
    seen: Vec<(u64, u64)>,
}

impl Subscription {
    fn next_event(&mut self) -> Option<EventData> {
        let current = current_events(self.gpu);
        self.seen.retain(|event| current.contains(event));
        let is_new = |event: &(u64, u64)| event.0 & self.kinds != 0 && !self.seen.contains(event);
        let (kind, data) = current.into_iter().find(is_new)?;
        self.seen.push((kind, data));
        Some(EventData {
            device: handle(self.gpu),
            kind,
            data,
            instances: [c_uint::MAX; 2],
        })
    }
}

/// Returns the kind and data of the events that a GPU's fault files stand for.
fn current_events(gpu: Gpu) -> Vec<(u64, u64)> {
    let mut events = Vec::new();
    if gpu.fault("ecc").is_some() {
        events.extend([(DOUBLE_BIT_ECC, 0), (XID, 48)]);
    }
    let numbers = gpu.fault("xid").unwrap_or_default();
    let xids = numbers.split(' ').filter_map(|number| number.parse().ok());
    let xids = xids.chain(gpu.fault("lost").map(|_| 79));
    events.extend(xids.map(|xid| (XID, xid)));
    events
}

fn sets() -> MutexGuard<'static, BTreeMap<Handle, Vec<Subscription>>> {
    static SETS: Mutex<BTreeMap<Handle, Vec<Subscription>>> = Mutex::new(BTreeMap::new());
    SETS.lock().unwrap_or_else(PoisonError::into_inner)
}

#[unsafe(export_name = "nvmlEventSetCreate")]
extern "C" fn create(set: Out<'_, Handle>) -> Status {
    call("nvmlEventSetCreate", || {
        let mut sets = sets();
        let new = sets.keys().next_back().map_or(1, |last| last + 1);
        write(set, new)?;
        sets.insert(new, Vec::new());
        Ok(())
    })
}

#[unsafe(export_name = "nvmlEventSetFree")]
extern "C" fn free(set: Handle) -> Status {
    call("nvmlEventSetFree", || {
        sets().remove(&set).map(drop).ok_or(INVALID_ARGUMENT)
    })
}

#[unsafe(export_name = "nvmlDeviceGetSupportedEventTypes")]
extern "C" fn supported_kinds(device: Handle, kinds: Out<'_, u64>) -> Status {
    call("nvmlDeviceGetSupportedEventTypes", || {
        gpu(device).and_then(|_| write(kinds, SUPPORTED))
    })
}

#[unsafe(export_name = "nvmlDeviceRegisterEvents")]
extern "C" fn register(device: Handle, kinds: u64, set: Handle) -> Status {
    call("nvmlDeviceRegisterEvents", || {
        let gpu = gpu(device)?;
        if kinds & !SUPPORTED != 0 {
            return Err(NOT_SUPPORTED);
        }
        let seen = current_events(gpu);
        let mut sets = sets();
        let subscriptions = sets.get_mut(&set).ok_or(INVALID_ARGUMENT)?;
        subscriptions.push(Subscription { gpu, kinds, seen });
        Ok(())
    })
}

#[unsafe(export_name = "nvmlEventSetWait_v2")]
extern "C" fn wait(set: Handle, data: Out<'_, EventData>, timeout_ms: c_uint) -> Status {
    let deadline = Instant::now() + Duration::from_millis(timeout_ms.into());
    call("nvmlEventSetWait_v2", || {
        loop {
            let event = match sets().get_mut(&set) {
                Some(subscriptions) => subscriptions.iter_mut().find_map(Subscription::next_event),
                None => return Err(INVALID_ARGUMENT),
            };
            match event {
                Some(event) => return write(data, event),
                None if Instant::now() >= deadline => return Err(TIMEOUT),
                None => std::thread::sleep(POLL_INTERVAL),
            }
        }
    })
}
