//! From an assignment to a trainer. The coordinator has understood the job; a rank compares that its program,
//! its data and its checkpoint are those that are meant.

use std::io;
use std::path::Path;

use muster_cluster::device::NumericsClass;
use muster_cluster::job::JobSpec;
use muster_cluster::job::spec::Partition;
use muster_cluster::{Device, error_chain};
use muster_program::attached::Attached;
use muster_program::jobs::ProgramSpec;
use muster_proto::{convert, v1};
use muster_rank_engine::{Trouble, trouble};
use muster_trainer::checkpoint::{self, Bytes, CheckpointError, FileRef};
use muster_trainer::recipe::{NotFinitePolicy, Precision, Recipe, Recompute, Reduction, TrainSpec};
use muster_trainer::{Dataset, Learner, LearnerError, Trainer, Training};

use crate::class::OWN_PROGRAM;

/// Makes the learner of a job on the device that its rank was given.
pub type Build = fn(&Recipe, Device) -> Result<Box<dyn Learner>, LearnerError>;

/// A path that goes in circles; the kind of such an error has no stable name.
const ELOOP: i32 = 40;

fn failed(text: String) -> Trouble {
    Trouble::Failed(text)
}

/// The index of a rank's GPU in its own process, if it has one: its worker shows it that one alone where it
/// can, and says which it is then.
pub(crate) fn gpu(assignment: &v1::Assignment) -> Result<Option<u32>, Trouble> {
    let Some(index) = assignment.cuda else {
        return Ok(None);
    };
    match std::env::var("MUSTER_RANK_CUDA") {
        Ok(shown) => shown.parse().map(Some).map_err(|_| {
            let what = format!("MUSTER_RANK_CUDA is {shown:?}, the index of a GPU was expected");
            Trouble::Fault(what)
        }),
        Err(_) => Ok(Some(index)),
    }
}

/// What the ranks of a job work on, by type.
pub(crate) enum Job {
    Model(Recipe),
    Program(ProgramSpec),
}

/// The job of an assignment, where this process is of the class that the assignment is meant for.
pub(crate) fn understood(
    assignment: &v1::Assignment,
    class: &NumericsClass,
) -> Result<(JobSpec, Job), Trouble> {
    check_class(assignment, class)?;
    let Some(job) = assignment.job_spec.clone() else {
        // The job may go on where workers are of the coordinator's build.
        let what = "the coordinator runs an older build of muster than this worker: start it \
                    again with the worker's build";
        return Err(Trouble::Fault(what.to_owned()));
    };
    let spec = convert::job_from(job).map_err(|error| failed(error.to_string()))?;
    let program = ProgramSpec::of(&spec.work.table).map_err(|error| failed(error.to_string()))?;
    let job = match program {
        Some(program) => Job::Program(program),
        None => Job::Model(Recipe::of(&spec).map_err(|error| failed(error.to_string()))?),
    };
    Ok((spec, job))
}

/// The state of a job before its first step.
pub(crate) fn fresh(
    recipe: &Recipe,
    assignment: &v1::Assignment,
    build: Build,
    partition: Partition,
) -> Result<Trainer, Trouble> {
    let dataset = Dataset::load(&recipe.data).map_err(|error| failed(error_chain(&error)))?;
    let device = Device::of(gpu(assignment)?);
    let learner = build(recipe, device).map_err(|error| failed(error.to_string()))?;
    let trainer = match partition.is_divided() {
        false => Trainer::new(recipe, learner, dataset),
        true => Trainer::divided(recipe, learner, dataset),
    };
    trainer.map_err(|error| failed(error_chain(&error)))
}

/// What makes the steps of a job, as it is before the first.
pub(crate) fn build_trainer(
    assignment: &v1::Assignment,
    build: Build,
    spec: &JobSpec,
    job: Job,
) -> Result<(TrainSpec, Box<dyn Training>), Trouble> {
    match job {
        Job::Program(program) => {
            let attached = Attached::start(spec, &program, Path::new(OWN_PROGRAM));
            let attached = attached.map_err(|error| trouble(&error))?;
            Ok((train_of(spec, &attached), Box::new(attached)))
        }
        Job::Model(recipe) => {
            let trainer = fresh(&recipe, assignment, build, spec.workers.partition)?;
            let train = TrainSpec {
                evaluate_every_steps: trainer.evaluate_every(),
                ..recipe.train
            };
            Ok((train, Box::new(trainer)))
        }
    }
}

