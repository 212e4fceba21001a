//! Takes faulty GPUs out of service. The driver reports a fault, or a rank does with its exit code.
//! The GPU stays in the worker's registration with the fault as a reason, until an operator returns
//! it to service or the daemon restarts.

use muster_cluster::device::{Device, GPU_FAULT_EXIT_CODE};
use muster_proto::v1;
use muster_worker_core::agent::process_key;

use super::{EventLoop, ToCoordinator};

/// The maximum length of a fault's description, which the coordinators store.
const MAX_FAULT_CHARS: usize = 300;

impl EventLoop {
    /// Marks a GPU as faulty, and kills its processes, whose results can no longer be trusted.
    pub(super) fn on_gpu_fault(&mut self, index: u32, fault: String) {
        if self.registration.gpu_faults.contains_key(&index) {
            return;
        }
        tracing::error!(
            "GPU {index} is faulty and out of service: {fault}; after a repair, restart this \
             worker or run `muster drain --undo` for it"
        );
        self.registration.gpu_faults.insert(index, fault);
        self.report_gpu_faults();
        // The GPU of an adopted process may be unknown. The coordinator ends such a process, and
        // one with several GPUs.
        let processes = self.processes.values();
        for process in processes.filter(|process| process.gpus == [index]) {
            process.kill.cancel();
        }
    }

    /// Returns all GPUs to service.
    pub(super) fn clear_gpu_faults(&mut self) {
        for index in std::mem::take(&mut self.registration.gpu_faults).keys() {
            tracing::info!("GPU {index} is back in service");
        }
        self.report_gpu_faults();
    }

    /// Records the fault that an exit code reports. If the process's GPU is faulty, gives that as
    /// the reason for the exit.
    pub(super) fn attribute_to_gpu(&mut self, exited: &mut v1::RankExited) {
        let key = exited.key.as_ref().map(process_key);
        let process = key.and_then(|key| self.processes.get(&key));
        let Some(&[index]) = process.map(|process| process.gpus.as_slice()) else {
            return;
        };
        if exited.exit_code == u32::from(GPU_FAULT_EXIT_CODE) {
            let mut lines = exited.log_tail.lines().rev();
            let fault = lines.find_map(|line| Some(line.split_once("error: ")?.1));
            let fault = fault.unwrap_or("a rank reported a hardware error");
            self.on_gpu_fault(index, fault.chars().take(MAX_FAULT_CHARS).collect());
        }
        if let Some(reason) = self.gpu_fault_reason(index) {
            exited.reason = reason;
            exited.log_tail.clear();
        }
    }

    /// Returns the reason why no process can run on a GPU, if it is faulty.
    pub(super) fn gpu_fault_reason(&self, index: u32) -> Option<String> {
        let fault = self.registration.gpu_faults.get(&index)?;
        Some(format!("{} is faulty: {fault}", Device::Cuda(index)))
    }

    fn report_gpu_faults(&self) {
        // Without a stream, the next registration includes the faults.
        if let Some(control) = &self.control {
            let faults = self.registration.gpu_faults.clone();
            let _ = control.send(ToCoordinator::GpuFaults(v1::GpuFaults { faults }));
        }
    }
}
