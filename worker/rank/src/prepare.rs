//! Builds a trainer from an assignment. The coordinator has already resolved the job, so the rank
//! only checks that its executable and data are the expected ones.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use muster_cluster::device::NumericsClass;
use muster_cluster::job::JobSpec;
use muster_cluster::job::spec::Partition;
use muster_cluster::state::folder_name;
use muster_cluster::{Device, error_chain};
use muster_program::attached::{ProgramTrainer, StartOptions, StartedProgram, no_step_error};
use muster_program::group::{GroupMember, MemberOptions};
use muster_program::jobs::ProgramSpec;
use muster_program::launch::plan::SubmissionPlan;
use muster_program::node::Node;
use muster_proto::{RankStart, convert, v1};
use muster_rank_engine::{RankError, rank_error, starts_from_initial_values};
use muster_trainer::recipe::{NotFinitePolicy, Precision, Recipe, Recompute, Reduction, TrainSpec};
use muster_trainer::{Dataset, Learner, LearnerError, Trainer, Training};

use crate::class::CURRENT_EXE;

/// Builds a job's learner on the rank's device.
pub type Build = fn(&Recipe, Device) -> Result<Box<dyn Learner>, LearnerError>;

fn fatal(text: String) -> RankError {
    RankError::Failed(text)
}

/// Returns the process-local index of the rank's GPU, if it has one. If possible, the worker makes
/// only that GPU visible and passes the resulting index in the environment.
pub(crate) fn gpu(assignment: &v1::Assignment) -> Result<Option<u32>, RankError> {
    let Some(index) = assignment.cuda else {
        return Ok(None);
    };
    match std::env::var("MUSTER_RANK_CUDA") {
        Ok(value) => value.parse().map(Some).map_err(|_| {
            let message = format!("MUSTER_RANK_CUDA is {value:?}; expected a GPU index");
            RankError::Fault(message)
        }),
        Err(_) => Ok(Some(index)),
    }
}

/// The kind of work that a job's ranks run.
pub(crate) enum Job {
    Model(Recipe),
    Program(ProgramSpec),
}

/// Parses the job of an assignment. First checks that this process has the assigned numerics class
/// (the same build and kind of hardware).
pub(crate) fn parse_job(
    assignment: &v1::Assignment,
    class: &NumericsClass,
) -> Result<(JobSpec, Job), RankError> {
    check_class(assignment, class)?;
    let job = assignment.job_spec.clone();
    let job = job.ok_or_else(|| fatal("the assignment has no job".to_owned()))?;
    let spec = convert::job_from_proto(job).map_err(|error| fatal(error.to_string()))?;
    let program =
        ProgramSpec::from_table(&spec.work.table).map_err(|error| fatal(error.to_string()))?;
    let job = match program {
        Some(mut program) => {
            if let Some(node) = Node::from_env().map_err(fatal)? {
                node.apply_to(&mut program);
            }
            Job::Program(program)
        }
        None => Job::Model(Recipe::from_spec(&spec).map_err(|error| fatal(error.to_string()))?),
    };
    Ok((spec, job))
}

/// Builds a trainer at step 0. Its parameters are zero unless `needs_initial_values` is set.
pub(crate) fn new_trainer(
    recipe: &Recipe,
    assignment: &v1::Assignment,
    build: Build,
    partition: Partition,
    needs_initial_values: bool,
) -> Result<Trainer, RankError> {
    let dataset = Dataset::load(&recipe.data).map_err(|error| fatal(error_chain(&error)))?;
    let device = Device::from_cuda_index(gpu(assignment)?);
    let learner = build(recipe, device).map_err(|error| fatal(error.to_string()))?;
    let trainer = if partition.is_partitioned() {
        Trainer::partitioned(recipe, learner, dataset)
    } else if needs_initial_values {
        Trainer::new(recipe, learner, dataset)
    } else {
        Trainer::uninitialized(recipe, learner, dataset)
    };
    trainer.map_err(|error| fatal(error_chain(&error)))
}

/// Builds the trainer of a built-in model, together with its training settings.
pub(crate) fn build_model(
    assignment: &v1::Assignment,
    build: Build,
    spec: &JobSpec,
    recipe: &Recipe,
) -> Result<(TrainSpec, Box<dyn Training>), RankError> {
    let needs_initial_values = starts_from_initial_values(assignment);
    let partition = spec.workers.partition;
    let trainer = new_trainer(recipe, assignment, build, partition, needs_initial_values)?;
    let train = TrainSpec {
        evaluate_every_steps: trainer.evaluate_every(),
        ..recipe.train.clone()
    };
    Ok((train, Box::new(trainer)))
}

