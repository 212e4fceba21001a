//! Transfers between devices that use host memory: a stand-in for NCCL that runs over a second TCP
//! group.
//!
//! A tensor library that treats the CPU as a device has addresses, queues and streams, as on a GPU.
//! With this [`DeviceTransport`], such ranks exercise the GPU code paths on any machine. It is
//! meant for tests and runs at socket speed. Vectors are sent in pieces. Each rank sends one piece
//! to every receiver before it waits for incoming pieces, so ranks cannot deadlock on each other's
//! full queues.
//!
//! For transfers with an unspecified summation order, inputs are added in rank order. As with NCCL,
//! the result then depends on the number of ranks.

#![allow(unsafe_code, reason = "a region is a raw address in this process")]

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use muster_cluster::RankId;

use super::communicator_thread::{CommunicatorThread, StopFlag, TransferEngine, wait_connected};
use super::{DeviceTransport, DeviceTransportError, P2pOp, Region, Transfer, TransferId};
use crate::error::Error;
use crate::group::{Group, Revoker};
use crate::membership::Membership;
use crate::tcp::{self, Listener, Token};
use crate::values::le_bytes;

/// The number of elements per message. It is small enough that two ranks can send to each other
/// simultaneously without filling a queue.
const PIECE_ELEMENTS: usize = 1 << 16;

/// Options for the second set of connections, which carries the vectors.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The address at which the others reach this rank.
    pub host: IpAddr,
    /// The secret that the ranks share.
    pub token: Token,
    /// The time without traffic after which a peer is declared lost.
    pub detect_timeout: Duration,
    /// Whether this rank opts out, which makes the connection fail on all ranks.
    pub opts_out: bool,
}

/// One rank's [`DeviceTransport`] over host memory.
#[derive(Debug)]
pub struct HostTransport {
    communicator: CommunicatorThread,
    revoker: Revoker,
}

/// Opens a second set of connections among the ranks of `group`, for vectors. All ranks must call
/// this function. Returns `None` for a single-rank world, which needs no connection.
///
/// # Safety
/// Every region of a transfer must be memory of this process. It must stay valid until the transfer
/// or an abort has completed, and nothing else may access it during that time. [`DeviceOperation`]
/// has the same requirement.
///
/// [`DeviceOperation`]: super::DeviceOperation
///
/// # Errors
/// Returns [`Error::System`] if no port can be bound, or [`Error::Device`] if a rank is
/// unreachable, in which case the group remains usable. Also returns the group's errors: a lost
/// rank, a revocation or the deadline interrupts the call within milliseconds.
pub unsafe fn connect(
    group: &mut Group,
    options: &Options,
    timeout: Duration,
) -> Result<Option<HostTransport>, Error> {
    let membership = group.membership();
    if membership.size == 1 {
        return Ok(None);
    }
    let deadline = Instant::now().checked_add(timeout);
    let listener = Listener::bind(options.host).map_err(Error::system("bind a port"));
    let listener = listener.map_err(|error| group.fail(error))?;
    let encoded_addr = if options.opts_out {
        Vec::new()
    } else {
        listener.addr().to_string().into_bytes()
    };
    let replies = group.all_gather(encoded_addr, timeout)?;
    let mut peers: Vec<SocketAddr> = Vec::new();
    for (rank, bytes) in membership.ranks().zip(&replies) {
        let address = std::str::from_utf8(bytes).ok();
        let address = address.and_then(|address| address.parse().ok());
        peers.push(address.ok_or_else(|| Error::Device {
            detail: format!("rank {rank} opted out of device transfers"),
        })?);
    }
    let revoker = Revoker::default();
    let thread_revoker = revoker.clone();
    let Options {
        token,
        detect_timeout,
        ..
    } = *options;
    let spawned = CommunicatorThread::start(move |_| {
        let group = tcp::connect(
            &listener,
            membership,
            &peers,
            token,
            detect_timeout,
            &thread_revoker,
            timeout,
        );
        let group = group.map_err(|error| DeviceTransportError::new(error.to_string()))?;
        Ok(SocketEngine {
            group,
            num_completed: 0,
        })
    });
    let communicator = spawned.map_err(|error| {
        group.fail(Error::Device {
            detail: error.detail,
        })
    })?;
    let communicator = wait_connected(group, communicator, || revoker.revoke(), deadline)?;
    Ok(Some(HostTransport {
        communicator,
        revoker,
    }))
}

impl DeviceTransport for HostTransport {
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
        self.revoker.revoke();
        self.communicator.abort(timeout)
    }

    fn close(&mut self, timeout: Duration) {
        self.communicator.close(timeout);
    }
}

/// The engine for the communicator thread, which executes each transfer synchronously over a group.
struct SocketEngine {
    group: Group,
    num_completed: u64,
}

impl TransferEngine for SocketEngine {
    fn is_connected(&mut self) -> Result<bool, DeviceTransportError> {
        Ok(true)
    }

