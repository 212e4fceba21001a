//! The interfaces to a device: [`DeviceTransport`] moves vectors between devices, and [`Kernels`]
//! computes on them.

use std::fmt;
use std::time::Duration;

use muster_cluster::RankId;

use super::Region;
use super::schedule::Add;

/// One send or receive within an exchange. Several operations between the same two ranks are
/// matched in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum P2pOp {
    /// Sends a region.
    Send {
        /// The receiver, which must be another rank.
        to: RankId,
        /// The values to send. The transfer does not modify them.
        values: Region,
    },
    /// Receives into a region of the same length as the sender's.
    Receive {
        /// The sender, which must be another rank.
        from: RankId,
        /// The memory that the received values are written to.
        into: Region,
    },
}

/// A transfer that all ranks perform together, each with its own memory regions. Inputs are
/// read-only, and outputs must not overlap inputs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// A batch of point-to-point sends and receives, which completes when all of them have.
    Exchange(Vec<P2pOp>),
    /// Sums the inputs of all ranks in a library-defined order. Every rank receives the result.
    AllReduce {
        /// This rank's input.
        input: Region,
        /// The sum, of the same length.
        output: Region,
    },
}

/// The sequence number of a transfer on one [`DeviceTransport`]. Transfers complete in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransferId(pub u64);

/// A transfer failure, as described by the communication library.
///
/// A lost rank is indistinguishable from other failures at this level. Only the host connections
/// reveal which rank was lost.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{detail}")]
pub struct DeviceTransportError {
    /// A description of the failure and, if possible, how to fix it.
    pub detail: String,
}

impl DeviceTransportError {
    /// Creates an error with the given message.
    pub fn new(detail: impl Into<String>) -> Self {
        Self {
            detail: detail.into(),
        }
    }
}

/// Moves vectors among the devices of one process group.
///
/// Every rank must start the same transfers in the same order. No method blocks for longer than its
/// timeout.
pub trait DeviceTransport: fmt::Debug + Send {
    /// Starts a transfer and returns immediately. The transfer is ordered after earlier transfers
    /// and after all device work submitted to the driver before this call.
    ///
    /// # Errors
    /// Returns an error if the library rejects the transfer or has already failed.
    fn begin(&mut self, transfer: Transfer) -> Result<TransferId, DeviceTransportError>;

    /// Waits up to `timeout` for a transfer, and returns whether it has completed. Work submitted
    /// to the driver after completion sees the transfer's writes.
    ///
    /// # Errors
    /// Returns an error if the transfer will never complete.
    fn wait(
        &mut self,
        transfer_id: TransferId,
        timeout: Duration,
    ) -> Result<bool, DeviceTransportError>;

    /// Aborts all transfers and the communicator without terminating the process, then waits up to
    /// `timeout` until nothing accesses their regions. Returns `false` on timeout, in which case
    /// the memory must not be reused.
    fn abort(&mut self, timeout: Duration) -> bool;

    /// Shuts down the communicator cleanly once this rank's transfers are complete; other ranks may
    /// still be finishing theirs. Aborts if the shutdown takes longer than `timeout`.
    fn close(&mut self, timeout: Duration);
}

/// Computes on the memory of this rank's device.
///
/// The caller of an all-reduce implements this trait with its tensor library's kernels. Work may be
/// queued, but must run in call order and after the work that produced the gradients.
pub trait Kernels {
    /// Writes the sum of `parts` to `output` by applying `adds` in order. The parts are read-only
    /// and have the length of `output`. A single part is copied, and no parts yield zeros. Each
    /// element must be bitwise identical to `f32` addition in this order with round-to-nearest.
    ///
    /// On return, the work has been submitted to the driver but may not have completed.
    ///
    /// # Errors
    /// Returns a description of the failure if the work cannot be submitted.
    fn sum(&mut self, parts: &[Region], adds: &[Add], output: Region) -> Result<(), String>;

    /// Submits to the driver all queued work that produces gradients.
    ///
    /// If the tensor library launches kernels from a background thread, this waits until that
    /// thread has launched everything. It does not wait for the device.
    ///
    /// # Errors
    /// Returns a description of the failure if the work cannot be submitted.
    fn flush(&mut self) -> Result<(), String>;
}
