//! A real `ClusterState` without coordinators or workers. It changes only through the commands that
//! a leader would commit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use muster_cluster::command::{
    Command, QueueCommand, SUBMISSION_RULES_VERSION, StampedCommand, Submission,
};
use muster_cluster::device::{DeviceSpec, Gpu, NumericsClass};
use muster_cluster::ids::ProcessId;
use muster_cluster::job::queue::QueueSpec;
use muster_cluster::job::spec::{
    CheckpointInterval, CheckpointSpec, MAX_STEPS, Partition, Redundancy, StopSpec, WorkersSpec,
};
use muster_cluster::job::{Capacity, JobSpec, TrainingSettings};
use muster_cluster::policy::{Policy, Team};
use muster_cluster::state::{
    ClusterState, DeviceLocation, Job, Manifest, Node, OutcomeKind, Placement, RankRecovery,
    RecoveryPlan, World,
};
use muster_cluster::{Device, Incarnation, JobName, Step, WorkerName, tree};
use muster_planner::Observed;

use super::assumptions::{GPUS_PER_MACHINE, MIN_RUN_S};

/// The planner's inputs. Devices are identified by their index in `devices`.
#[derive(Default)]
pub(super) struct ControlPlane {
    pub(super) state: ClusterState,
    pub(super) observed: Observed,
    /// The settings of each job that is submitted.
    pub(super) settings: TrainingSettings,
    devices: Vec<DeviceLocation>,
}

/// Returns the name of the job with this index. Names sort like the indices.
pub(super) fn job_name(index: usize) -> JobName {
    JobName::new(&format!("job-{index:010}")).expect("the name has only letters, digits and '-'")
}

/// Returns the index that [`job_name`] was called with.
pub(super) fn job_index(name: &JobName) -> usize {
    let index = name.as_str().trim_start_matches("job-").parse();
    index.expect("every job is named by job_name")
}

impl ControlPlane {
    /// Registers machines with 8 GPUs each or, for CPUs, with one slot each.
    pub(super) fn new(num_devices: u32, kind: DeviceSpec) -> Result<Self, String> {
        let mut plane = Self::default();
        let per_worker = if kind.is_cpu() { 1 } else { GPUS_PER_MACHINE };
        for first in (0..num_devices).step_by(per_worker as usize) {
            let host = format!("worker-{:05}", first / per_worker);
            let worker = WorkerName::new(&host).map_err(|error| error.to_string())?;
            let incarnation = Incarnation(1);
            let devices = (0..per_worker.min(num_devices - first))
                .map(|index| Device::from_cuda_index((!kind.is_cpu()).then_some(index)));
            let node = Node {
                incarnation,
                num_devices: u32::from(kind.is_cpu()),
                capacity: Some(Capacity {
                    millicpus: u64::from(per_worker) * 8_000,
                    memory_bytes: u64::from(per_worker) * (64 << 30),
                }),
                gpus: devices.clone().filter_map(Device::cuda).map(gpu).collect(),
                class: class(""),
                host,
                only_owner: None,
                labels: BTreeMap::new(),
            };
            plane.devices.extend(devices.map(|device| DeviceLocation {
                worker: worker.clone(),
                incarnation,
                device,
                extra_gpus: Vec::new(),
            }));
            plane.observed.connected.insert(worker.clone(), incarnation);
            plane.apply(Command::RegisterWorker { worker, node })?;
        }
        Ok(plane)
    }

    /// Applies a command at the time `observed.wall_ms`. A refusal is an error.
    pub(super) fn apply(&mut self, command: Command) -> Result<(), String> {
        let result = self.state.apply(StampedCommand {
            stamp_ms: self.observed.wall_ms,
            request: None,
            actor: None,
            command,
        });
        result.map(drop).map_err(|refusal| refusal.to_string())
    }

    /// Sets a policy with fair share, equal weights and these quotas.
    pub(super) fn set_teams(&mut self, quotas: &BTreeMap<&str, u32>) -> Result<(), String> {
        let mut policy = Policy {
            text: Some(String::new()),
            fair_share: true,
            min_run_ms: MIN_RUN_S * 1000,
            ..Policy::default()
        };
        for (name, &quota) in quotas {
            let team = Team {
                quota,
                ..Team::default()
            };
            policy.teams.insert((*name).to_owned(), team);
        }
        self.apply(Command::Queue(QueueCommand::SetPolicy(Arc::new(policy))))
    }

