//! Protobuf conversions of the resource requests of jobs and the capacity of workers.

use muster_cluster::job::resources::MAX_GPUS_PER_PROCESS;
use muster_cluster::job::{Capacity, Resources};

use super::error::{BadMessage, invalid};
use super::values::worker_name;
use crate::v1;

/// Returns `None` for a job without requests or restrictions.
#[must_use]
pub fn resources_to_proto(resources: &Resources) -> Option<v1::Resources> {
    (*resources != Resources::default()).then(|| v1::Resources {
        millicpus: resources.millicpus,
        memory_bytes: resources.memory_bytes,
        gpus: resources.gpus,
        single_machine: resources.single_machine,
        per_node: resources.per_node,
        exclude: resources.exclude.iter().map(ToString::to_string).collect(),
    })
}

/// Converts a message to a job's requests.
///
/// # Errors
/// Returns an error if a worker's name or the number of GPUs is invalid.
pub fn resources_from_proto(message: &v1::Resources) -> Result<Resources, BadMessage> {
    if let Some(gpus) = message.gpus.filter(|gpus| *gpus > MAX_GPUS_PER_PROCESS) {
        return Err(invalid("job", format!("{gpus} GPUs per process")));
    }
    let exclude = message.exclude.iter().map(|name| worker_name(name));
    Ok(Resources {
        millicpus: message.millicpus,
        memory_bytes: message.memory_bytes,
        gpus: message.gpus,
        single_machine: message.single_machine,
        per_node: message.per_node,
        exclude: exclude.collect::<Result<_, _>>()?,
    })
}

impl v1::Job {
    /// Returns the job's requests and restrictions, if it has any.
    #[must_use]
    pub fn resources(&self) -> Option<&v1::Resources> {
        self.queue.as_ref()?.resources.as_ref()
    }
}

impl From<Capacity> for v1::Capacity {
    fn from(capacity: Capacity) -> Self {
        Self {
            millicpus: capacity.millicpus,
            memory_bytes: capacity.memory_bytes,
        }
    }
}

impl From<v1::Capacity> for Capacity {
    fn from(message: v1::Capacity) -> Self {
        Self {
            millicpus: message.millicpus,
            memory_bytes: message.memory_bytes,
        }
    }
}
