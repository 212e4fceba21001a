//! A wrapper around one NCCL communicator, with descriptive errors.
//!
//! No call blocks on a peer. A call that needs a peer continues on NCCL's own threads, and
//! [`Communicator::is_settled`] reports when it has finished.

#![allow(unsafe_code, reason = "calls into a C library")]

use std::ffi::{c_int, c_void};

use muster_cluster::RankId;
use muster_collective::device::{DeviceTransportError, P2pOp, Region, Transfer};

use super::library::{Config, Library, RawCommunicator, RawStream, UniqueId};

/// `ncclFloat32`.
const FLOAT32: c_int = 7;
/// `ncclSum`.
const SUM: c_int = 0;
const SUCCESS: c_int = 0;
/// `ncclInProgress`: the call was accepted and is still running.
const IN_PROGRESS: c_int = 7;

/// An NCCL communicator, which must stay on the thread that created it.
///
/// Shut it down with [`Self::abort`] or [`Self::destroy`]. Dropping it aborts it.
#[derive(Debug)]
pub(super) struct Communicator {
    library: Library,
    /// Null after the communicator is shut down.
    raw: RawCommunicator,
}

impl Communicator {
    /// Starts connecting to the other ranks, using the device whose context is current on this
    /// thread.
    pub(super) fn begin(
        library: &Library,
        id: UniqueId,
        rank: RankId,
        size: u32,
    ) -> Result<Self, DeviceTransportError> {
        let to_c_int = |number: u32| {
            c_int::try_from(number)
                .map_err(|_| DeviceTransportError::new("the world size exceeds NCCL's limit"))
        };
        let size = to_c_int(size)?;
        let nccl_rank = to_c_int(rank.0)?;
        let mut communicator = Self {
            library: library.clone(),
            raw: std::ptr::null_mut(),
        };
        let mut config = Config::non_blocking();
        // SAFETY: the output pointer is valid, and the configuration outlives the call, which
        // copies it.
        let code = unsafe {
            (library.functions.init_rank_config)(
                &raw mut communicator.raw,
                size,
                id,
                nccl_rank,
                &raw mut config,
            )
        };
        communicator.check("ncclCommInitRankConfig", code)?;
        if communicator.raw.is_null() {
            let detail = "ncclCommInitRankConfig returned no communicator";
            return Err(DeviceTransportError::new(detail));
        }
        Ok(communicator)
    }

    /// Returns whether all calls so far have finished.
    pub(super) fn is_settled(&self) -> Result<bool, DeviceTransportError> {
        let mut state = SUCCESS;
        // SAFETY: the communicator is live, and the output pointer is valid.
        let code = unsafe { (self.library.functions.get_async_error)(self.raw, &raw mut state) };
        self.check("ncclCommGetAsyncError", code)?;
        match state {
            IN_PROGRESS => Ok(false),
            state => self.check("an asynchronous call", state).map(|()| true),
        }
    }

    /// Queues a transfer on `stream`.
    pub(super) fn enqueue(
        &self,
        transfer: &Transfer,
        stream: RawStream,
    ) -> Result<(), DeviceTransportError> {
        let functions = &self.library.functions;
        match transfer {
            Transfer::Exchange(ops) => {
                // SAFETY: the function takes no arguments and only sets thread-local state.
                let code = unsafe { (functions.group_start)() };
                self.check("ncclGroupStart", code)?;
                let result = ops.iter().try_for_each(|op| self.enqueue_op(op, stream));
                // End the group even if a send or receive was rejected; an open group would absorb
                // the next transfer's calls.
                // SAFETY: as above.
                let code = unsafe { (functions.group_end)() };
                result?;
                self.check("ncclGroupEnd", code)
            }
            Transfer::AllReduce { input, output } => {
                check_lengths(*input, *output)?;
                let from = source(*input);
                let into = target(*output);
                let count = input.num_elements;
                // SAFETY: both regions are the caller's device memory of this length, and
                // `DeviceTransport` requires them to stay valid until the transfer ends. The
                // communicator and the stream are live.
                let code = unsafe {
                    (functions.all_reduce)(from, into, count, FLOAT32, SUM, self.raw, stream)
                };
                self.check("ncclAllReduce", code)
            }
        }
    }

