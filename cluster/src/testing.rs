//! Fixtures for the tests of this crate and of `muster-planner`: jobs, workers and checkpoints.

use std::collections::BTreeMap;

use muster_cluster::command::{Command, SUBMISSION_RULES_VERSION, Submission};
use muster_cluster::device::{Device, DeviceSpec, Gpu, NumericsClass};
use muster_cluster::ids::{Generation, History, Incarnation, JobName, ProcessId, Step, WorkerName};
use muster_cluster::job::queue::{Condition, QueueSpec, parse_label, parse_time_limit_ms};
use muster_cluster::job::spec::{
    CheckpointInterval, CheckpointSpec, Partition, Redundancy, StopSpec, WorkersSpec,
};
use muster_cluster::job::table::identity;
use muster_cluster::job::{Affects, JobSpec, Table, TrainingSettings};
use muster_cluster::quantity::{parse_memory_bytes, parse_millicpus};
use muster_cluster::state::{DeviceLocation, Manifest, Node, Outcome, OutcomeKind, Placement};
use muster_cluster::tree::IndexRange;

/// Returns a small job with eight logical shards. `overrides` are settings such as `workers.max=2`.
/// Unknown keys go into the table of training settings, which is opaque to the control plane.
pub(crate) fn spec(name: &str, overrides: &[&str]) -> JobSpec {
    let mut spec = JobSpec {
        name: job(name),
        owner: String::new(),
        num_shards: 8,
        stop: StopSpec::Steps(1000),
        workers: WorkersSpec {
            min: 1,
            max: 8,
            spares: 0,
            redundancy: Redundancy::Full,
            partition: Partition::Unpartitioned,
            device: DeviceSpec::Cpu,
        },
        checkpoint: CheckpointSpec {
            folder: None,
            every: Some(CheckpointInterval::Steps(100)),
            keep: 2,
            keep_every: None,
        },
        restarts: None,
        queue: QueueSpec::default(),
        work: TrainingSettings::default(),
    };
    let table = &mut spec.work.table;
    table.set("model.width", 8, Affects::State);
    table.set("train.seed", 0, Affects::State);
    table.set("train.steps", 1000, Affects::StopOrReports);
    table.set("optimizer.learning_rate", 0.1, Affects::Steps);
    for setting in overrides {
        let (key, value) = setting.split_once('=').unwrap();
        let value = value.trim_matches(['"', '\'']);
        match key {
            "workers.min" => spec.workers.min = value.parse().unwrap(),
            "workers.max" => spec.workers.max = value.parse().unwrap(),
            "workers.spares" => spec.workers.spares = value.parse().unwrap(),
            "workers.redundancy" => spec.workers.redundancy = value.parse().unwrap(),
            "workers.partition" => spec.workers.partition = value.parse().unwrap(),
            "program.restarts" => spec.restarts = Some(value.parse().unwrap()),
            "workers.device" => spec.workers.device = value.parse().unwrap(),
            "shards" => spec.num_shards = value.parse().unwrap(),
            "user" => spec.owner = value.to_owned(),
            "priority" => {
                spec.queue.priority = value.parse().unwrap();
                spec.queue.resets_priority = value == "0";
            }
            "team" => spec.queue.team = Some(value.to_owned()),
            "time_limit" => spec.queue.time_limit_ms = Some(parse_time_limit_ms(value).unwrap()),
            "after" => spec.queue.after.extend([(job(value), Condition::Success)]),
            "after_failure" => spec.queue.after.extend([(job(value), Condition::Failure)]),
            "after_any" => spec.queue.after.extend([(job(value), Condition::Any)]),
            "label" => spec.queue.labels.extend([parse_label(value).unwrap()]),
            "gpu_model" => spec.queue.gpu_model = Some(value.to_owned()),
            "cpus" => spec.queue.resources.millicpus = Some(parse_millicpus(value).unwrap()),
            "memory" => {
                spec.queue.resources.memory_bytes = Some(parse_memory_bytes(value).unwrap());
            }
            "gpus" => {
                spec.queue.resources.gpus = Some(value.parse().unwrap());
                spec.workers.device = DeviceSpec::Cuda(None);
            }
            "single_machine" => spec.queue.resources.single_machine = value.parse().unwrap(),
            "per_node" => spec.queue.resources.per_node = value.parse().unwrap(),
            "exclude" => spec.queue.resources.exclude.extend([worker(value)]),
            "hold" => spec.queue.starts_held = value.parse().unwrap(),
            "array" => spec.queue.array = Some(job(value)),
            "array_limit" => spec.queue.array_limit = Some(value.parse().unwrap()),
            "workers.encrypt"
            | "program.group_size"
            | "program.shadows"
            | "program.elastic_group" => spec.work.table.set(key, value, Affects::Nothing),
            "checkpoint.every" => spec.checkpoint.every = value.parse().ok(),
            "checkpoint.folder" => spec.checkpoint.folder = Some(value.into()),
            "model.width" | "train.seed" => spec.work.table.set(key, value, Affects::State),
            "train.steps" => {
                spec.stop = StopSpec::Steps(value.parse().unwrap());
                spec.work.table.set(key, value, Affects::StopOrReports);
            }
            _ => spec.work.table.set(key, value, Affects::Steps),
        }
    }
    spec.work.identity = table_identity(spec.table());
    spec
}