/// What ranks have to know of the steps of a program.
fn train_of(spec: &JobSpec, program: &Attached) -> TrainSpec {
    TrainSpec {
        seed: 0,
        global_batch_size: program.batch_size(),
        logical_shards: spec.num_shards,
        stop: spec.stop,
        clip_norm: None,
        not_finite: NotFinitePolicy::Skip,
        evaluate_every_steps: program.evaluate_every(),
        selection: None,
        audit_every: None,
        precision: Precision::F32,
        reduction: Reduction::Canonical,
        recompute: Recompute::None,
    }
}

/// Compares this process with the class that its worker registered. Of a rank on a GPU only the build is
/// compared: the worker has asked the GPU's driver for all else.
fn check_class(assignment: &v1::Assignment, class: &NumericsClass) -> Result<(), Trouble> {
    let assigned: NumericsClass = assignment.class.clone().unwrap_or_default().into();
    let of_gpu = NumericsClass {
        build: class.build.clone(),
        gpu: assigned.gpu.clone(),
        ..NumericsClass::default()
    };
    let class = if assignment.cuda.is_some() {
        &of_gpu
    } else {
        class
    };
    match class.difference(&assigned) {
        Some(difference) => Err(failed(format!(
            "this rank's program and machine are not those that its worker registered: {difference}"
        ))),
        None => Ok(()),
    }
}

/// Where the files of a checkpoint are: where they were written, or else where the job's checkpoints are
/// kept now, since a folder may have been renamed since.
pub(crate) fn folder_of(manifest: &v1::Manifest) -> &Path {
    let places = [&manifest.folder, &manifest.folder_now].map(Path::new);
    let has_any = |folder: &&Path| {
        let mut files = manifest.files.iter();
        folder.is_absolute() && files.any(|file| folder.join(&file.name).is_file())
    };
    places.into_iter().find(has_any).unwrap_or(places[0])
}

/// Reads a file of a checkpoint.
pub(crate) fn read(source: &v1::Manifest, file: &FileRef) -> Result<Bytes, Trouble> {
    let all: Vec<FileRef> = source.files.iter().cloned().map(Into::into).collect();
    let read = checkpoint::read_part(folder_of(source), file, &all);
    read.map_err(|error| unusable(source, &error))
}

/// The trouble behind a checkpoint file that cannot be used: a damaged file means that the checkpoint counts
/// no more, anything else is a fault of this machine and says nothing about the checkpoint.
fn unusable(source: &v1::Manifest, error: &CheckpointError) -> Trouble {
    let reason = error_chain(error);
    if error.is_damage() {
        return Trouble::Damaged {
            history: source.history,
            step: source.step,
            reason,
        };
    }
    let hint = match folder_of(source).try_exists() {
        Ok(false) => "its folder is not there, as when a file system is not mounted; ",
        _ => "",
    };
    let step = source.step;
    let message = format!(
        "{reason}; {hint}the checkpoint of step {step} still counts: make its files readable for this \
         worker, or start over with --fresh"
    );
    match error {
        CheckpointError::Io { source, .. } if stays(source) => Trouble::Unable(message),
        _ => Trouble::Fault(message),
    }
}

/// Whether a file system gives this error again and again, until a person changes something.
fn stays(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied | io::ErrorKind::NotADirectory
    ) || error.raw_os_error() == Some(ELOOP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_assignment_of_an_older_coordinator_ends_the_process_and_not_the_job() {
        let understood = understood(&v1::Assignment::default(), &NumericsClass::default());
        let trouble = understood.err();
        assert!(matches!(trouble, Some(Trouble::Fault(_))), "{trouble:?}");
    }
}
