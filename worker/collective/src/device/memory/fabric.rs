//! The interconnect between fake devices, which matches the ranks' transfers and copies the data.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use muster_cluster::RankId;

use super::Device;
use crate::device::Region;
use crate::device::transport::{DeviceTransportError, P2pOp, Transfer};
use crate::membership::Membership;

/// The interconnect of one group of fake devices, with methods for fault injection. Clones refer to
/// the same fabric.
#[derive(Clone, Debug)]
pub struct Fabric {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    ports: Vec<Port>,
}

/// One rank's endpoint in the fabric.
#[derive(Debug)]
struct Port {
    device: Device,
    /// The started but incomplete transfers, in order.
    queue: VecDeque<Pending>,
    num_started: u64,
    num_completed: u64,
    failure: Option<DeviceTransportError>,
    /// Whether the rank has shut down its communicator.
    is_closed: bool,
    /// Whether a test has blocked all traffic to and from the rank.
    is_blocked: bool,
    /// Whether memory remains in use after an abort.
    is_stuck: bool,
}

#[derive(Debug)]
struct Pending {
    transfer: Transfer,
    /// For each operation of an exchange, whether it is done.
    done: Vec<bool>,
}

impl Fabric {
    pub(super) fn new(devices: &[Device]) -> Self {
        let port = |device: &Device| Port {
            device: device.clone(),
            queue: VecDeque::new(),
            num_started: 0,
            num_completed: 0,
            failure: None,
            is_closed: false,
            is_blocked: false,
            is_stuck: false,
        };
        let state = State {
            ports: devices.iter().map(port).collect(),
        };
        Self {
            shared: Arc::new(Shared {
                state: Mutex::new(state),
                changed: Condvar::new(),
            }),
        }
    }

    /// Blocks all traffic to and from a rank until [`Self::unblock`], as if it were slow or dead.
    pub fn block(&self, rank: RankId) {
        self.update_port(rank, |port| port.is_blocked = true);
    }

    /// Resumes the traffic that [`Self::block`] stopped.
    pub fn unblock(&self, rank: RankId) {
        self.update_port(rank, |port| port.is_blocked = false);
    }

    /// Makes a rank's communication library fail with the message `detail`.
    pub fn fail(&self, rank: RankId, detail: &str) {
        self.update_port(rank, |port| {
            port.failure = Some(DeviceTransportError::new(detail));
        });
    }

    /// Makes a rank's abort leave its memory in use, as with an unresponsive device.
    pub fn make_stuck(&self, rank: RankId) {
        self.update_port(rank, |port| port.is_stuck = true);
    }

    /// Returns the number of transfers that a rank has started.
    #[must_use]
    pub fn num_started(&self, rank: RankId) -> u64 {
        let state = self.lock();
        let port = state.ports.get(Membership::index(rank));
        port.map_or(0, |port| port.num_started)
    }

    pub(super) fn begin(
        &self,
        rank: RankId,
        transfer: Transfer,
    ) -> Result<(), DeviceTransportError> {
        let mut state = self.lock();
        let port = &mut state.ports[Membership::index(rank)];
        port.check()?;
        let num_ops = match &transfer {
            Transfer::Exchange(ops) => ops.len(),
            _ => 0,
        };
        port.num_started += 1;
        port.queue.push_back(Pending {
            transfer,
            done: vec![false; num_ops],
        });
        drop(state);
        self.advance();
        Ok(())
    }

    pub(super) fn wait(
        &self,
        rank: RankId,
        sequence: u64,
        timeout: Duration,
    ) -> Result<bool, DeviceTransportError> {
        let deadline = Instant::now() + timeout;
        let mut state = self.lock();
        loop {
            let port = &state.ports[Membership::index(rank)];
            if port.num_completed >= sequence {
                return Ok(true);
            }
            port.check()?;
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Ok(false);
            }
            let waited = self.shared.changed.wait_timeout(state, remaining);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }

    pub(super) fn abort(&self, rank: RankId, _: Duration) -> bool {
        let mut state = self.lock();
        let port = &mut state.ports[Membership::index(rank)];
        port.is_closed = true;
        port.queue.clear();
        !port.is_stuck
    }

    pub(super) fn close(&self, rank: RankId) {
        // All started transfers are complete, so no other rank is waiting for this one.
        self.update_port(rank, |port| port.is_closed = true);
    }

    fn update_port(&self, rank: RankId, change: impl FnOnce(&mut Port)) {
        if let Some(port) = self.lock().ports.get_mut(Membership::index(rank)) {
            change(port);
        }
        self.advance();
    }

    /// Completes all transfers that can be completed.
    fn advance(&self) {
        let mut state = self.lock();
        while state.match_p2p_ops() || state.match_collective() {
            for port in &mut state.ports {
                let is_complete = |pending: &Pending| {
                    matches!(pending.transfer, Transfer::Exchange(_))
                        && pending.done.iter().all(|done| *done)
                };
                while port.is_open() && port.queue.front().is_some_and(is_complete) {
                    port.queue.pop_front();
                    port.num_completed += 1;
                }
            }
        }
        drop(state);
        self.shared.changed.notify_all();
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        let state = self.shared.state.lock();
        state.unwrap_or_else(PoisonError::into_inner)
    }
}