    /// Submits a job that runs on `min` to `max` devices.
    pub(super) fn submit(
        &mut self,
        index: usize,
        (min, max): (u32, u32),
        device: DeviceSpec,
        queue: QueueSpec,
    ) -> Result<(), String> {
        let spec = JobSpec {
            name: job_name(index),
            owner: queue.team.clone().unwrap_or_default(),
            num_shards: max,
            stop: StopSpec::Steps(MAX_STEPS),
            workers: WorkersSpec {
                min,
                max,
                spares: 0,
                redundancy: Redundancy::Full,
                partition: Partition::Unpartitioned,
                device,
            },
            checkpoint: CheckpointSpec {
                folder: None,
                every: Some(CheckpointInterval::Steps(MAX_STEPS)),
                keep: 1,
                keep_every: None,
            },
            restarts: None,
            queue,
            work: self.settings.clone(),
        };
        let submission = Submission {
            rules_version: SUBMISSION_RULES_VERSION,
            ..Submission::default()
        };
        let spec = Some(Box::new(spec));
        self.apply(Command::Submit { submission, spec })
    }

    pub(super) fn job(&self, index: usize) -> Result<&Job, String> {
        let job = self.state.jobs.get(&job_name(index)).map(Arc::as_ref);
        job.ok_or_else(|| format!("job {index} does not exist"))
    }

    /// Starts a job's next world: its ranks except `leaving`, followed by new ranks on `added`.
    pub(super) fn start_world(
        &mut self,
        index: usize,
        leaving: &BTreeSet<ProcessId>,
        added: &[u32],
    ) -> Result<(), String> {
        let name = job_name(index);
        let job = self.job(index)?;
        let ranks = job.world.iter().flat_map(|world| &world.ranks);
        let staying = ranks.filter(|rank| !leaving.contains(&rank.process));
        let staying = staying.map(|rank| (rank.process, rank.location.clone()));
        let locations = added.iter().map(|id| self.devices[*id as usize].clone());
        let new = (job.newest_process.0 + 1..).map(ProcessId).zip(locations);
        // A running job admits only processes that are its standbys.
        let standbys = new.clone().filter(|_| job.has_world());
        let standbys = standbys.map(|(process, location)| Command::StartStandby {
            job: name.clone(),
            process,
            location,
        });
        let mut commands: Vec<Command> = standbys.collect();
        let members: Vec<_> = staying.chain(new).collect();
        let size = members.len();
        let shards = tree::split_evenly(job.spec.num_shards, size as u32);
        let shards = shards.filter(|_| size >= job.spec.workers.min as usize);
        let shards = shards.ok_or_else(|| format!("job {index} cannot run on {size} devices"))?;
        let ranks = members.into_iter().zip(shards);
        let ranks = ranks.map(|((process, location), shards)| Placement {
            process,
            location,
            shards,
        });
        let world = World {
            history: job.history,
            generation: job.generation.next(),
            first_step: job.committed_step(),
            ranks: ranks.collect(),
            recovery: job.has_world().then(|| RecoveryPlan {
                evaluated: true,
                parts: vec![RankRecovery::default(); size],
                moves: Vec::new(),
                gather: false,
            }),
            segments: Vec::new(),
        };
        commands.push(Command::StartWorld {
            job: name,
            world,
            reason: String::new(),
            predecessor_progressed: true,
            suspect_shards: None,
            digests_variables: false,
        });
        (commands.into_iter()).try_for_each(|command| self.apply(command))
    }

    /// Commits a checkpoint of a running job.
    pub(super) fn checkpoint(&mut self, index: usize, step: Step) -> Result<(), String> {
        let job = self.job(index)?;
        if step == job.committed_step() {
            return Ok(());
        }
        let manifest = Manifest {
            history: job.history,
            generation: job.generation,
            step,
            folder: String::new(),
            files: Vec::new(),
            arena_hash: String::new(),
            optimizer_hash: String::new(),
            trace: String::new(),
            identity: String::new(),
        };
        let job = job_name(index);
        self.apply(Command::CommitManifest {
            job,
            manifest,
            keeps_previous: false,
        })
    }

    /// Reports that all ranks of a job have exited.
    pub(super) fn finish(&mut self, index: usize, kind: OutcomeKind) -> Result<(), String> {
        let job = self.job(index)?;
        self.apply(Command::Finish {
            job: job_name(index),
            generation: job.generation,
            outcome: job.outcome_at_checkpoint(kind, String::new()),
        })
    }
}

fn gpu(index: u32) -> Gpu {
    Gpu {
        index,
        name: "NVIDIA A100".to_owned(),
        memory_bytes: 80 << 30,
        uuid: format!("GPU-{index}"),
        class: class("NVIDIA A100"),
        is_for_programs_only: false,
        fault: None,
    }
}

/// Returns a numerics class with digests of the real length, because the planner compares them.
fn class(gpu: &str) -> NumericsClass {
    NumericsClass {
        build: "b".repeat(64),
        canary: "c".repeat(64),
        libc: "glibc 2.36".to_owned(),
        cpu: "avx2 fma".to_owned(),
        gpu: gpu.to_owned(),
    }
}
