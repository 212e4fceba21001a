//! Orders transfers after the device work that produces their input vectors.
//!
//! The producer is a tensor library that does not expose its streams, but uses the same primary
//! context. An event therefore captures all work submitted to the context so far, and the transfer
//! stream waits for it on the device ([`ContextEvents`], CUDA 12.5). With older drivers, the host
//! waits instead ([`HostWait`]).
//!
//! Ordering device work after a transfer needs no synchronization. A transfer counts as complete
//! only once the host has observed it, so any work submitted later runs after it. Making the
//! context wait for a transfer would block the device whenever a peer stalls.

#![allow(unsafe_code, reason = "resolves and calls CUDA driver functions")]

use std::ffi::c_int;

use cudarc::driver::result::ctx;
use cudarc::driver::sys;
use muster_collective::device::DeviceTransportError;

use super::driver::{Context, Event, Stream, driver_error};

/// A strategy for ordering a stream after the work of a context.
pub(super) trait Ordering {
    /// Returns whether the stream must be idle before [`Self::order`]. This is the case if the host
    /// waits for the entire context. That wait includes the stream's own transfers, which a stalled
    /// peer could block.
    fn needs_idle(&self) -> bool;

    /// Makes all future work on `stream` wait for all work submitted to the context so far.
    fn order(&self, stream: &Stream) -> Result<(), DeviceTransportError>;
}

/// Returns the best method that the driver supports. `context` must be current on this thread.
pub(super) fn for_context(context: &Context) -> Result<Box<dyn Ordering>, DeviceTransportError> {
    match ContextEvents::find(context)? {
        Some(events) => Ok(Box::new(events)),
        None => Ok(Box::new(HostWait)),
    }
}

type CtxRecordEventFn = unsafe extern "C" fn(sys::CUcontext, sys::CUevent) -> c_int;

/// Ordering by an event that covers the entire context.
struct ContextEvents {
    record: CtxRecordEventFn,
    context: sys::CUcontext,
    /// Re-recorded for each transfer. A stream waits for the work that the event had captured when
    /// the wait was queued.
    event: Event,
}

impl ContextEvents {
    /// Returns `None` if the driver does not provide or support context events.
    fn find(context: &Context) -> Result<Option<Self>, DeviceTransportError> {
        // SAFETY: the driver was initialized, so its library is loaded and stays loaded.
        let driver = unsafe { sys::culib() };
        // SAFETY: the type matches the signature in the driver's header.
        let record = unsafe { driver.get::<CtxRecordEventFn>(b"cuCtxRecordEvent\0") };
        let Ok(record) = record else {
            return Ok(None);
        };
        let events = Self {
            record: *record,
            context: context.raw(),
            event: Event::new()?,
        };
        // Record once to detect drivers that export the function but do not support it.
        Ok(events.record().is_ok().then_some(events))
    }

    fn record(&self) -> Result<(), DeviceTransportError> {
        // SAFETY: the context is retained, and the event was created in it.
        match unsafe { (self.record)(self.context, self.event.raw()) } {
            0 => Ok(()),
            code => Err(DeviceTransportError::new(format!(
                "cuCtxRecordEvent failed with code {code}; check whether a CUDA graph is \
                 being captured on this device"
            ))),
        }
    }
}

impl Ordering for ContextEvents {
    fn needs_idle(&self) -> bool {
        false
    }

    fn order(&self, stream: &Stream) -> Result<(), DeviceTransportError> {
        self.record()?;
        stream.wait_for(&self.event)
    }
}

/// Ordering by blocking the host until all work in the context has completed.
struct HostWait;

impl Ordering for HostWait {
    fn needs_idle(&self) -> bool {
        true
    }

    fn order(&self, _: &Stream) -> Result<(), DeviceTransportError> {
        ctx::synchronize().map_err(driver_error("synchronize with the device"))
    }
}
