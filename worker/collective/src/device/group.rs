//! [`DeviceGroup`], the handle through which a rank with a device communicates with its world.
//!
//! Per-rank metadata, agreement and failure detection use the TCP [`Group`]. Only vectors use the
//! [`DeviceTransport`]. The group is watched during transfers: a lost rank or a revocation
//! (cancellation) aborts the communicator, so an operation fails within milliseconds even if a
//! device is blocked.
//!
//! ```text
//! begin ---- all ranks confirm that they are present and describe the same reduction
//!   start_next, per bucket: scatter, concurrently with the previous bucket's sum and gather
//! finish --- all ranks exchange metadata, which confirms that all have the full sum
//! ```
//!
//! A bucket is a fixed-size range of the vector. Its additions are queued on the device only after
//! the host has seen their inputs arrive. No device work is queued behind a transfer that might
//! hang, so the tensor library's streams never wait for a peer.

mod descriptor;
mod running;

use std::time::{Duration, Instant};

use super::{DeviceOperation, DeviceTransport, DeviceTransportError, Kernels, TransferId};
use crate::error::Error;
use crate::group::Group;
use crate::membership::Membership;

pub use running::RunningReduction;

/// The interval between failure checks while waiting for a transfer. A completed transfer is
/// detected immediately.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The time that a failed transfer waits for the group to report a cause. The library may see a
/// peer's connections close before the group does.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(5);

/// The time that an aborted communicator may take to stop accessing memory.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The time that a clean shutdown may wait for peers that are still busy.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// One rank's handle to a world of ranks with devices.
///
/// As with a [`Group`], all ranks must call the same operations in the same order. After a failure,
/// every later operation returns the same error; continuing requires a new generation and a new
/// communicator. A single-rank world needs no [`DeviceTransport`].
#[derive(Debug)]
pub struct DeviceGroup {
    group: Group,
    transport: Option<Box<dyn DeviceTransport>>,
    /// Whether the communicator still needs to be shut down.
    is_open: bool,
}

impl DeviceGroup {
    /// Combines a connected group with a communicator for the same ranks.
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the world has several ranks but `transport` is `None`.
    pub fn new(group: Group, transport: Option<Box<dyn DeviceTransport>>) -> Result<Self, Error> {
        let size = group.membership().size;
        if size > 1 && transport.is_none() {
            let detail = format!("a world of {size} ranks needs a device communicator");
            return Err(Error::Invalid { detail });
        }
        Ok(Self {
            group,
            is_open: transport.is_some(),
            transport,
        })
    }

    /// Like [`Self::new`], for a world that has a communicator.
    #[must_use]
    pub fn with_transport(group: Group, transport: Box<dyn DeviceTransport>) -> Self {
        Self {
            group,
            is_open: true,
            transport: Some(transport),
        }
    }

    /// Returns this rank's membership in the world.
    #[must_use]
    pub fn membership(&self) -> Membership {
        self.group.membership()
    }

    /// Returns the underlying group, for metadata, messages and barriers between reductions.
    pub fn group(&mut self) -> &mut Group {
        &mut self.group
    }

    /// Sums vectors over all logical shards into the operation's output, and exchanges the metadata
    /// of all ranks. Work submitted to the driver afterwards sees the output.
    ///
    /// The input vectors are never modified, even on failure.
    ///
    /// # Errors
    /// Returns the errors of [`Group::all_reduce`], or [`Error::Device`]. After an error, nothing
    /// accesses the operation's regions. The exception is [`Error::Stuck`]: the library did not
    /// release them, and the process must exit.
    pub fn all_reduce(
        &mut self,
        operation: DeviceOperation,
        metadata: Vec<u8>,
        kernels: &mut dyn Kernels,
        timeout: Duration,
    ) -> Result<Vec<Vec<u8>>, Error> {
        self.begin(operation, timeout)?.finish(metadata, kernels)
    }

