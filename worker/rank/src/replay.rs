//! Recomputes steps of a job without a coordinator, a worker or other ranks, and so without time
//! limits. `single` computes all shards with one trainer, and `group` runs one replica group.
//!
//! A program runs as a rank other than the first, so that it skips the job's side effects. It is
//! killed after the last step, so the code after its loop does not run.

mod error;
mod group;
mod recorder;
mod single;

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

use muster_cluster::job::secrets::is_digest;
use muster_cluster::job::spec::{Partition, Redundancy};
use muster_cluster::job::{JobSpec, keys};
use muster_cluster::segments::optimizer_hash;
use muster_program::input_record::RecordPlan;
use muster_program::jobs::ProgramSpec;
use muster_program::snapshot::{FILES_DIR, SharedSnapshot, read_index};
use muster_proto::{convert, frame, v1};
use muster_rank_engine::RankError;
use muster_trainer::Dataset;
use muster_trainer::checkpoint::{self, Bytes, FileKind, FileRef};
use muster_trainer::recipe::Recipe;
use serde::{Deserialize, Serialize};

use crate::checkpoints::folder_of;
use crate::devices::PreparedDevice;
use crate::prepare::{Build, Job, attach_program, build_model, start_program};
use crate::{code, environment, image};
use error::failed;
pub use recorder::DIFF_PLAN_ENV_VAR;

const HOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The steps to recompute.
#[derive(Debug, Serialize, Deserialize)]
pub struct Plan {
    /// A framed `Assignment` with the job, the checkpoint, the device and its numerics class.
    pub assignment: Vec<u8>,
    /// The last step to compute, counting from 1.
    pub step: u64,
    /// The directory of the program's unpacked snapshot.
    pub code: Option<PathBuf>,
    /// Environment variables that take precedence over the job's.
    pub variables: Vec<(String, String)>,
    /// The folder that receives a checkpoint of the last step.
    pub checkpoint_folder: Option<PathBuf>,
}

/// The results of a recomputed step.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StepResult {
    /// The number of the step, counting from 1.
    pub step: u64,
    /// The mean loss, if it was logged and is finite.
    pub loss: Option<f64>,
    /// The digest of the reduced gradient; empty with an older Python package.
    pub grad_digest: String,
    /// The digest of the step's samples.
    pub sample_digest: String,
    /// The number of steps that the job would run with these settings.
    pub total_steps: u64,
}

/// The progress of a replay.
#[derive(Debug, Serialize, Deserialize)]
pub enum Report {
    /// A step was applied.
    Step(StepResult),
    /// The sample indices of the last step, by shard.
    Samples(Vec<Vec<u64>>),
    /// The framed `Manifest` of the checkpoint that was written.
    Checkpoint(Vec<u8>),
    /// The plan is complete.
    Done,
    /// The replay cannot continue, for this reason.
    Failed(String),
}

/// Carries out a plan. The last report is [`Report::Done`] or [`Report::Failed`].
pub fn run(plan: &Plan, build: Build, report: &mut dyn FnMut(Report)) {
    let last = match replay(plan, build, report) {
        Ok(()) => Report::Done,
        Err(
            RankError::Failed(message)
            | RankError::Fault(message)
            | RankError::GpuFault(message)
            | RankError::HostUnusable(message)
            | RankError::Program { message, .. },
        ) => Report::Failed(message),
        Err(other) => Report::Failed(format!("{other:?}")),
    };
    report(last);
}

