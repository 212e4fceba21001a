//! The collective operations of a [`Group`]: all-reduce, all-gather and barrier.

use std::time::Duration;

use muster_cluster::tree::IndexRange;

use super::Group;
use crate::error::Error;
use crate::reduction::{Operation, Reduced};
use crate::values::Values;

impl Group {
    /// Sums vectors over all logical shards in a fixed order, and exchanges the metadata of all
    /// ranks. If the topology has several levels, a rank extends `timeout` by up to a quarter per
    /// level, so that the neighbor of a stuck rank times out first.
    ///
    /// # Errors
    /// Returns any kind of [`Error`]. After [`Error::Invalid`], the group remains usable.
    pub fn all_reduce(
        &mut self,
        operation: Operation,
        timeout: Duration,
    ) -> Result<Reduced, Error> {
        self.run(operation, None, timeout)
    }

    /// Like [`Self::all_reduce`], with the sum of the shards of `node` read in place from `values`
    /// instead of from `operation.local_sums`. Afterwards, the transport may briefly keep
    /// reading `values`, and drops their owner when it is done.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::all_reduce`].
    pub fn all_reduce_borrowing(
        &mut self,
        operation: Operation,
        node: IndexRange,
        values: Values,
        timeout: Duration,
    ) -> Result<Reduced, Error> {
        self.run(operation, Some((node, values)), timeout)
    }

    /// Sends `bytes` to all ranks, and returns every rank's bytes in rank order.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::all_reduce`].
    pub fn all_gather(&mut self, bytes: Vec<u8>, timeout: Duration) -> Result<Vec<Vec<u8>>, Error> {
        Ok(self
            .run(Operation::exchange(bytes), None, timeout)?
            .into_gathered())
    }

    /// Blocks until every rank has called this method.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::all_reduce`].
    pub fn barrier(&mut self, timeout: Duration) -> Result<(), Error> {
        self.run(Operation::exchange(Vec::new()), None, timeout)
            .map(|_| ())
    }
}
