//! The offer of a machine, and the number of a job's ranks that fit into it.

use muster_cluster::device::{DeviceSpec, NumericsClass};
use muster_cluster::job::Resources;
use muster_cluster::job::queue::Labels;
use muster_cluster::quantity::{format_cpus, format_memory};

/// The devices, CPUs and memory of a machine, or the part of them that is free.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shape {
    /// The number of ranks that can run on the CPU.
    pub num_slots: u32,
    pub num_gpus: u32,
    pub gpu_model: String,
    pub millicpus: u64,
    pub memory_bytes: u64,
    pub labels: Labels,
    /// The classes of the devices; empty until the machine's worker has joined.
    pub classes: Vec<NumericsClass>,
}

/// The requirements of each rank of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Needs {
    pub device: DeviceSpec,
    /// Text that the GPU's model must contain, ignoring case.
    pub gpu_model: String,
    pub labels: Labels,
    pub resources: Resources,
    /// The class of the job's live ranks.
    pub class: Option<NumericsClass>,
}

impl Needs {
    /// Replaces `auto` by the kind of device that the job would use on such a machine.
    pub(crate) fn on(&self, shape: &Shape) -> Self {
        let device = match self.device {
            DeviceSpec::Auto if shape.num_gpus == 0 => DeviceSpec::Cpu,
            DeviceSpec::Auto => DeviceSpec::Cuda(None),
            device => device,
        };
        Self {
            device,
            ..self.clone()
        }
    }
}

impl Shape {
    /// Returns the number of ranks that fit, or else the unmet requirement in a pool's keys.
    pub(crate) fn fit(&self, needs: &Needs) -> Result<u32, String> {
        let num_devices = needs.resources.devices_per_process();
        let num_ranks = match needs.device {
            DeviceSpec::Cpu if self.num_slots == 0 => return Err("devices = 1".to_owned()),
            DeviceSpec::Cpu => self.num_slots,
            DeviceSpec::Cuda(Some(index)) if index < self.num_gpus => 1,
            DeviceSpec::Cuda(Some(index)) => return Err(format!("a GPU with index {index}")),
            _ if self.num_gpus < num_devices => return Err(format!("gpus = {num_devices}")),
            _ => self.num_gpus / num_devices,
        };
        if !self
            .gpu_model
            .to_lowercase()
            .contains(&needs.gpu_model.to_lowercase())
        {
            return Err(format!("gpu_model = {:?}", needs.gpu_model));
        }
        for (key, value) in &needs.labels {
            if self.labels.get(key) != Some(value) {
                return Err(format!("labels = {{ {key:?} = {value:?} }}"));
            }
        }
        if let Some(class) = &needs.class
            && !self.classes.is_empty()
            && !self.classes.contains(class)
        {
            return Err("the numerics class of its other ranks".to_owned());
        }
        let request = needs.resources.per_process();
        let by_cpus = self.millicpus.checked_div(request.millicpus);
        let by_memory = self.memory_bytes.checked_div(request.memory_bytes);
        if by_cpus == Some(0) {
            return Err(format!("cpus = {}", format_cpus(request.millicpus)));
        }
        if by_memory == Some(0) {
            return Err(format!(
                "memory = {:?}",
                format_memory(request.memory_bytes)
            ));
        }
        let by_node = needs.resources.per_node.then_some(1);
        let limits = by_cpus.into_iter().chain(by_memory).chain(by_node);
        Ok(limits.fold(num_ranks.into(), u64::min) as u32)
    }

    /// Subtracts ranks that fit.
    pub(crate) fn take(&mut self, needs: &Needs, num_ranks: u32) {
        if needs.device.is_cpu() {
            self.num_slots -= num_ranks;
        } else {
            self.num_gpus = self
                .num_gpus
                .saturating_sub(num_ranks * needs.resources.devices_per_process());
        }
        let request = needs.resources.per_process();
        self.millicpus -= request.millicpus * u64::from(num_ranks);
        self.memory_bytes -= request.memory_bytes * u64::from(num_ranks);
    }
}
