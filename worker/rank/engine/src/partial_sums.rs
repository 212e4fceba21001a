//! The partial sums of a rank's gradients for the next step, stored on the host or on the model's
//! device. Each shard yields one gradient, and the gradients are summed in a fixed binary tree over
//! the shards.

use std::sync::Arc;

use muster_cluster::ids::ShardId;
use muster_cluster::tree::IndexRange;
use muster_collective::{Accumulator, Pool, PushError, Subtree, Summand};
use muster_trainer::{DeviceError, Vector, View};

/// A device vector that an accumulator can sum.
#[derive(Debug)]
pub struct DeviceSummand(pub Vector);

impl Summand for DeviceSummand {
    fn num_elements(&self) -> usize {
        self.0.len()
    }

    fn sum(left: Arc<Self>, right: Arc<Self>, _pool: &Pool) -> Arc<Self> {
        Arc::new(Self(Vector::sum(left.0.clone(), right.0.clone())))
    }

    fn recycle(vector: Arc<Self>, _pool: &Pool) {
        drop(vector);
    }
}

/// The partial sums of a rank's gradients for a step.
#[derive(Debug)]
pub enum PartialSums {
    Host(Accumulator),
    Device(Accumulator<DeviceSummand>),
}

impl PartialSums {
    /// Creates empty sums. Host vectors are taken from `pool` and returned to it.
    pub fn new(num_shards: u32, num_elements: usize, pool: Pool, on_device: bool) -> Self {
        if on_device {
            PartialSums::Device(Accumulator::new(num_shards, num_elements, pool))
        } else {
            PartialSums::Host(Accumulator::new(num_shards, num_elements, pool))
        }
    }

    /// Returns the length of a gradient vector.
    #[must_use]
    pub fn num_elements(&self) -> usize {
        match self {
            PartialSums::Host(sums) => sums.num_elements(),
            PartialSums::Device(sums) => sums.num_elements(),
        }
    }

    /// Returns a buffer for the next gradient. On a device the buffer is empty, because the trainer
    /// allocates the vector.
    pub fn buffer(&self) -> Vector {
        match self {
            PartialSums::Host(sums) => Vector::Host(sums.buffer()),
            PartialSums::Device(_) => Vector::Host(Vec::new()),
        }
    }

    /// Adds the gradient of `shard`, which must be on the same device as the others.
    pub fn push(&mut self, shard: ShardId, values: Vector) -> Result<(), PartialSumsError> {
        match (self, values) {
            (PartialSums::Host(sums), values) => Ok(sums.push(shard, values.into_host()?)?),
            (PartialSums::Device(sums), values) => Ok(sums.push(shard, DeviceSummand(values))?),
        }
    }

    /// Like [`Self::push`], for the sum of a tree node in host memory that the caller keeps.
    pub fn push_slice(&mut self, node: IndexRange, values: &[f32]) -> Result<(), PartialSumsError> {
        match self {
            PartialSums::Host(sums) => Ok(sums.push_slice(node, values)?),
            PartialSums::Device(_) => Err(PartialSumsError::NotOnDevice),
        }
    }

    /// Returns whether the sum of `node` would need its own host buffer, instead of being added to
    /// an existing sum.
    #[must_use]
    pub fn would_store(&self, node: IndexRange) -> bool {
        matches!(self, PartialSums::Host(sums) if !sums.holds_sibling_of(node))
    }

    /// Returns the sum of the sibling of `node`, if that is the only sum.
    #[must_use]
    pub fn only_sibling_of(&self, node: IndexRange) -> Option<Subtree> {
        match self {
            PartialSums::Host(sums) if sums.holds_sibling_of(node) => {
                let [sibling] = sums.subtrees().try_into().ok()?;
                Some(sibling)
            }
            _ => None,
        }
    }

    /// Returns the summed shards as a minimal, ordered list of ranges.
    pub fn shards(&self) -> Vec<IndexRange> {
        match self {
            PartialSums::Host(sums) => sums.shards(),
            PartialSums::Device(sums) => sums.shards(),
        }
    }

    /// Returns the partial sums in host memory, one for each maximal subtree of summed shards.
    pub fn subtrees(&self) -> Result<Vec<Subtree>, DeviceError> {
        match self {
            PartialSums::Host(sums) => Ok(sums.subtrees()),
            PartialSums::Device(sums) => sums
                .subtrees()
                .into_iter()
                .map(|Subtree { range, values }| {
                    let values = Arc::new(values.0.host()?.into_owned());
                    Ok(Subtree { range, values })
                })
                .collect(),
        }
    }

    /// Returns the sum over all shards, if it is complete and on a device.
    pub fn total_on_device(&self, num_shards: u32) -> Option<Vector> {
        let PartialSums::Device(sums) = self else {
            return None;
        };
        match &sums.subtrees()[..] {
            [total] if total.range == IndexRange::new(0, num_shards) => {
                Some(total.values.0.clone())
            }
            _ => None,
        }
    }

    /// Discards all shards in preparation for the next step.
    pub fn clear(&mut self) {
        match self {
            PartialSums::Host(sums) => sums.clear(),
            PartialSums::Device(sums) => sums.clear(),
        }
    }
}

/// An error in adding a gradient.
#[derive(Debug, thiserror::Error)]
pub enum PartialSumsError {
    #[error(transparent)]
    Push(#[from] PushError),
    #[error(transparent)]
    Device(#[from] DeviceError),
    #[error("cannot add a gradient in host memory to sums on a device")]
    NotOnDevice,
}

/// The sum over all shards of a step.
#[derive(Clone, Debug)]
pub enum ReducedVector {
    /// In host memory, as received from the network.
    Host(Arc<Vec<f32>>),
    /// On the model's device.
    Device(Vector),
}

impl ReducedVector {
    /// Returns the length of the vector.
    #[must_use]
    pub fn num_elements(&self) -> usize {
        match self {
            ReducedVector::Host(values) => values.len(),
            ReducedVector::Device(vector) => vector.len(),
        }
    }

    pub fn view(&self) -> View<'_> {
        match self {
            ReducedVector::Host(values) => View::Host(values),
            ReducedVector::Device(vector) => View::from(vector),
        }
    }
}