    fn enqueue_op(&self, op: &P2pOp, stream: RawStream) -> Result<(), DeviceTransportError> {
        let peer = |rank: &RankId| {
            c_int::try_from(rank.0)
                .map_err(|_| DeviceTransportError::new(format!("rank {rank} is out of range")))
        };
        match op {
            P2pOp::Send { to, values } => {
                let peer = peer(to)?;
                let count = values.num_elements;
                let from = source(*values);
                // SAFETY: the region is the caller's device memory of this length, and stays valid
                // until the transfer ends. The communicator and the stream are live.
                let code = unsafe {
                    (self.library.functions.send)(from, count, FLOAT32, peer, self.raw, stream)
                };
                self.check("ncclSend", code)
            }
            P2pOp::Receive { from, into } => {
                let peer = peer(from)?;
                let count = into.num_elements;
                let into = target(*into);
                // SAFETY: as above.
                let code = unsafe {
                    (self.library.functions.receive)(into, count, FLOAT32, peer, self.raw, stream)
                };
                self.check("ncclRecv", code)
            }
        }
    }

    /// Starts a clean shutdown, which completes once every rank has started it and all transfers
    /// are complete.
    pub(super) fn finalize(&self) -> Result<(), DeviceTransportError> {
        // SAFETY: the communicator is live.
        let code = unsafe { (self.library.functions.finalize)(self.raw) };
        self.check("ncclCommFinalize", code)
    }

    /// Frees a communicator whose clean shutdown has completed.
    pub(super) fn destroy(mut self) -> Result<(), DeviceTransportError> {
        let raw = std::mem::replace(&mut self.raw, std::ptr::null_mut());
        // SAFETY: the communicator is live, and is not used after this call.
        let code = unsafe { (self.library.functions.destroy)(raw) };
        self.check("ncclCommDestroy", code)
    }

    /// Aborts and frees the communicator, even if it is blocked.
    pub(super) fn abort(mut self) -> Result<(), DeviceTransportError> {
        self.abort_in_place()
    }

    fn abort_in_place(&mut self) -> Result<(), DeviceTransportError> {
        let raw = std::mem::replace(&mut self.raw, std::ptr::null_mut());
        if raw.is_null() {
            return Ok(());
        }
        // SAFETY: the communicator is live, and is not used after this call.
        let code = unsafe { (self.library.functions.abort)(raw) };
        self.check("ncclCommAbort", code)
    }

    fn check(&self, call: &str, code: c_int) -> Result<(), DeviceTransportError> {
        match code {
            SUCCESS | IN_PROGRESS => Ok(()),
            code => Err(self.library.failure(call, code, self.raw)),
        }
    }
}

impl Drop for Communicator {
    fn drop(&mut self) {
        // A live communicator is dropped only after a failure, which was already reported.
        let _ = self.abort_in_place();
    }
}

fn source(region: Region) -> *const c_void {
    std::ptr::with_exposed_provenance(address(region))
}

fn target(region: Region) -> *mut c_void {
    std::ptr::with_exposed_provenance_mut(address(region))
}

fn address(region: Region) -> usize {
    usize::try_from(region.address).expect("device addresses are as wide as host addresses")
}

/// Checks that the input and the output of an all-reduce have the same length.
fn check_lengths(input: Region, output: Region) -> Result<(), DeviceTransportError> {
    let input = input.num_elements;
    let output = output.num_elements;
    if input == output {
        return Ok(());
    }
    let detail = format!("length mismatch in an all-reduce: {input} inputs, but {output} outputs");
    Err(DeviceTransportError::new(detail))
}