    fn begin(&mut self, transfer: &Transfer, _: &StopFlag) -> Result<(), DeviceTransportError> {
        // A stop request always comes with a revocation, which interrupts every wait.
        let result = self.execute(transfer);
        result.map_err(|error| DeviceTransportError::new(error.to_string()))?;
        self.num_completed += 1;
        Ok(())
    }

    fn num_completed(&mut self) -> Result<u64, DeviceTransportError> {
        Ok(self.num_completed)
    }

    fn abort(self) -> bool {
        self.group.revoker().revoke();
        self.group.close_in_background();
        true
    }

    fn close(self, _: &StopFlag, _: Instant) -> bool {
        self.group.close_in_background();
        true
    }
}

impl SocketEngine {
    fn execute(&mut self, transfer: &Transfer) -> Result<(), Error> {
        match transfer {
            Transfer::Exchange(ops) => {
                let mut sent: Vec<(RankId, &[f32])> = Vec::new();
                let mut received: Vec<(RankId, &mut [f32])> = Vec::new();
                for op in ops {
                    match *op {
                        P2pOp::Send { to, values } => sent.push((to, as_slice(values))),
                        P2pOp::Receive { from, into } => received.push((from, as_mut_slice(into))),
                    }
                }
                self.exchange(&sent, &mut received)
            }
            Transfer::AllReduce { input, output } => {
                self.all_reduce(as_slice(*input), as_mut_slice(*output))
            }
        }
    }

    /// Exchanges `local_values` with every other rank, and sums all ranks' values in rank order.
    fn all_reduce(&mut self, local_values: &[f32], output: &mut [f32]) -> Result<(), Error> {
        let Membership { rank, size, .. } = self.group.membership();
        let peers = (0..size).map(RankId).filter(|other| *other != rank);
        let sent: Vec<_> = peers.map(|to| (to, local_values)).collect();
        let mut inputs = vec![vec![0.0; local_values.len()]; size as usize];
        inputs[Membership::index(rank)].copy_from_slice(local_values);
        let mut received: Vec<(RankId, &mut [f32])> = (0..size)
            .map(RankId)
            .zip(inputs.iter_mut().map(Vec::as_mut_slice))
            .filter(|(other, _)| *other != rank)
            .collect();
        self.exchange(&sent, &mut received)?;
        output.fill(0.0);
        for values in &inputs {
            for (sum, value) in output.iter_mut().zip(values) {
                *sum += value;
            }
        }
        Ok(())
    }

    /// Sends and receives all vectors, interleaved one piece at a time.
    fn exchange(
        &mut self,
        sent: &[(RankId, &[f32])],
        received: &mut [(RankId, &mut [f32])],
    ) -> Result<(), Error> {
        let longest = sent.iter().map(|(_, values)| values.len());
        let longest = longest.chain(received.iter().map(|(_, values)| values.len()));
        let piece = |start: usize, len: usize| start.min(len)..(start + PIECE_ELEMENTS).min(len);
        for start in (0..longest.max().unwrap_or(0)).step_by(PIECE_ELEMENTS) {
            for (to, values) in sent {
                let values = &values[piece(start, values.len())];
                if !values.is_empty() {
                    let bytes = le_bytes(values).into_owned();
                    self.group.send(*to, bytes, Duration::MAX)?;
                }
            }
            for (from, values) in received.iter_mut() {
                let range = piece(start, values.len());
                let into = &mut values[range];
                if into.is_empty() {
                    continue;
                }
                let message = self.group.recv(*from, Duration::MAX)?;
                let (bytes, _) = message.as_chunks();
                if message.len() != size_of_val(into) {
                    let len = message.len();
                    let expected = size_of_val(into);
                    let detail =
                        format!("received {len} bytes of vector data: expected {expected}");
                    return Err(Error::Protocol {
                        rank: *from,
                        detail,
                    });
                }
                for (value, bytes) in into.iter_mut().zip(bytes) {
                    *value = f32::from_le_bytes(*bytes);
                }
            }
        }
        Ok(())
    }
}

/// Returns an input region as a slice.
fn as_slice<'a>(region: Region) -> &'a [f32] {
    if region.num_elements == 0 {
        return &[];
    }
    // SAFETY: the caller of `connect` guarantees that transfer regions are valid, and no output of
    // this transfer overlaps this one.
    unsafe { std::slice::from_raw_parts(region.address as *const f32, region.num_elements) }
}

/// Returns an output region as a mutable slice.
fn as_mut_slice<'a>(region: Region) -> &'a mut [f32] {
    if region.num_elements == 0 {
        return &mut [];
    }
    // SAFETY: as above; the outputs of a transfer do not overlap each other.
    unsafe { std::slice::from_raw_parts_mut(region.address as *mut f32, region.num_elements) }
}

#[cfg(test)]
mod tests;
