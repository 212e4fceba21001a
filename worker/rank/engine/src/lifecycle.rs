//! A rank's lifecycle from its first assignment until it exits. After an optional standby phase,
//! the rank trains in a sequence of worlds, keeping the same trainer throughout.

use std::sync::Arc;

use muster_cluster::ids::{FolderId, History, ProcessId};
use muster_cluster::job::JobSpec;
use muster_cluster::job::spec::CheckpointInterval;
use muster_cluster::segments;
use muster_collective::Pool;
use muster_proto::{RankStart, v1};
use muster_trainer::Training;
use muster_trainer::checkpoint::{FileKind, Meta};
use muster_trainer::recipe::TrainSpec;
use v1::rank_report::Report;

use crate::control::IdleAction;
use crate::error::RankError;
use crate::follow::follow;
use crate::machine::{JobSettings, RankMachine};
use crate::missing_replicas::MissingReplicas;
use crate::partial_sums::PartialSums;
use crate::process::task::{Destination, Purpose};
use crate::process::{LifecyclePoint, Process, Task, wait_for};
use crate::rescue;
use crate::restore::restore;
use crate::training_loop::{GroupFailures, Measurements, TimeSpent, TrainingLoop};

/// The job that a rank runs.
#[derive(Debug)]
pub struct Job {
    /// The job's specification, as the control plane sees it.
    pub spec: JobSpec,
    /// The training settings.
    pub train: TrainSpec,
    /// The trainer at step 0. It needs initial values only if
    /// [`crate::starts_from_initial_values`].
    pub trainer: Box<dyn Training>,
}

/// Runs a rank from its first assignment until the coordinator orders it to exit. `ready` holds the
/// addresses that other processes need.
///
/// # Errors
/// Returns an error if the rank fails before it is ordered to exit.
pub async fn run_lifecycle<P: Process>(
    process: P,
    job: Job,
    assignment: &v1::Assignment,
    ready: v1::Ready,
) -> Result<(), RankError> {
    let mut training = prepare(process, job, assignment).await?;
    let process = training.process.clone();
    process.reach(LifecyclePoint::Ready).await;
    process.update(|control| control.report(Report::Ready(ready)));
    let should_follow =
        assignment.start() == RankStart::Standby && training.spec.standbys_replicate_steps();
    let mut next = if should_follow {
        follow(&mut training, ProcessId(assignment.process)).await?
    } else {
        wait_for(&process, |control| control.next_world().map(Ok)).await?
    };
    while let Some(assignment) = next {
        match training.run(&assignment).await {
            Ok(()) => {}
            Err(RankError::Closed) => process.reach(LifecyclePoint::Closed).await,
            Err(rank_error) => return Err(rank_error),
        }
        next = wait_for_next_world(&mut training).await?;
    }
    Ok(())
}

impl<P: Process> Task<P> {
    /// Runs the background task to completion.
    pub async fn run(self, process: P) {
        match self {
            Task::Rendezvous(rendezvous) => rendezvous.run(&process).await,
            Task::Write(writing) => writing.run(&process).await,
        }
    }
}

