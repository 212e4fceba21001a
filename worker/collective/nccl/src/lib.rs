//! Transfers between NVIDIA GPUs, using NCCL.
//!
//! This crate is independent of jobs and tensor libraries. NCCL and CUDA are loaded on first use,
//! so the binary also runs on machines without them and reports where it searched. Suggested
//! reading order:
//!
//! 1. [`connect`]: creates a communicator for the ranks of a connected [`Group`].
//! 2. `library.rs` locates NCCL, `communicator.rs` wraps its calls, and `driver.rs` wraps CUDA.
//! 3. `ordering.rs`: orders transfers after the tensor library's work.
//! 4. `engine.rs`: a communicator and its stream, as driven by the communicator thread.
//! 5. [`mod@check`]: tests that NCCL works on this machine, and measures its speed.
//!
//! # Several ranks on one device
//!
//! NCCL rejects two ranks that share a host and a device. For tests, environment variables can make
//! each rank appear as a separate host that communicates over the loopback interface: a distinct
//! `NCCL_HOSTID` per process, `NCCL_NET=Socket` and `NCCL_SOCKET_IFNAME=lo`. The launcher must set
//! them, because NCCL reads its environment only once.

pub mod check;
mod communicator;
mod driver;
mod engine;
mod library;
mod memory;
mod ordering;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use muster_cluster::RankId;
use muster_collective::Error;
use muster_collective::device::communicator_thread::{CommunicatorThread, wait_connected};
use muster_collective::device::{DeviceTransport, DeviceTransportError, Transfer, TransferId};
use muster_collective::group::Group;
use muster_collective::membership::Membership;

pub use check::{check, check_rank};
pub use library::{LIBRARY_ENV_VAR, Library};
pub use memory::{Adder, Memory};

use engine::NcclEngine;
use library::UniqueId;

/// One rank's NCCL options.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The index of the rank's device among those visible to CUDA.
    pub ordinal: u32,
    /// The NCCL library file or its directory. If `None`, `MUSTER_NCCL_LIB` or the default search
    /// is used.
    pub library: Option<PathBuf>,
    /// If set, the reason why this rank opts out, which makes the connection fail on all ranks.
    pub opt_out_reason: Option<String>,
}

/// One rank's NCCL communicator.
#[derive(Debug)]
pub struct Nccl {
    communicator: CommunicatorThread,
}

/// Connects the devices of all ranks in `group`. All ranks must call this function. Returns `None`
/// for a single-rank world, which needs no connection.
///
/// The ranks first exchange whether they are able to use NCCL. If one has no library or device, all
/// ranks report that instead of waiting for it. After connecting, the ranks exchange whether they
/// succeeded.
///
/// # Errors
/// Returns [`Error::Device`] if any rank has no library or device, or if NCCL fails. The group then
/// remains usable for host communication. Also returns the group's errors: a lost rank, a
/// revocation or the deadline interrupts the call within milliseconds.
pub fn connect(
    group: &mut Group,
    options: &Options,
    timeout: Duration,
) -> Result<Option<Nccl>, Error> {
    let membership = group.membership();
    if membership.size == 1 {
        return Ok(None);
    }
    let deadline = Instant::now().checked_add(timeout);
    let ready = Readiness::probe(&membership, options);
    let local_readiness = ready
        .as_ref()
        .map(|(_, ready)| *ready)
        .map_err(Clone::clone);
    let replies = group.all_gather(Readiness::to_bytes(&local_readiness), timeout)?;
    let id = check_readiness(&membership, &replies)?;
    // A local error was sent to all ranks, so `check_readiness` has already returned it.
    let (library, _) = ready.map_err(|error| Error::Device {
        detail: error.detail,
    })?;

    let rank = membership.rank;
    let size = membership.size;
    let ordinal = options.ordinal;
    let spawned =
        CommunicatorThread::start(move |_| NcclEngine::begin(&library, id, rank, size, ordinal));
    let communicator = spawned.map_err(|error| {
        group.fail(Error::Device {
            detail: error.detail,
        })
    })?;
    let communicator = wait_connected(group, communicator, || (), deadline)?;
    Ok(Some(Nccl { communicator }))
}

