//! Checks that every device has at most one process, and that the ranks of a job's world get the
//! kind of device that the job requests.

use std::collections::BTreeSet;

use muster_cluster::command::Command;
use muster_cluster::device::{Device, DeviceSpec};
use muster_cluster::ids::{Incarnation, RankId, WorkerName};
use muster_cluster::state::{DeviceLocation, Job, World};
use proptest::prelude::*;

use super::Cluster;
use crate::ObservedWorld;

impl Cluster {
    /// Checks the device assignments after a command that starts ranks or a standby (a process that
    /// waits to join).
    pub(super) fn check_devices(&self, command: &Command) -> Result<(), TestCaseError> {
        if !matches!(
            command,
            Command::StartWorld { .. } | Command::StartStandby { .. }
        ) {
            return Ok(());
        }
        for (worker, node) in &self.state.nodes {
            let jobs = self.state.jobs.iter();
            let devices = jobs.flat_map(|(name, job)| {
                let observations = self.observed.worlds.get(name);
                live_devices(job, observations, worker, node.incarnation)
            });
            let mut num_slots = 0;
            let mut gpus = BTreeSet::new();
            for device in devices {
                match device {
                    Device::Cpu => num_slots += 1,
                    Device::Cuda(index) => {
                        prop_assert!(gpus.insert(index), "{worker} has two processes on {device}");
                        prop_assert!(
                            node.numerics_class(device).is_some(),
                            "{worker} has no {device}"
                        );
                    }
                }
            }
            let num_devices = node.num_devices as usize;
            prop_assert!(
                num_slots <= num_devices,
                "{worker} runs {num_slots} CPU processes"
            );
        }
        Ok(())
    }

    /// Checks that a world never mixes device kinds, and that a world of new processes has the
    /// requested kind.
    pub(super) fn check_kind(&self, job_state: &Job, world: &World) -> Result<(), TestCaseError> {
        let is_gpu = |device: Device| device.cuda().is_some();
        let first = world.ranks[0].location.device;
        for rank in &world.ranks {
            let device = rank.location.device;
            prop_assert_eq!(is_gpu(device), is_gpu(first));
            if world.recovery.is_some() {
                continue;
            }
            let fits = match job_state.spec.workers.device {
                DeviceSpec::Cpu => device == Device::Cpu,
                DeviceSpec::Cuda(None) => is_gpu(device),
                DeviceSpec::Cuda(Some(index)) => device == Device::Cuda(index),
                DeviceSpec::Auto => true,
            };
            prop_assert!(fits, "{device} is not the kind that the job requested");
        }
        Ok(())
    }

    /// Checks that a standby has the same build and kind of device as the job's ranks.
    pub(super) fn check_location(
        &self,
        job_state: &Job,
        location: &DeviceLocation,
    ) -> Result<(), TestCaseError> {
        let node = &self.state.nodes[&location.worker];
        let class = job_state
            .ledger
            .last()
            .and_then(|entry| entry.class.as_ref());
        prop_assert_eq!(node.numerics_class(location.device), class);
        Ok(())
    }
}

/// Returns the devices that a job's live processes occupy in the `current` run of a worker daemon.
pub(super) fn live_devices(
    job: &Job,
    observations: Option<&ObservedWorld>,
    worker: &WorkerName,
    current: Incarnation,
) -> Vec<Device> {
    let observations =
        observations.filter(|observations| observations.generation == job.generation);
    let is_gone = |rank| {
        observations.is_some_and(|observations| observations.exits.contains_key(&RankId(rank)))
    };
    let ranks = (0u32..).zip(job.world.iter().flat_map(|world| &world.ranks));
    let ranks = ranks.filter(|(rank, _)| !is_gone(*rank));
    let ranks = ranks.map(|(_, rank)| &rank.location);
    let locations = ranks.chain(job.standbys.values());
    locations
        .filter(|location| (&location.worker, location.incarnation) == (worker, current))
        .flat_map(DeviceLocation::devices)
        .collect()
}
