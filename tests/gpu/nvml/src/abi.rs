//! NVML's return codes and handles, and the checks that every call makes. The exported functions
//! take their output pointers as `Option<&mut _>`, which has the layout of a nullable C pointer.

use std::ffi::{c_char, c_uint};
use std::mem::MaybeUninit;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::machine::{self, Gpu};

/// `nvmlReturn_t`.
pub(crate) type Status = c_uint;

pub(crate) const SUCCESS: Status = 0;
pub(crate) const UNINITIALIZED: Status = 1;
pub(crate) const INVALID_ARGUMENT: Status = 2;
pub(crate) const NOT_SUPPORTED: Status = 3;
pub(crate) const NOT_FOUND: Status = 6;
pub(crate) const INSUFFICIENT_SIZE: Status = 7;
pub(crate) const TIMEOUT: Status = 10;
pub(crate) const GPU_IS_LOST: Status = 15;
pub(crate) const ARGUMENT_VERSION_MISMATCH: Status = 25;

/// `nvmlDevice_t` and `nvmlEventSet_t`: opaque pointers, which are never null.
pub(crate) type Handle = usize;

/// The bit that turns a GPU's handle into that of its MIG instance, which most functions reject.
pub(crate) const INSTANCE: Handle = 1 << 16;

/// A pointer to a result.
pub(crate) type Out<'a, T> = Option<&'a mut MaybeUninit<T>>;

/// The number of initializations that have not been shut down.
static NUM_USERS: AtomicU32 = AtomicU32::new(0);

#[unsafe(export_name = "nvmlInit_v2")]
extern "C" fn init() -> Status {
    injected_error("nvmlInit_v2").unwrap_or_else(|| {
        NUM_USERS.fetch_add(1, Ordering::SeqCst);
        SUCCESS
    })
}

#[unsafe(export_name = "nvmlShutdown")]
extern "C" fn shutdown() -> Status {
    call("nvmlShutdown", || {
        NUM_USERS.fetch_sub(1, Ordering::SeqCst);
        Ok(())
    })
}

fn injected_error(function: &str) -> Option<Status> {
    machine::fault(&format!("{function}.error"))?.parse().ok()
}

/// Runs the body of a function, unless the library is uninitialized or the function is set to fail.
pub(crate) fn call(function: &str, body: impl FnOnce() -> Result<(), Status>) -> Status {
    if NUM_USERS.load(Ordering::SeqCst) == 0 {
        return UNINITIALIZED;
    }
    let error = injected_error(function).or_else(|| body().err());
    error.unwrap_or(SUCCESS)
}

pub(crate) fn handle(gpu: Gpu) -> Handle {
    gpu.bus() as Handle
}

/// Returns the GPU of a handle, unless the handle is invalid or the GPU is lost.
pub(crate) fn gpu(device: Handle) -> Result<Gpu, Status> {
    let mut gpus = machine::gpus().into_iter();
    match gpus.find(|gpu| handle(*gpu) == device) {
        None => Err(INVALID_ARGUMENT),
        Some(gpu) if gpu.fault("lost").is_some() => Err(GPU_IS_LOST),
        Some(gpu) => Ok(gpu),
    }
}

pub(crate) fn write<T>(out: Out<'_, T>, value: T) -> Result<(), Status> {
    out.ok_or(INVALID_ARGUMENT)?.write(value);
    Ok(())
}

/// A caller's buffer for a string. Only the C caller creates one, with the length that it passes.
#[repr(transparent)]
pub(crate) struct Buffer(*mut c_char);

impl Buffer {
    pub(crate) fn write(self, length: c_uint, text: &str) -> Result<(), Status> {
        let bytes = [text.as_bytes(), &[0]].concat();
        if self.0.is_null() {
            return Err(INVALID_ARGUMENT);
        }
        if bytes.len() > length as usize {
            return Err(INSUFFICIENT_SIZE);
        }
        // SAFETY: NVML's interface requires the buffer to have `length` bytes.
        unsafe { self.0.copy_from(bytes.as_ptr().cast(), bytes.len()) };
        Ok(())
    }
}
