//! The implementation of [`process::Links`] for a real process: a rank's connections to the other
//! ranks of its world. Messages go through the host. Reductions run directly between devices if the
//! devices are connected.
//!
//! `holdings` lists the ranges of the global batch whose gradient sums each rank contributes.

use std::time::Duration;

use muster_cluster::ids::{RankId, ShardId};
use muster_collective::{Error, Group, Operation, Values};
use muster_rank_engine::machine::Cause;
use muster_rank_engine::process::{self, ReducedStep, StepSum};
use muster_rank_engine::{PartialSums, ReducedVector};
use muster_trainer::log_warning;

use crate::devices::{self, Links};
use crate::fast_network::FastLinks;
use crate::link_monitor::ProgramLinks;

/// The connections of one world.
#[derive(Debug)]
pub(crate) struct WorldLinks {
    pub(crate) links: Links,
    /// The connections for states and gradients, if those have a network of their own.
    pub(crate) fast: Option<FastLinks>,
    /// The connections of the rank's program, if it has peers on other machines.
    pub(crate) program_links: Option<ProgramLinks>,
    /// Reductions of at least this many elements start during the backward pass.
    pub(crate) min_overlap_elements: usize,
    pub(crate) timeout: Duration,
}

impl WorldLinks {
    fn group(&mut self) -> (&mut Group, Duration) {
        (self.links.group(), self.timeout)
    }

    /// Returns the group that carries states and gradients.
    fn data_group(&mut self) -> &mut Group {
        match &mut self.fast {
            Some(fast) => &mut fast.group,
            None => self.links.group(),
        }
    }

    /// Runs an operation of that group, given its timeout.
    fn transfer<T>(
        &mut self,
        operation: impl FnOnce(&mut Group, Duration) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let Some(fast) = &mut self.fast else {
            return operation(self.links.group(), self.timeout);
        };
        let result = operation(&mut fast.group, self.timeout);
        result.map_err(|error| fast.explain(error, self.links.group()))
    }

    /// Runs the all-reduce in host memory.
    fn reduce_on_host(&mut self, sum: StepSum<'_>) -> Result<ReducedStep, Error> {
        let unreadable = |error: &dyn std::error::Error| Error::Invalid {
            detail: error.to_string(),
        };
        let operation = Operation {
            step: sum.step,
            num_shards: sum.num_shards,
            num_elements: sum.partial_sums.num_elements(),
            holdings: sum.holdings,
            local_sums: sum
                .partial_sums
                .subtrees()
                .map_err(|error| unreadable(&error))?,
            metadata: sum.metadata,
        };
        self.data_group().set_pool(sum.pool.clone());
        let reduced = self.transfer(|group, timeout| match sum.in_place_gradient {
            Some((node, values)) => {
                group.all_reduce_borrowing(operation, node, Values::borrowed(values), timeout)
            }
            None => group.all_reduce(operation, timeout),
        })?;
        Ok((ReducedVector::Host(reduced.vector), reduced.all_metadata))
    }
}

impl process::Links for WorldLinks {
    async fn send(&mut self, to: RankId, bytes: Vec<u8>) -> Result<(), Error> {
        self.transfer(|group, timeout| group.send(to, bytes, timeout))
    }

    async fn recv(&mut self, from: RankId) -> Result<Vec<u8>, Error> {
        self.transfer(|group, timeout| group.recv(from, timeout))
    }

    async fn send_vector(&mut self, to: RankId, values: &[f32]) -> Result<(), Error> {
        self.transfer(|group, timeout| group.send_vector(to, values, timeout))
    }

    async fn recv_vector(&mut self, from: RankId, len: usize) -> Result<Vec<f32>, Error> {
        self.transfer(|group, timeout| group.recv_vector(from, len, timeout))
    }

    async fn all_gather(&mut self, local: Vec<u8>) -> Result<Vec<Vec<u8>>, Error> {
        let (group, timeout) = self.group();
        group.all_gather(local, timeout)
    }

    fn all_gather_blocking(&mut self, local: Vec<u8>) -> Option<Vec<Vec<u8>>> {
        let (group, timeout) = self.group();
        group.all_gather(local, timeout).ok()
    }

    async fn reduce(&mut self, sum: StepSum<'_>) -> Result<ReducedStep, Error> {
        if self.links.group().membership().size == 1
            && let Some(total) = sum.partial_sums.total_on_device(sum.num_shards)
        {
            let all_metadata = self.all_gather(sum.metadata).await?;
            let all_metadata = all_metadata.into_iter().map(Into::into).collect();
            return Ok((ReducedVector::Device(total), all_metadata));
        }
        match devices::reduce(&mut self.links, &sum, self.timeout)? {
            Some(reduced) => Ok(reduced),
            None => self.reduce_on_host(sum),
        }
    }

    fn gains_from_overlap(&self, num_elements: usize) -> bool {
        num_elements > 0 && num_elements >= self.min_overlap_elements
    }

    fn begin_overlap(&mut self, sum: StepSum<'_>, last: ShardId) {
        let num_elements = sum.partial_sums.num_elements();
        let model = sum.trainer.as_partitionable();
        let is_sequential = model.is_some_and(|model| model.as_sequential().is_ok());
        if matches!(sum.partial_sums, PartialSums::Host(_))
            && self.gains_from_overlap(num_elements)
            && (is_sequential || sum.trainer.as_program().is_some())
        {
            let operation = Operation {
                step: sum.step,
                num_shards: sum.num_shards,
                holdings: sum.holdings,
                num_elements,
                ..Operation::default()
            };
            self.data_group().set_pool(sum.pool.clone());
            self.data_group().begin_overlap(&operation, last);
        }
    }

    fn supply_overlap(&mut self, partial_sums: &PartialSums, offset: usize, values: &[f32]) {
        if let PartialSums::Host(sums) = partial_sums {
            self.data_group()
                .supply_overlap(&sums.subtrees(), offset, values);
        }
    }

    fn watch(&mut self) -> Result<(), Error> {
        self.links.group().watch(Duration::ZERO)
    }

    fn find_dead_link(&mut self, num_ranks: u32) -> Result<Option<Cause>, Error> {
        match &self.program_links {
            Some(links) => links.find_dead(self.links.group(), num_ranks, self.timeout),
            None => Ok(None),
        }
    }

    fn was_transferring(&self, duration: Duration) -> bool {
        let links = self.program_links.as_ref();
        links.is_some_and(|links| links.was_transferring(duration))
    }

    fn straggler(&mut self) -> Option<(RankId, Duration)> {
        self.data_group().straggler()
    }

    fn close_in_background(mut self) {
        let group = self.links.group();
        if let Some(program_links) = &self.program_links {
            program_links.note_silent_peer(group);
        }
        let refused = &group.counters().refused;
        if !refused.is_empty() {
            let generation = group.membership().generation.0;
            log_warning!(
                Service,
                generation,
                ?refused,
                "rejected unexpected frames or connections"
            );
        }
        if let Some(fast) = self.fast {
            fast.group.close_in_background();
        }
        self.links.close_in_background();
    }
}
