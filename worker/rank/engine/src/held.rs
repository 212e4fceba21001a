//! The partial sums of a rank's contributions (per-shard gradients) to the next step, stored on the
//! host or on the model's device.

use std::sync::Arc;

use muster_cluster::ids::ShardId;
use muster_cluster::tree::Run;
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

    fn give_back(vector: Arc<Self>, _pool: &Pool) {
        drop(vector);
    }
}

/// The sums of a rank's contributions to a step.
#[derive(Debug)]
pub enum Held {
    Host(Accumulator),
    Device(Accumulator<DeviceSummand>),
}

impl Held {
    /// Creates empty sums. Host vectors are taken from `pool` and returned to it.
    pub fn new(num_shards: u32, num_elements: usize, pool: Pool, on_device: bool) -> Self {
        if on_device {
            Held::Device(Accumulator::new(num_shards, num_elements, pool))
        } else {
            Held::Host(Accumulator::new(num_shards, num_elements, pool))
        }
    }

    /// Returns the length of a contribution.
    #[must_use]
    pub fn num_elements(&self) -> usize {
        match self {
            Held::Host(sums) => sums.num_elements(),
            Held::Device(sums) => sums.num_elements(),
        }
    }

    /// Returns a buffer for the next contribution. On a device it is empty, because the trainer
    /// allocates the vector.
    pub fn buffer(&self) -> Vector {
        match self {
            Held::Host(sums) => Vector::Host(sums.buffer()),
            Held::Device(_) => Vector::Host(Vec::new()),
        }
    }

    /// Adds the contribution of `shard`, which must be on the same device as the others.
    pub fn push(&mut self, shard: ShardId, values: Vector) -> Result<(), HeldError> {
        match (self, values) {
            (Held::Host(sums), values) => Ok(sums.push(shard, values.into_host()?)?),
            (Held::Device(sums), values) => Ok(sums.push(shard, DeviceSummand(values))?),
        }
    }

    /// Returns the held shards as a minimal, ordered list of runs.
    pub fn shards(&self) -> Vec<Run> {
        match self {
            Held::Host(sums) => sums.shards(),
            Held::Device(sums) => sums.shards(),
        }
    }

    /// Returns the sums in host memory, one for each subtree in the cover of the held shards.
    pub fn subtrees(&self) -> Result<Vec<Subtree>, DeviceError> {
        match self {
            Held::Host(sums) => Ok(sums.subtrees()),
            Held::Device(sums) => sums
                .subtrees()
                .into_iter()
                .map(|Subtree { run, values }| {
                    let values = Arc::new(values.0.host()?.into_owned());
                    Ok(Subtree { run, values })
                })
                .collect(),
        }
    }

    /// Returns the sum over all shards, if it is complete and on a device.
    pub fn total_on_device(&self, num_shards: u32) -> Option<Vector> {
        let Held::Device(sums) = self else {
            return None;
        };
        match &sums.subtrees()[..] {
            [total] if total.run == Run::new(0, num_shards) => Some(total.values.0.clone()),
            _ => None,
        }
    }

    /// Discards all shards in preparation for the next step.
    pub fn clear(&mut self) {
        match self {
            Held::Host(sums) => sums.clear(),
            Held::Device(sums) => sums.clear(),
        }
    }
}

/// An error in adding a contribution.
#[derive(Debug, thiserror::Error)]
pub enum HeldError {
    #[error(transparent)]
    Push(#[from] PushError),
    #[error(transparent)]
    Device(#[from] DeviceError),
}

/// The sum over all shards of a step.
#[derive(Clone, Debug)]
pub enum Reduced {
    /// In host memory, as received from the network.
    Host(Arc<Vec<f32>>),
    /// On the model's device.
    Device(Vector),
}

impl Reduced {
    /// Returns the length of the vector.
    #[must_use]
    pub fn num_elements(&self) -> usize {
        match self {
            Reduced::Host(values) => values.len(),
            Reduced::Device(vector) => vector.len(),
        }
    }

    pub fn view(&self) -> View<'_> {
        match self {
            Reduced::Host(values) => View::Host(values),
            Reduced::Device(vector) => View::from(vector),
        }
    }
}
