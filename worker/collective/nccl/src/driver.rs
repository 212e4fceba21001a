//! Wrappers for the parts of the CUDA driver API that this crate uses: primary contexts, streams
//! and events.
//!
//! A device's primary context is shared by all libraries in a process, including tensor libraries.

#![allow(unsafe_code, reason = "calls into the CUDA driver")]

use std::ffi::c_int;

use cudarc::driver::result::stream::StreamKind;
use cudarc::driver::result::{DriverError, ctx, device, event, primary_ctx, stream};
use cudarc::driver::sys;
use muster_collective::device::DeviceTransportError;

use super::library::RawStream;

/// Loads and initializes the CUDA driver.
///
/// # Errors
/// Returns an error if the driver is missing or finds no device.
pub(super) fn init() -> Result<(), DeviceTransportError> {
    // SAFETY: the function only tries to open the library under its known file names.
    if !unsafe { sys::is_culib_present() } {
        return Err(DeviceTransportError::new(
            "the CUDA driver was not found: searched for libcuda.so and libcuda.so.1 in the \
             dynamic loader's search path; install the GPU driver or, in a container, pass \
             it through from the host",
        ));
    }
    let result = cudarc::driver::result::init();
    result.map_err(driver_error(
        "initialize the CUDA driver (run nvidia-smi to check for a GPU)",
    ))
}

/// Returns a function that converts a driver error into a message saying that `action` failed.
pub(super) fn driver_error(action: &str) -> impl Fn(DriverError) -> DeviceTransportError {
    move |error| DeviceTransportError::new(format!("could not {action}: {error}"))
}

/// A reference to a device's primary context. Creating it makes the context current on this thread.
#[derive(Debug)]
pub(super) struct Context {
    device: sys::CUdevice,
    raw: sys::CUcontext,
}

impl Context {
    pub(super) fn new(ordinal: u32) -> Result<Self, DeviceTransportError> {
        init()?;
        let count = device::get_count().map_err(driver_error("count the devices"))?;
        let index = c_int::try_from(ordinal).ok().filter(|index| *index < count);
        let index = index.ok_or_else(|| {
            DeviceTransportError::new(format!(
                "device {ordinal} does not exist: the CUDA device count is {count}"
            ))
        })?;
        let device = device::get(index).map_err(driver_error("find the device"))?;
        // SAFETY: the device comes from the driver.
        let raw = unsafe { primary_ctx::retain(device) };
        let raw = raw.map_err(driver_error("use the device's primary context"))?;
        let context = Self { device, raw };
        context.make_current()?;
        Ok(context)
    }

    /// Makes this context current for all later calls on this thread.
    pub(super) fn make_current(&self) -> Result<(), DeviceTransportError> {
        // SAFETY: the context is retained.
        let result = unsafe { ctx::set_current(self.raw) };
        result.map_err(driver_error("make the device's context current"))
    }

    pub(super) fn raw(&self) -> sys::CUcontext {
        self.raw
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        // SAFETY: the context was retained once, and all resources created in it have been
        // destroyed.
        let _ = unsafe { primary_ctx::release(self.device) };
    }
}

/// A stream that does not implicitly synchronize with others. Use it only on a thread where its
/// context is current.
#[derive(Debug)]
pub(super) struct Stream {
    raw: sys::CUstream,
}

impl Stream {
    /// Creates a high-priority stream. Transfers get priority because all ranks wait for them, and
    /// they need only a few of the device's multiprocessors.
    pub(super) fn new() -> Result<Self, DeviceTransportError> {
        let (_, greatest) =
            stream::get_priority_range().map_err(driver_error("query stream priorities"))?;
        let raw = stream::create_with_priority(StreamKind::NonBlocking, greatest);
        let raw = raw.map_err(driver_error("create a stream"))?;
        Ok(Self { raw })
    }

    pub(super) fn raw(&self) -> RawStream {
        self.raw.cast()
    }

    pub(super) fn raw_stream(&self) -> sys::CUstream {
        self.raw
    }

    /// Makes all work that is queued after this call wait for `event`.
    pub(super) fn wait_for(&self, event: &Event) -> Result<(), DeviceTransportError> {
        let flags = sys::CUevent_wait_flags::CU_EVENT_WAIT_DEFAULT;
        // SAFETY: the stream and the event are live and belong to the same context.
        let result = unsafe { stream::wait_event(self.raw, event.raw, flags) };
        result.map_err(driver_error("make a stream wait for an event"))
    }

    /// Returns whether all queued work has completed or failed.
    pub(super) fn is_idle(&self) -> bool {
        // SAFETY: the stream is live.
        let result = unsafe { sys::cuStreamQuery(self.raw) };
        result != sys::CUresult::CUDA_ERROR_NOT_READY
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // The driver frees the stream once its work is done.
        // SAFETY: the stream is live, and is not used after this call.
        let _ = unsafe { stream::destroy(self.raw) };
    }
}

/// A CUDA event, which marks a point in a device's work.
#[derive(Debug)]
pub(super) struct Event {
    raw: sys::CUevent,
}

impl Event {
    pub(super) fn new() -> Result<Self, DeviceTransportError> {
        let raw = event::create(sys::CUevent_flags::CU_EVENT_DISABLE_TIMING);
        let raw = raw.map_err(driver_error("create an event"))?;
        Ok(Self { raw })
    }

    pub(super) fn raw(&self) -> sys::CUevent {
        self.raw
    }

    /// Records the event after all work that is queued on `stream`.
    pub(super) fn record(&self, stream: &Stream) -> Result<(), DeviceTransportError> {
        // SAFETY: the stream and the event are live and belong to the same context.
        let result = unsafe { event::record(self.raw, stream.raw) };
        result.map_err(driver_error("record an event"))
    }

    /// Returns whether all work before the event has completed.
    pub(super) fn is_complete(&self) -> Result<bool, DeviceTransportError> {
        // SAFETY: the event is live.
        match unsafe { event::query(self.raw) } {
            Ok(()) => Ok(true),
            Err(DriverError(sys::CUresult::CUDA_ERROR_NOT_READY)) => Ok(false),
            Err(error) => Err(driver_error("complete the queued device work")(error)),
        }
    }
}

impl Drop for Event {
    fn drop(&mut self) {
        // SAFETY: the event is live, and is not used after this call.
        let _ = unsafe { event::destroy(self.raw) };
    }
}
