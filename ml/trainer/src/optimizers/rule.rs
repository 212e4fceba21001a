//! The interface that every optimizer implements: its update [`Rule`] and its job file entry
//! ([`OptimizerDefinition`]).

use std::fmt;
use std::sync::Arc;

use muster_cluster::job::{Key, Table, TableError};

#[cfg(feature = "cube")]
pub use crate::device::{DeviceUpdate, UpdatedTensors};

/// An optimizer's name, job file keys and constructor.
#[derive(Debug)]
pub struct OptimizerDefinition {
    /// The value of `optimizer.kind` that selects this optimizer.
    pub name: &'static str,
    /// The optimizer's keys in the `[optimizer]` section.
    pub keys: &'static [Key],
    /// Builds the update rule from a job's hyperparameters.
    pub rule: fn(&Table) -> Result<Arc<dyn Rule>, TableError>,
}

/// An optimizer configured with a job's hyperparameters.
#[derive(Clone, Debug)]
pub struct OptimizerSpec {
    /// The update rule.
    pub rule: Arc<dyn Rule>,
    /// The base learning rate, before the schedule is applied.
    pub learning_rate: f64,
    /// The weight decay. It does not apply to biases and buffers.
    pub weight_decay: f64,
}

/// The values shared by all elements in one update.
#[derive(Clone, Copy, Debug)]
pub struct Update {
    /// The learning rate for this step.
    pub learning_rate: f64,
    /// The weight decay for these elements; 0 unless they are weights.
    pub decay: f64,
    /// The update number, starting at 1.
    pub t: u64,
}

/// An optimizer's update rule. Every loop must be elementwise, so that results depend only on the
/// input values. Rules follow the formulas and operation order of a published implementation,
/// PyTorch's if there is one.
pub trait Rule: fmt::Debug + Send + Sync {
    /// Returns PyTorch's names for the state vectors. Each has one value per element, initially 0.
    fn vectors(&self) -> &'static [&'static str];

    /// Applies one update to elements that share a weight decay. `state` holds their part of each
    /// state vector.
    fn update(
        &self,
        update: Update,
        parameters: &mut [f32],
        gradient: &[f32],
        state: &mut [&mut [f32]],
    );

    /// Applies one update in device memory with a dedicated kernel. Returns `None` if the rule has
    /// no kernel, in which case the update runs on the host.
    #[cfg(feature = "cube")]
    fn update_on_device(
        &self,
        _update: Update,
        _elements: DeviceUpdate<'_>,
    ) -> Option<UpdatedTensors> {
        None
    }
}
