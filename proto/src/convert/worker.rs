//! Protobuf conversions of a worker's registration, its GPUs and their numerics classes.

use muster_cluster::device::{Gpu, NumericsClass};
use muster_cluster::ids::{Incarnation, WorkerName};
use muster_cluster::state::{AutoDrain, Node};

use super::error::BadMessage;
use super::queue::labels_from_proto;
use crate::v1;

/// Converts a worker's registration to a message.
#[must_use]
pub fn register(worker: &WorkerName, node: &Node) -> v1::RegisterWorker {
    v1::RegisterWorker {
        worker: worker.to_string(),
        incarnation: node.incarnation.0,
        num_devices: node.num_devices,
        capacity: node.capacity.map(Into::into),
        class: Some((&node.class).into()),
        host: node.host.clone(),
        gpus: node.gpus.iter().map(Into::into).collect(),
        only_owner: node.only_owner.clone(),
        labels: node.labels.clone(),
    }
}

/// Converts a registration message to a node.
///
/// # Errors
/// Returns an error if a numerics class is missing or two GPUs have the same index.
pub fn node(message: v1::RegisterWorker) -> Result<Node, BadMessage> {
    let mut gpus = message
        .gpus
        .into_iter()
        .map(gpu_from_proto)
        .collect::<Result<Vec<_>, _>>()?;
    gpus.sort_by_key(|gpu| gpu.index);
    if let Some(duplicate) = gpus.windows(2).find(|pair| pair[0].index == pair[1].index) {
        return Err(BadMessage::Invalid {
            field: "worker",
            reason: format!("two GPUs have index {}", duplicate[0].index),
        });
    }
    Ok(Node {
        incarnation: Incarnation(message.incarnation),
        num_devices: message.num_devices,
        capacity: message.capacity.map(Into::into),
        class: message
            .class
            .ok_or(BadMessage::Missing("numerics class"))?
            .into(),
        gpus,
        host: message.host,
        only_owner: message.only_owner,
        labels: labels_from_proto(message.labels)?,
    })
}

impl From<&Gpu> for v1::Gpu {
    fn from(gpu: &Gpu) -> Self {
        Self {
            index: gpu.index,
            name: gpu.name.clone(),
            memory_bytes: gpu.memory_bytes,
            uuid: gpu.uuid.clone(),
            class: Some((&gpu.class).into()),
            programs_only: gpu.is_for_programs_only,
            fault: gpu.fault.clone().unwrap_or_default(),
        }
    }
}

/// Converts a message to a GPU. The numerics class must name a GPU model, or the class would be
/// mistaken for that of a CPU.
fn gpu_from_proto(message: v1::Gpu) -> Result<Gpu, BadMessage> {
    let class = message.class.filter(|class| !class.gpu.is_empty());
    Ok(Gpu {
        index: message.index,
        name: message.name,
        memory_bytes: message.memory_bytes,
        uuid: message.uuid,
        class: class
            .ok_or(BadMessage::Missing("GPU numerics class"))?
            .into(),
        is_for_programs_only: message.programs_only,
        fault: Some(message.fault).filter(|fault| !fault.is_empty()),
    })
}

impl From<&NumericsClass> for v1::NumericsClass {
    fn from(class: &NumericsClass) -> Self {
        let NumericsClass {
            build,
            canary,
            libc,
            cpu,
            gpu,
        } = class.clone();
        Self {
            build,
            canary,
            libc,
            cpu,
            gpu,
        }
    }
}

impl From<v1::NumericsClass> for NumericsClass {
    fn from(message: v1::NumericsClass) -> Self {
        let v1::NumericsClass {
            build,
            canary,
            libc,
            cpu,
            gpu,
        } = message;
        Self {
            build,
            canary,
            libc,
            cpu,
            gpu,
        }
    }
}

impl From<&AutoDrain> for v1::AutoDrain {
    fn from(drain: &AutoDrain) -> Self {
        let AutoDrain { owner, reason } = drain.clone();
        Self { owner, reason }
    }
}

impl From<v1::AutoDrain> for AutoDrain {
    fn from(v1::AutoDrain { owner, reason }: v1::AutoDrain) -> Self {
        Self { owner, reason }
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    fn class(gpu: &str) -> NumericsClass {
        NumericsClass {
            build: "b1".to_owned(),
            gpu: gpu.to_owned(),
            ..NumericsClass::default()
        }
    }

    fn with_gpus(indices: &[u32]) -> Node {
        let gpu = |index: &u32| Gpu {
            index: *index,
            name: "NVIDIA H200".to_owned(),
            memory_bytes: 141 << 30,
            uuid: format!("GPU-{index}"),
            class: class("NVIDIA H200"),
            is_for_programs_only: *index == 0,
            fault: (*index == 2).then(|| "Xid 79".to_owned()),
        };
        Node {
            incarnation: Incarnation(7),
            num_devices: 2,
            capacity: None,
            class: class(""),
            gpus: indices.iter().map(gpu).collect(),
            host: "10.0.0.2".to_owned(),
            only_owner: None,
            labels: Default::default(),
        }
    }

    #[test]
    fn worker_with_gpus_round_trips() {
        let worker = WorkerName::new("w1").unwrap();
        let original = with_gpus(&[0, 2]);
        let bytes = register(&worker, &original).encode_to_vec();
        let decoded = v1::RegisterWorker::decode(&bytes[..]).unwrap();
        assert_eq!(node(decoded), Ok(original));
    }

    #[test]
    fn gpus_with_duplicate_index_or_cpu_class_are_rejected() {
        let worker = WorkerName::new("w1").unwrap();
        let duplicate = node(register(&worker, &with_gpus(&[3, 0, 3])));
        let error = duplicate.unwrap_err().to_string();
        assert!(error.contains("two GPUs have index 3"), "{error}");
        let mut classless = register(&worker, &with_gpus(&[0]));
        classless.gpus[0].class = Some((&class("")).into());
        assert!(node(classless).is_err());
    }

    #[test]
    fn gpu_from_older_build_is_healthy_and_runs_every_job() {
        // The encoding from release 2: index 1, and a class whose `gpu` is "H".
        let bytes = [0x08, 1, 0x2a, 3, 0x2a, 1, b'H'];
        let gpu = gpu_from_proto(v1::Gpu::decode(&bytes[..]).unwrap()).unwrap();
        assert_eq!((gpu.is_for_programs_only, gpu.fault), (false, None));
    }

    #[test]
    fn worker_from_older_build_has_no_gpus() {
        // The encoding from builds without GPU support: name, incarnation 7, 2 devices, class and
        // host.
        let mut bytes = vec![
            0x0a, 2, b'w', b'1', 0x10, 7, 0x18, 2, 0x22, 4, 0x0a, 2, b'b', b'1',
        ];
        bytes.extend([0x2a, 8]);
        bytes.extend(b"10.0.0.2");
        let decoded = v1::RegisterWorker::decode(&bytes[..]).unwrap();
        assert_eq!(node(decoded), Ok(with_gpus(&[])));
    }
}