async fn prepare<P: Process>(
    process: P,
    job: Job,
    assignment: &v1::Assignment,
) -> Result<TrainingLoop<P>, RankError> {
    let Job {
        spec,
        train,
        mut trainer,
    } = job;
    let is_optimizer_sharded = spec.workers.redundancy.shards_optimizer_state();
    let is_partitioned = spec.workers.partition.is_partitioned();
    let files = if is_partitioned {
        FileKind::all_partitioned()
    } else {
        // One rank collects the segments of a program's optimizer state.
        FileKind::all(is_optimizer_sharded && !spec.has_resident_state())
    };
    let has_state = restore(&process, assignment, &spec.workers, &mut *trainer).await?;
    let settings = JobSettings {
        total_steps: trainer.total_steps(),
        checkpoint_every: match spec.checkpoint.interval() {
            CheckpointInterval::Steps(steps) => steps,
            CheckpointInterval::Milliseconds(_) => u64::MAX,
        },
        checkpoint_keep: spec.checkpoint.keep,
        checkpoint_keep_every: spec.checkpoint.keep_interval(),
        evaluate_every: train.evaluate_every_steps,
        num_files: u32::try_from(files.len()).unwrap_or(u32::MAX),
        is_optimizer_sharded,
        is_partitioned,
    };
    let state = has_state.then(|| trainer.step().0);
    let held_segments = match trainer.as_sharded() {
        Some(state) if is_optimizer_sharded => segments::to_ranges(state.held_segments()),
        _ => Vec::new(),
    };
    process.update(|control| {
        let machine = control.machine();
        machine.on_prepared(settings, state);
        if trainer.tracks_best() {
            machine.repeat_evaluation();
        }
        schedule_first_checkpoint(machine, assignment);
        machine.set_segments(held_segments);
    });
    if let Some(step) = state {
        process.feed(|feed| feed.reset_to(step));
    }
    let checkpoints = Arc::new(Destination {
        folder: assignment.checkpoint_folder.clone(),
        meta: Meta {
            job: spec.name.clone(),
            identity: trainer.identity().to_owned(),
            history: History(assignment.history),
        },
        num_files: settings.num_files,
    });
    let pool = Pool::default();
    let num_elements = trainer.num_elements();
    let on_device = trainer.tensor_device().is_some();
    Ok(TrainingLoop {
        partial_sums: PartialSums::new(spec.num_shards, num_elements, pool.clone(), on_device),
        pool,
        in_place_gradient: None,
        metadata: Vec::new(),
        audit_hash: None,
        sums: None,
        measurements: Measurements::default(),
        group_failures: GroupFailures::default(),
        missing_replicas: MissingReplicas::default(),
        last_gather: None,
        last_step: None,
        leave_announced_step: None,
        evaluation: None,
        step_started_at: process.now(),
        time_spent: TimeSpent::default(),
        process,
        spec,
        train,
        trainer,
        settings,
        checkpoints,
    })
}

/// Brings the first checkpoint forward if a prepared process continues an earlier run.
pub(crate) fn schedule_first_checkpoint(machine: &mut RankMachine, assignment: &v1::Assignment) {
    let source = assignment.source.as_ref();
    // A checkpoint that another cluster committed has history 0. After a rewind, the job's new
    // folder must soon have a newer checkpoint than the abandoned ones.
    let own = FolderId::of_folder(&assignment.checkpoint_folder);
    let is_left = |folder: &str| {
        FolderId::of_folder(folder)
            .zip(own)
            .is_some_and(|(a, b)| a != b)
    };
    if source.is_some_and(|source| source.history == 0 || is_left(&source.folder)) {
        machine.mark_foreign_checkpoint();
    }
    if machine.state().is_some() && (assignment.history > 1 || source.is_some()) {
        machine.snapshots().mark_restarted();
    }
}

/// Waits for the next world, or returns `None` if the coordinator orders an exit. If the worker
/// shuts down in the meantime and this process may hold the only copy of the state, it writes a
/// checkpoint.
async fn wait_for_next_world<P: Process>(
    training: &mut TrainingLoop<P>,
) -> Result<Option<v1::Assignment>, RankError> {
    loop {
        match wait_for(&training.process, |control| {
            control.next_idle_action(true).map(Ok)
        })
        .await?
        {
            IdleAction::Enter(assignment) => return Ok(Some(assignment)),
            IdleAction::ExitOrdered => return Ok(None),
            IdleAction::Rescue => {
                let contents = training.contents_to_rescue();
                rescue::start_write(&training.process, contents);
            }
            IdleAction::Save => {
                tracing::info!(
                    step = training.trainer.step().0,
                    "saving the state before exiting"
                );
                training.machine(RankMachine::begin_save);
                training.copy_state_to_host()?;
                let snapshot = || training.trainer.snapshot();
                let files = FileKind::all(false);
                match training.write(snapshot, files, Purpose::BeforeExit).await {
                    // This error belongs to an earlier attempt that has only just failed, so try
                    // again.
                    Err(RankError::Closed) => {}
                    result => result?,
                }
            }
        }
    }
}
