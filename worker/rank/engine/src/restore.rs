//! Initializes a new trainer from a checkpoint or from initial values, or leaves it empty if
//! another rank will send the state.

use std::sync::Arc;

use muster_cluster::job::spec::WorkersSpec;
use muster_cluster::partition::{WorldResources, explain_memory_shortage};
use muster_cluster::segments::NUM_SEGMENTS;
use muster_cluster::state::FileRef;
use muster_proto::{RankStart, v1};
use muster_trainer::Training;
use muster_trainer::checkpoint::{CheckpointError, Content, FileKind, Files};

use crate::error::{RankError, fatal, not_partitionable, rank_error};
use crate::process::{LifecyclePoint, Process};
use crate::segments::SegmentPlan;
use crate::world::arrangement::report::{min_ranks_report, report_arrangement};

/// Initializes a trainer. Returns `false` if it has no usable state yet and must receive one from
/// another rank.
pub(crate) async fn restore<P: Process>(
    process: &P,
    assignment: &v1::Assignment,
    workers: &WorkersSpec,
    trainer: &mut dyn Training,
) -> Result<bool, RankError> {
    let has_state = assignment.start() == RankStart::FirstWorld;
    let is_partitioned = workers.partition.is_partitioned();
    if workers.redundancy.shards_optimizer_state()
        && let Some(state) = trainer.as_sharded_mut()
    {
        let plan = if has_state {
            SegmentPlan::from_assignment(assignment).map_err(|error| fatal(&error))?
        } else {
            None
        };
        let segments = plan.map(|plan| plan.assigned_segments());
        state.retain_segments(&segments.unwrap_or_default());
    }
    if is_partitioned {
        check_memory(process, assignment, workers, trainer)?;
    }
    process.reach(LifecyclePoint::Restore).await;
    if let Some(source) = &assignment.source {
        load_checkpoint(process, source, is_partitioned, trainer).await?;
    } else if starts_from_initial_values(assignment) {
        trainer.begin().map_err(|error| rank_error(&error))?;
    }
    if has_state && trainer.step().0 != assignment.first_step {
        let step = trainer.step();
        let first_step = assignment.first_step;
        return Err(RankError::Failed(format!(
            "the assignment starts at step {first_step}, but its checkpoint is at step {step}"
        )));
    }
    Ok(has_state)
}

/// Loads the files of a checkpoint that this rank needs.
async fn load_checkpoint<P: Process>(
    process: &P,
    source: &v1::Manifest,
    is_partitioned: bool,
    trainer: &mut dyn Training,
) -> Result<(), RankError> {
    let mut files = Files::new();
    let mut streamed = Vec::new();
    for file in source.files.iter().cloned().map(FileRef::from) {
        let state = trainer.as_sharded();
        let is_held = |segment| state.is_none_or(|state| state.held_segments().contains(&segment));
        let kind = FileKind::from_file_name(&file.name).filter(|kind| match kind {
            FileKind::Segment(segment) => is_held(*segment),
            FileKind::Partitioned(segment) => !is_partitioned || is_held(*segment),
            FileKind::Params | FileKind::Optimizer | FileKind::Head | FileKind::Position(_) => true,
        });
        let Some(kind) = kind else { continue };
        if matches!(kind, FileKind::Position(_)) {
            return Err(RankError::Failed(format!(
                "a replica group wrote the checkpoint at step {}; resume it with --group-size {} \
                 or another group size, or start over with --fresh",
                source.step,
                source.files.len()
            )));
        }
        let content = match process.stream(source, &file) {
            Some(stream) => {
                let stream = Arc::new(stream);
                streamed.push((kind, file, Arc::clone(&stream)));
                Content::Streamed(stream)
            }
            None => Content::Bytes(process.read(source, &file).await?),
        };
        files.insert(kind.to_string(), content);
    }
    let identity = checkpoint_identity(source, trainer).to_owned();
    let mut restored = trainer.restore(&files, &identity);
    if (streamed.iter()).any(|(_, _, stream)| !stream.is_verified()) {
        // An error may come from a corrupt byte. Only a verified download shows whether the
        // checkpoint is corrupt, unreachable or unsuitable.
        for (kind, file, _) in streamed {
            let bytes = process.read(source, &file).await?;
            files.insert(kind.to_string(), Content::Bytes(bytes));
        }
        restored = trainer.restore(&files, &identity);
    }
    if let Err(CheckpointError::Mismatch { .. } | CheckpointError::Malformed { .. }) = restored {
        trainer.refuse_to_resume();
    }
    restored.map_err(|error| match error {
        CheckpointError::Interrupted { reason } => RankError::Fault(reason),
        error => fatal(&error),
    })
}

/// Whether the process trains from the model's initial values. Otherwise a checkpoint or another
/// rank's state replaces those values, so they need not be computed.
#[must_use]
pub fn starts_from_initial_values(assignment: &v1::Assignment) -> bool {
    assignment.source.is_none() && assignment.start() == RankStart::FirstWorld
}

/// Rejects a state that is too large for the available memory. Otherwise the process would be
/// killed before the ranks could connect and diagnose the shortage.
fn check_memory<P: Process>(
    process: &P,
    assignment: &v1::Assignment,
    workers: &WorkersSpec,
    trainer: &dyn Training,
) -> Result<(), RankError> {
    let model = trainer.as_partitionable().ok_or_else(not_partitionable)?;
    let model = model.sizes().map_err(|error| fatal(&error))?;
    let limit = process.resources().memory_limit();
    // For a standby, assume the maximum number of ranks, which needs the least memory per rank.
    let size = if assignment.start() == RankStart::Standby {
        workers.max
    } else {
        assignment.num_ranks()
    };
    let Some(resources) =
        WorldResources::uniform(size, limit, model.num_shards, workers.redundancy)
    else {
        return Ok(());
    };
    let segment_bytes =
        (1 + model.num_optimizer_vectors) * model.parameter_bytes() / u64::from(NUM_SEGMENTS);
    if segment_bytes * u64::from(resources.ranks[0].num_segments) <= limit.host_bytes / 10 * 9 {
        return Ok(());
    }
    let Some(reason) = explain_memory_shortage(&model, &resources, workers) else {
        return Ok(());
    };
    Err(match model.required_ranks(workers, |_| limit) {
        // Other ranks hold the state and can continue without this process.
        _ if assignment.start() != RankStart::FirstWorld => RankError::Fault(reason),
        Some(min_ranks) if min_ranks <= workers.max => {
            report_arrangement(process, assignment.generation, min_ranks_report(min_ranks));
            RankError::Fault(reason)
        }
        _ => RankError::Failed(reason),
    })
}

/// Returns the identity (settings fingerprint) stored in a checkpoint's files. It differs from the
/// job's current identity if the settings changed after the checkpoint was written.
#[must_use]
pub fn checkpoint_identity<'a>(manifest: &'a v1::Manifest, trainer: &'a dyn Training) -> &'a str {
    match manifest.identity.as_str() {
        "" => trainer.identity(),
        identity => identity,
    }
}