/// Starts a `muster.Run` program. Returns `None` if it exits successfully before its loop.
pub(crate) fn start_program(
    assignment: &v1::Assignment,
    spec: &JobSpec,
    mut program: ProgramSpec,
) -> Result<Option<StartedProgram>, RankError> {
    program.plan.submission = submission_plan(assignment);
    if assignment.cuda.is_some() {
        // The program sees only its own GPU, whatever rank it has in a later world.
        program
            .variables
            .insert(0, ("LOCAL_RANK".to_owned(), "0".to_owned()));
    }
    let is_standby = assignment.start() == RankStart::Standby;
    if is_standby {
        muster_program::idle::wait_for_idle_cpu();
    }
    let options = StartOptions {
        binary: Path::new(CURRENT_EXE),
        is_rank_zero: !is_standby && assignment.rank == 0,
        is_configurable: assignment.is_configurable,
    };
    StartedProgram::start(spec, &program, options).map_err(|error| rank_error(&error))
}

/// Builds the trainer of a program from the result of [`start_program`] and the job's final settings.
pub(crate) fn attach_program(
    started: Option<StartedProgram>,
    spec: &JobSpec,
    host: IpAddr,
) -> Result<(TrainSpec, Box<dyn Training>), RankError> {
    let started = started.ok_or_else(no_step_error);
    let attached = started.and_then(|started| ProgramTrainer::new(started, spec, host));
    let attached = attached.map_err(|error| rank_error(&error))?;
    Ok((program_train_spec(spec, &attached), Box::new(attached)))
}

/// Prepares the program of a rank in a replica group. It starts only once the rank is in a world.
pub(crate) fn build_member(
    assignment: &v1::Assignment,
    spec: &JobSpec,
    mut program: ProgramSpec,
    host: IpAddr,
    wake: impl Fn() + Send + Sync + 'static,
) -> Result<GroupMember, RankError> {
    program.plan.submission = submission_plan(assignment);
    let options = MemberOptions {
        binary: Path::new(CURRENT_EXE),
        host,
        has_gpu: assignment.cuda.is_some(),
        detect_timeout: Duration::from_millis(assignment.detect_ms),
    };
    GroupMember::new(spec, &program, options, wake)
        .map_err(|error| RankError::Fault(format!("cannot prepare its program: {error}")))
}

fn submission_plan(assignment: &v1::Assignment) -> SubmissionPlan {
    let digits = assignment.trace.iter().map(|byte| format!("{byte:02x}"));
    SubmissionPlan {
        submission_id: Some(digits.collect()),
        run_id: Some(folder_name(&assignment.checkpoint_folder).to_owned()),
        branch_step: assignment.branch_step,
        has_checkpoint: assignment.source.is_some() || assignment.committed_step > 0,
        loads_checkpoint: assignment.source.is_some(),
    }
}

/// Returns the training settings that ranks need for a program.
fn program_train_spec(spec: &JobSpec, program: &ProgramTrainer) -> TrainSpec {
    TrainSpec {
        seed: 0,
        global_batch_size: program.batch_size(),
        logical_shards: spec.num_shards,
        stop: spec.stop,
        clip_norm: None,
        not_finite: NotFinitePolicy::Skip,
        evaluate_every_steps: program.evaluate_every(),
        selection: None,
        // A program has its own audit; see `Program::audit_checksums`.
        audit_every: None,
        precision: Precision::F32,
        reduction: Reduction::Canonical,
        recompute: Recompute::None,
    }
}

/// Compares this process with the class that its worker registered. For a GPU rank, only the build
/// is compared, since the worker obtained the other fields from the GPU driver.
fn check_class(assignment: &v1::Assignment, class: &NumericsClass) -> Result<(), RankError> {
    let assigned: NumericsClass = assignment.class.clone().unwrap_or_default().into();
    let gpu_class = NumericsClass {
        build: class.build.clone(),
        gpu: assigned.gpu.clone(),
        ..NumericsClass::default()
    };
    let class = if assignment.cuda.is_some() {
        &gpu_class
    } else {
        class
    };
    let Some(difference) = class.difference(&assigned) else {
        return Ok(());
    };
    let message = format!(
        "this rank's executable or machine differs from what its worker registered: {difference}"
    );
    if class.libc == assigned.libc {
        return Err(fatal(message));
    }
    // The worker registers again after the library is replaced, but an assignment may already be
    // on its way. The next one has the new class.
    Err(RankError::Fault(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn assignment_for_a_replaced_c_library_fails_only_the_process() {
        let class = NumericsClass {
            libc: "newer".to_owned(),
            ..NumericsClass::default()
        };
        let result = check_class(&v1::Assignment::default(), &class);
        assert!(matches!(result, Err(RankError::Fault(_))), "{result:?}");
    }
}