fn replay(plan: &Plan, build: Build, report: &mut dyn FnMut(Report)) -> Result<(), RankError> {
    let assignment = frame::read(&mut &plan.assignment[..]).map_err(failed)?;
    let assignment = v1::Assignment {
        generation: 1,
        rank: 1,
        // An adapter then keeps the choices that the job has recorded, such as its `ckpt_path`.
        committed_step: plan.step,
        detect_ms: u32::MAX.into(),
        ..assignment.unwrap_or_default()
    };
    let spec = convert::job_from_proto(assignment.job_spec.clone().unwrap_or_default());
    let mut spec = spec.map_err(failed)?;
    // These settings only distribute the state.
    spec.workers.partition = Partition::Unpartitioned;
    spec.workers.redundancy = Redundancy::Full;
    spec.work.table.remove(keys::program::STATE_LOCATION);
    spec.work.table.remove(keys::train::AUDIT_EVERY);
    // A running job may delete the checkpoint while the program starts.
    let files = assignment
        .source
        .as_ref()
        .map_or(Ok(Vec::new()), map_files)?;
    let job = match ProgramSpec::from_table(spec.table()).map_err(failed)? {
        Some(mut program) => {
            prepare_program(&mut program, plan, &assignment)?;
            if let Some(groups) = spec.groups() {
                let group = group::Group::launch(&assignment, &spec, &program, groups.size)?;
                return group.replay(plan, files, &spec, report);
            }
            Job::Program(program)
        }
        None => {
            let mut recipe = Recipe::from_spec(&spec).map_err(failed)?;
            muster_trainer::inputs::download_urls(&mut recipe).map_err(failed)?;
            Dataset::check_file(&recipe.data).map_err(failed)?;
            Job::Model(recipe)
        }
    };
    let class = assignment.class.clone().unwrap_or_default().into();
    let recipe = match &job {
        Job::Model(recipe) => Some(recipe),
        Job::Program(_) => None,
    };
    let _device = PreparedDevice::new(&assignment, build, &class, HOST, (&spec, recipe))?;
    let (train, mut trainer) = match job {
        Job::Model(recipe) => build_model(&assignment, build, &spec, &recipe)?,
        Job::Program(program) => {
            attach_program(start_program(&assignment, &spec, program)?, &spec, HOST)?
        }
    };
    single::restore(&mut *trainer, assignment.source.as_ref(), files)?;
    single::replay(&mut *trainer, &train, plan, &spec, report)
}

/// Makes a program run the job's code in the job's environment.
fn prepare_program(
    program: &mut ProgramSpec,
    plan: &Plan,
    assignment: &v1::Assignment,
) -> Result<(), RankError> {
    // A cluster does not reveal secrets, so the program inherits the user's own.
    program.variables.retain(|(_, value)| !is_digest(value));
    program.preload = Some(Vec::new());
    program.plan.record = RecordPlan::default();
    match &plan.code {
        Some(root) if program.folder.is_dir() => {
            let snapshot = SharedSnapshot {
                root: root.clone(),
                folder: program.folder.clone(),
                index: read_index(root).map_err(failed)?,
            };
            program.plan.snapshot = Some(snapshot.plan_with_configs(&program.command));
        }
        Some(root) if root.join(FILES_DIR).is_dir() => code::move_to(program, root.join(FILES_DIR)),
        _ => {}
    }
    program.variables.extend(plan.variables.iter().cloned());
    let folder = program.folder.clone();
    environment::activate(program, &folder, assignment)?;
    image::activate(None, program, assignment)
}

/// Maps the files of a checkpoint into memory, and verifies their hashes.
fn map_files(source: &v1::Manifest) -> Result<Vec<Bytes>, RankError> {
    let map =
        |file: FileRef| checkpoint::map_verified(folder_of(source), &file, &[]).map_err(failed);
    source
        .files
        .iter()
        .cloned()
        .map(FileRef::from)
        .map(map)
        .collect()
}

/// Writes the files of the checkpoint that `part` describes.
fn write_checkpoint<'a>(
    spec: &JobSpec,
    part: v1::CheckpointPart,
    files: impl Iterator<Item = (FileKind, checkpoint::File<'a>)>,
) -> Result<Report, RankError> {
    let folder = Path::new(&part.folder);
    let step = muster_cluster::Step(part.step);
    let mut written = Vec::new();
    for (kind, file) in files {
        let file = checkpoint::publish(folder, step, kind, &file).map_err(failed)?;
        written.push(v1::FileRef::from(&file));
    }
    let digests = part.segment_digests.values();
    let digests: Vec<[u8; 32]> = digests.filter_map(|it| it[..].try_into().ok()).collect();
    Ok(Report::Checkpoint(frame::encode(&v1::Manifest {
        step: part.step,
        folder: part.folder,
        files: written,
        arena_hash: part.arena_hash,
        optimizer_hash: optimizer_hash(&digests),
        trace: part.trace,
        identity: spec.work.identity.clone(),
        ..v1::Manifest::default()
    })))
}