/// Returns the job's identity: a hash of its settings without the stop condition, which does not
/// affect the result of any step.
fn table_identity(table: &Table) -> String {
    let keys = table.iter();
    let keys = keys.filter(|(_, entry)| matches!(entry.affects, Affects::State | Affects::Steps));
    let texts = keys.map(|(key, entry)| (key, entry.text.as_str()));
    identity(&texts.collect())
}

/// Returns the command that submits a small job.
pub(crate) fn submit(name: &str, overrides: &[&str]) -> Command {
    submit_with(name, overrides, |_| {})
}

/// Like [`submit`], but lets `change` modify the submission.
pub(crate) fn submit_with(
    name: &str,
    overrides: &[&str],
    change: impl FnOnce(&mut Submission),
) -> Command {
    let mut submission = Submission {
        rules_version: SUBMISSION_RULES_VERSION,
        ..Submission::default()
    };
    change(&mut submission);
    let spec = Some(Box::new(spec(name, overrides)));
    Command::Submit { submission, spec }
}

pub(crate) fn job(name: &str) -> JobName {
    JobName::new(name).unwrap()
}

pub(crate) fn worker(name: &str) -> WorkerName {
    WorkerName::new(name).unwrap()
}

/// Returns a rank on a CPU slot of a worker that has never restarted.
pub(crate) fn placement(process: ProcessId, worker_name: &str, shards: IndexRange) -> Placement {
    Placement {
        process,
        location: location(worker_name),
        shards,
    }
}

/// Returns a CPU slot of a worker that has never restarted.
pub(crate) fn location(worker_name: &str) -> DeviceLocation {
    DeviceLocation {
        worker: worker(worker_name),
        incarnation: Incarnation(1),
        device: Device::Cpu,
        extra_gpus: Vec::new(),
    }
}

/// Returns a worker whose numerics class (its build and kind of hardware) is determined by `build`.
pub(crate) fn node(incarnation: u64, num_devices: u32, build: &str) -> Node {
    Node {
        incarnation: Incarnation(incarnation),
        num_devices,
        capacity: None,
        gpus: Vec::new(),
        class: NumericsClass {
            build: build.to_owned(),
            ..NumericsClass::default()
        },
        host: "127.0.0.1".to_owned(),
        only_owner: None,
        labels: BTreeMap::new(),
    }
}

/// Returns GPUs indexed from 0. GPUs with the same `model` and `build` share a numerics class.
pub(crate) fn gpus(number: u32, model: &str, build: &str) -> Vec<Gpu> {
    let gpu = |index| Gpu {
        index,
        name: model.to_owned(),
        memory_bytes: 80 << 30,
        uuid: format!("GPU-{index}"),
        class: NumericsClass {
            build: build.to_owned(),
            gpu: model.to_owned(),
            ..NumericsClass::default()
        },
        is_for_programs_only: false,
        fault: None,
    };
    (0..number).map(gpu).collect()
}

pub(crate) fn manifest(history: History, generation: Generation, step: u64) -> Manifest {
    Manifest {
        history,
        generation,
        step: Step(step),
        folder: "/checkpoints".to_owned(),
        files: Vec::new(),
        arena_hash: format!("arena of {step}"),
        optimizer_hash: format!("optimizer of {step}"),
        trace: format!("trace of {step}"),
        identity: String::new(),
    }
}

pub(crate) fn outcome(kind: OutcomeKind, step: u64) -> Outcome {
    Outcome {
        kind,
        reason: String::new(),
        cause: None,
        step: Step(step),
        arena_hash: String::new(),
        optimizer_hash: String::new(),
        trace: String::new(),
        peak_memory_bytes: Vec::new(),
        program_failure: None,
        metrics: BTreeMap::new(),
    }
}