    /// Starts a reduction that the caller drives bucket by bucket. The caller launches each bucket
    /// once the work that computes its gradients is queued on the device. Returns when all ranks
    /// have started the same reduction.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::all_reduce`]. After [`Error::Invalid`], nothing was sent
    /// and the group remains usable.
    pub fn begin(
        &mut self,
        operation: DeviceOperation,
        timeout: Duration,
    ) -> Result<RunningReduction<'_>, Error> {
        self.group.check_usable()?;
        let deadline = Instant::now().checked_add(timeout);
        let plan = running::Plan::new(self.membership(), operation)?;
        let descriptor = descriptor::Descriptor::from_plan(&plan).to_bytes();
        let descriptors = self.group.all_gather(descriptor, timeout);
        let result =
            descriptors.and_then(|descriptors| descriptor::check_all_equal(&plan, &descriptors));
        match result {
            Ok(()) => Ok(RunningReduction::new(self, plan, deadline)),
            Err(error) => Err(self.fail(error)),
        }
    }

    /// Closes the group without blocking, like [`Group::close_in_background`]. A background thread
    /// shuts down the communicator and sends the goodbye (disconnect notice).
    pub fn close_in_background(self) {
        // If spawning fails, the closure and therefore the group are dropped here.
        let _ = std::thread::Builder::new()
            .name("retire".to_owned())
            .spawn(move || drop(self));
    }

    /// Waits for a transfer to complete, while watching the group for failures.
    fn wait_for_transfer(
        &mut self,
        transfer_id: TransferId,
        deadline: Option<Instant>,
    ) -> Result<(), Error> {
        loop {
            let now = Instant::now();
            let poll_timeout = deadline.map_or(POLL_INTERVAL, |deadline| {
                deadline.saturating_duration_since(now).min(POLL_INTERVAL)
            });
            let Some(transport) = &mut self.transport else {
                return Ok(());
            };
            match transport.wait(transfer_id, poll_timeout) {
                Ok(true) => return Ok(()),
                Ok(false) => self.group.watch(Duration::ZERO)?,
                Err(failure) => return Err(self.diagnose(&failure, deadline)),
            }
            if deadline.is_some_and(|deadline| deadline <= now) {
                // The library does not report which rank it is waiting for.
                let waiting_for = Vec::new();
                return Err(Error::TimedOut { waiting_for });
            }
        }
    }

    fn diagnose(&mut self, failure: &DeviceTransportError, deadline: Option<Instant>) -> Error {
        diagnose(&mut self.group, failure, deadline)
    }

    /// Aborts the communicator and records `error`, which every later operation returns.
    fn fail(&mut self, error: Error) -> Error {
        let error = self.group.fail(error);
        if let Error::PeerLost { .. } = error {
            // This is the only way for ranks without a link to the lost rank to learn of the loss.
            // If the notice waited for the abort, they would report a device failure instead.
            self.group.send_goodbye();
        }
        if self.abort() {
            return error;
        }
        Error::Stuck {
            detail: format!(
                "transfers between devices did not stop within {} s after \"{error}\"",
                ABORT_TIMEOUT.as_secs()
            ),
        }
    }

    /// Aborts the communicator, and returns whether its regions were released.
    fn abort(&mut self) -> bool {
        match &mut self.transport {
            Some(transport) if std::mem::take(&mut self.is_open) => transport.abort(ABORT_TIMEOUT),
            _ => true,
        }
    }

    /// Simulates a crash by closing everything without a goodbye.
    #[cfg(test)]
    pub(crate) fn simulate_crash(mut self) {
        self.abort();
        self.group.close_without_goodbye();
    }
}

impl Drop for DeviceGroup {
    fn drop(&mut self) {
        // If an operation failed, the communicator was already aborted.
        if let Some(transport) = &mut self.transport
            && std::mem::take(&mut self.is_open)
        {
            if self.group.check_usable().is_ok() {
                transport.close(CLOSE_TIMEOUT);
            } else {
                transport.abort(ABORT_TIMEOUT);
            }
        }
    }
}

/// Determines why a transfer failed. Returns the lost rank or revocation if the group reports one,
/// and a device error otherwise.
pub(crate) fn diagnose(
    group: &mut Group,
    failure: &DeviceTransportError,
    deadline: Option<Instant>,
) -> Error {
    let timeout = deadline.map_or(DIAGNOSIS_TIMEOUT, |deadline| {
        let remaining = deadline.saturating_duration_since(Instant::now());
        remaining.min(DIAGNOSIS_TIMEOUT)
    });
    match group.watch(timeout) {
        Err(error) => error,
        Ok(()) => Error::Device {
            detail: failure.detail.clone(),
        },
    }
}
