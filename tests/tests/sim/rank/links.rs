//! A simulated rank's connections to the other ranks of its world. Built on the simulated
//! collective group.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use muster_cluster::ids::{RankId, ShardId};
use muster_collective::{Error, Operation};
use muster_rank_engine::process::{Links, ReducedStep, StepSum};
use muster_rank_engine::{PartialSums, ReducedVector};

use super::super::group::Group;
use super::super::model::Change;
use super::super::net::{SECOND, StreamId, Time};
use super::port::{RankProcess, Request};

/// The timeout of a collective operation. In a real cluster, the coordinator sets it.
const OPERATION_TIMEOUT: Time = 60 * SECOND;

/// A group and the streams that carry its frames.
#[derive(Debug)]
pub(crate) struct Connections {
    pub(super) group: Group,
    pub(super) streams: BTreeMap<StreamId, RankId>,
}

/// The connections of one world.
pub(crate) struct SimLinks {
    pub(super) process: RankProcess,
    pub(super) connections: Rc<RefCell<Connections>>,
}

impl std::fmt::Debug for SimLinks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.connections.fmt(f)
    }
}

impl SimLinks {
    /// Reports a protocol error as a violation, because simulated ranks never send invalid data.
    fn check_protocol<T>(&self, result: Result<T, Error>) -> Result<T, Error> {
        if let Err(error @ Error::Protocol { .. }) = &result {
            let violation = Change::Violation(format!("got a protocol error: {error}"));
            self.process.request(Request::Change(0, violation));
        }
        result
    }

    async fn run_operation(
        &mut self,
        operation: Operation,
    ) -> Result<muster_collective::Reduced, Error> {
        self.connections.borrow_mut().group.start(operation)?;
        let timer = self
            .process
            .shared()
            .start_timer((OPERATION_TIMEOUT, OPERATION_TIMEOUT));
        let result = poll_fn(|_| {
            let group = &mut self.connections.borrow_mut().group;
            let result = group.poll().or_else(|| {
                let has_timed_out = self.process.shared().has_expired(timer);
                has_timed_out.then(|| group.time_out()).flatten()
            });
            result.map_or(Poll::Pending, Poll::Ready)
        });
        let result = result.await;
        self.process.shared().timers.remove(&timer);
        self.check_protocol(result)
    }
}

fn operation(sum: StepSum<'_>) -> Operation {
    Operation {
        step: sum.step,
        num_shards: sum.num_shards,
        num_elements: sum.partial_sums.num_elements(),
        holdings: sum.holdings,
        local_sums: sum.partial_sums.subtrees().unwrap(),
        metadata: sum.metadata,
    }
}

impl Links for SimLinks {
    async fn send(&mut self, to: RankId, bytes: Vec<u8>) -> Result<(), Error> {
        self.connections.borrow_mut().group.send(to, bytes);
        Ok(())
    }

    async fn recv(&mut self, from: RankId) -> Result<Vec<u8>, Error> {
        let received = poll_fn(|_| {
            let received = self.connections.borrow_mut().group.recv(from);
            received.map_or(Poll::Pending, Poll::Ready)
        });
        let received = received.await;
        self.check_protocol(received)
    }

    async fn send_vector(&mut self, to: RankId, values: &[f32]) -> Result<(), Error> {
        let bytes = values.iter().flat_map(|value| value.to_le_bytes());
        self.send(to, bytes.collect()).await
    }

    async fn recv_vector(&mut self, from: RankId, len: usize) -> Result<Vec<f32>, Error> {
        let bytes = self.recv(from).await?;
        let (values, _) = bytes.as_chunks();
        let values: Vec<f32> = values.iter().map(|x| f32::from_le_bytes(*x)).collect();
        if values.len() == len {
            return Ok(values);
        }
        let detail = format!("expected {len} values, got {}", values.len());
        Err(Error::Protocol { rank: from, detail })
    }

    async fn all_gather(&mut self, payload: Vec<u8>) -> Result<Vec<Vec<u8>>, Error> {
        let gathered = self.run_operation(Operation::exchange(payload)).await?;
        Ok(gathered.into_gathered())
    }

    async fn reduce(&mut self, sum: StepSum<'_>) -> Result<ReducedStep, Error> {
        let reduced = self.run_operation(operation(sum)).await?;
        Ok((ReducedVector::Host(reduced.vector), reduced.all_metadata))
    }

    fn begin_overlap(&mut self, sum: StepSum<'_>, last: ShardId) {
        if self.process.shared().collective.overlaps {
            let group = &mut self.connections.borrow_mut().group;
            group.begin_overlap(&operation(sum), last);
        }
    }

    fn supply_overlap(&mut self, partial_sums: &PartialSums, offset: usize, values: &[f32]) {
        let group = &mut self.connections.borrow_mut().group;
        group.supply_overlap(&partial_sums.subtrees().unwrap(), offset, values);
    }

    fn straggler(&mut self) -> Option<(RankId, Duration)> {
        None
    }

    fn close_in_background(self) {
        self.process.request(Request::LeaveWorld(self.connections));
    }
}