/// The message from a rank that is able to use NCCL.
#[derive(Clone, Copy)]
struct Readiness {
    version: u32,
    /// The NCCL unique id for the rendezvous. Only rank 0 creates one.
    id: Option<UniqueId>,
}

impl Readiness {
    fn probe(
        membership: &Membership,
        options: &Options,
    ) -> Result<(Library, Self), DeviceTransportError> {
        if let Some(reason) = &options.opt_out_reason {
            return Err(DeviceTransportError::new(reason));
        }
        let library = Library::find(options.library.as_deref())?;
        driver::Context::new(options.ordinal)?;
        let id = match membership.rank {
            RankId(0) => Some(library.unique_id()?),
            _ => None,
        };
        let version = library.version();
        Ok((library, Self { version, id }))
    }

    /// Encodes a success as the byte 1, the version and the optional id. Encodes a failure as the
    /// byte 0 and the error message.
    fn to_bytes(result: &Result<Self, DeviceTransportError>) -> Vec<u8> {
        match result {
            Ok(ready) => {
                let id = ready.id.iter().flat_map(|id| id.0);
                let version = ready.version.to_le_bytes();
                [1].into_iter().chain(version).chain(id).collect()
            }
            Err(error) => [&[0], error.detail.as_bytes()].concat(),
        }
    }

    /// Decodes a message. Returns the peer's error, or a description of a malformed message, as
    /// `Err`.
    fn from_bytes(bytes: &[u8]) -> Result<Self, String> {
        let malformed = || format!("malformed NCCL readiness message of {} bytes", bytes.len());
        let (is_ready, rest) = bytes.split_first().ok_or_else(malformed)?;
        if *is_ready == 0 {
            return Err(String::from_utf8_lossy(rest).into_owned());
        }
        let (version, id) = rest.split_first_chunk().ok_or_else(malformed)?;
        let id = match id {
            [] => None,
            id => Some(UniqueId(id.try_into().map_err(|_| malformed())?)),
        };
        let version = u32::from_le_bytes(*version);
        Ok(Self { version, id })
    }
}

/// Evaluates the messages of all ranks, given in rank order. Returns the unique id, or the reason
/// why the ranks cannot connect.
fn check_readiness(membership: &Membership, replies: &[Vec<u8>]) -> Result<UniqueId, Error> {
    let device = |detail| Error::Device { detail };
    let mut first: Option<Readiness> = None;
    for (rank, bytes) in membership.ranks().zip(replies) {
        let ready = Readiness::from_bytes(bytes).map_err(|detail| {
            if rank == membership.rank {
                device(detail)
            } else {
                device(format!("rank {rank} cannot use NCCL: {detail}"))
            }
        })?;
        let version = first.map_or(ready.version, |first| first.version);
        if ready.version != version {
            let theirs = ready.version;
            return Err(device(format!(
                "rank 0 has NCCL {version} but rank {rank} has NCCL {theirs}: all ranks \
                 need the same version"
            )));
        }
        first.get_or_insert(ready);
    }
    let id = first.and_then(|first| first.id);
    id.ok_or_else(|| device("rank 0 did not send an NCCL unique id".to_owned()))
}

impl DeviceTransport for Nccl {
    fn begin(&mut self, transfer: Transfer) -> Result<TransferId, DeviceTransportError> {
        self.communicator.begin(transfer).map(TransferId)
    }

    fn wait(
        &mut self,
        transfer_id: TransferId,
        timeout: Duration,
    ) -> Result<bool, DeviceTransportError> {
        self.communicator.wait(transfer_id.0, timeout)
    }

    fn abort(&mut self, timeout: Duration) -> bool {
        self.communicator.abort(timeout)
    }

    fn close(&mut self, timeout: Duration) {
        self.communicator.close(timeout);
    }
}

#[cfg(test)]
mod tests;