impl Port {
    fn is_open(&self) -> bool {
        !self.is_closed && !self.is_blocked && self.failure.is_none()
    }

    fn check(&self) -> Result<(), DeviceTransportError> {
        match &self.failure {
            Some(failure) => Err(failure.clone()),
            None if self.is_closed => {
                Err(DeviceTransportError::new("the communicator was shut down"))
            }
            None => Ok(()),
        }
    }

    /// Returns the operations of the exchange at the head of the queue.
    fn ops(&self) -> &[P2pOp] {
        match self.queue.front() {
            Some(Pending {
                transfer: Transfer::Exchange(ops),
                ..
            }) if self.is_open() => ops,
            _ => &[],
        }
    }

    /// Returns the first unfinished operation for which `select_region` returns a region.
    fn first_pending_op(
        &self,
        select_region: impl Fn(&P2pOp) -> Option<Region>,
    ) -> Option<(usize, Region)> {
        let done = self.queue.front().map_or(&[][..], |pending| &pending.done);
        let mut ops = self.ops().iter().zip(done).enumerate();
        ops.find_map(|(index, (op, done))| {
            let region = select_region(op).filter(|_| !done)?;
            Some((index, region))
        })
    }

    fn mark_done(&mut self, op: usize) {
        if let Some(pending) = self.queue.front_mut() {
            pending.done[op] = true;
        }
    }
}

impl State {
    /// Copies the data of matching sends and receives, and returns whether there were any. An empty
    /// exchange counts as a match because it is already complete.
    fn match_p2p_ops(&mut self) -> bool {
        let is_empty = |port: &Port| {
            let head = port.queue.front().map(|pending| &pending.transfer);
            port.is_open() && head == Some(&Transfer::Exchange(Vec::new()))
        };
        let mut has_matched = self.ports.iter().any(is_empty);
        let ranks = 0..self.ports.len();
        for (from, to) in ranks
            .clone()
            .flat_map(|from| ranks.clone().map(move |to| (from, to)))
        {
            let sent = self.ports[from].first_pending_op(|op| match op {
                P2pOp::Send { to: peer, values } if Membership::index(*peer) == to => Some(*values),
                _ => None,
            });
            let received = self.ports[to].first_pending_op(|op| match op {
                P2pOp::Receive { from: peer, into } if Membership::index(*peer) == from => {
                    Some(*into)
                }
                _ => None,
            });
            let (Some((sent, values)), Some((received, into))) = (sent, received) else {
                continue;
            };
            let copied = self.ports[from].device.read(values);
            let copied = copied.and_then(|values| self.ports[to].device.write(into, &values));
            if let Err(error) = copied {
                self.ports[from].failure = Some(error.clone());
                self.ports[to].failure = Some(error);
            }
            self.ports[from].mark_done(sent);
            self.ports[to].mark_done(received);
            has_matched = true;
        }
        has_matched
    }

    /// Completes a collective if it is at the head of every rank's queue. Returns whether it did.
    fn match_collective(&mut self) -> bool {
        let head = |port: &Port| {
            let pending = port.queue.front().filter(|_| port.is_open())?;
            match pending.transfer {
                Transfer::Exchange(_) => None,
                Transfer::AllReduce { input, output } => Some((input, output)),
            }
        };
        let Some(regions) = self.ports.iter().map(head).collect::<Option<Vec<_>>>() else {
            return false;
        };
        if regions.is_empty() {
            return false;
        }
        let result = self.all_reduce(&regions);
        for port in &mut self.ports {
            port.queue.pop_front();
            match &result {
                Ok(()) => port.num_completed += 1,
                Err(error) => port.failure = Some(error.clone()),
            }
        }
        true
    }

    /// Runs an all-reduce. `regions` has the input and the output of each rank.
    fn all_reduce(&self, regions: &[(Region, Region)]) -> Result<(), DeviceTransportError> {
        let mut inputs = Vec::new();
        for (port, (input, _)) in self.ports.iter().zip(regions) {
            inputs.push(port.device.read(*input)?);
            if inputs[0].len() != input.num_elements {
                return Err(DeviceTransportError::new(
                    "the ranks are at different collectives",
                ));
            }
        }
        // Add in reverse rank order, so that the order differs from the tree's.
        let sum = inputs.into_iter().rev().reduce(|mut sum, values| {
            let terms = sum.iter_mut().zip(values);
            terms.for_each(|(sum, value)| *sum += value);
            sum
        });
        let sum = sum.unwrap_or_default();
        for (port, (_, output)) in self.ports.iter().zip(regions) {
            port.device.write(*output, &sum)?;
        }
        Ok(())
    }
}
