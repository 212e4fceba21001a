//! Replays a built-in model or a `muster.Run` program, with one trainer that computes all shards.

use std::path::Path;

use muster_cluster::job::JobSpec;
use muster_collective::Pool;
use muster_proto::v1;
use muster_rank_engine::{PartialSums, RankError, ReducedVector, checkpoint_identity};
use muster_trainer::checkpoint::{self, Bytes, Content, FileKind, Files, Meta};
use muster_trainer::recipe::TrainSpec;
use muster_trainer::{EarlyEnd, History, Program, ShardId, ShardMetadata, Training};

use super::error::{ended_early, failed};
use super::recorder::Recorder;
use super::{Plan, Report, StepResult, write_checkpoint};

/// Loads a checkpoint, or else the initial values.
pub(super) fn restore(
    trainer: &mut dyn Training,
    source: Option<&v1::Manifest>,
    contents: Vec<Bytes>,
) -> Result<(), RankError> {
    let Some(source) = source else {
        return trainer.begin().map_err(failed);
    };
    let mut files = Files::new();
    for (file, bytes) in source.files.iter().zip(contents) {
        if let Some(kind) = FileKind::from_file_name(&file.name) {
            files.insert(kind.to_string(), Content::Bytes(bytes));
        }
    }
    let identity = checkpoint_identity(source, trainer).to_owned();
    trainer.restore(&files, &identity).map_err(failed)
}

/// Computes the steps from the trainer's state to the end of the plan.
pub(super) fn replay(
    trainer: &mut dyn Training,
    train: &TrainSpec,
    plan: &Plan,
    spec: &JobSpec,
    report: &mut dyn FnMut(Report),
) -> Result<(), RankError> {
    let num_shards = spec.num_shards;
    let is_on_device = trainer.tensor_device().is_some();
    let pool = Pool::default();
    let mut sums = PartialSums::new(num_shards, trainer.num_elements(), pool, is_on_device);
    let recorder = Recorder::from_env();
    // A program may have stopped, or run out of data, at the step of its checkpoint.
    let has_ended = trainer
        .as_program()
        .and_then(Program::requested_end)
        .is_some();
    if has_ended && trainer.step().0 < plan.step {
        return Err(ended_early(trainer.step().0));
    }
    while trainer.step().0 < plan.step {
        evaluate_if_due(trainer, train)?;
        let step = trainer.step();
        if step.0 >= trainer.total_steps() {
            return Err(ended_early(step.0));
        }
        if step.0 + 1 == plan.step && !spec.is_program() {
            let rows = (0..num_shards).map(|shard| trainer.rows(step, ShardId(shard)));
            report(Report::Samples(rows.collect()));
        }
        let (gradient, metadata) = reduce(trainer, &mut sums, num_shards)?;
        if let Some(recorder) = &recorder {
            recorder.before_update(trainer, gradient.view(), num_shards)?;
        }
        let applied = trainer.apply(gradient.view(), &metadata).map_err(failed)?;
        if let Some(recorder) = &recorder {
            recorder.after_update(trainer, &applied)?;
        }
        report(Report::Step(StepResult {
            step: applied.step.0,
            loss: applied.means.get("loss").copied(),
            grad_digest: applied.grad_digest,
            sample_digest: applied.sample_digest,
            total_steps: trainer.total_steps(),
        }));
    }
    if let Some(folder) = &plan.checkpoint_folder {
        evaluate_if_due(trainer, train)?;
        report(save(trainer, spec, folder)?);
    }
    Ok(())
}

/// Computes all shards of the next step, and sums them in the order in which ranks do.
fn reduce(
    trainer: &mut dyn Training,
    sums: &mut PartialSums,
    num_shards: u32,
) -> Result<(ReducedVector, Vec<ShardMetadata>), RankError> {
    sums.clear();
    let mut metadata = Vec::new();
    for shard in (0..num_shards).map(ShardId) {
        let mut gradient = sums.buffer();
        let computed = trainer.contribute(shard, &mut gradient, &mut |_, _| {});
        metadata.push(computed.map_err(failed)?);
        sums.push(shard, gradient).map_err(failed)?;
    }
    if trainer.as_program().and_then(Program::requested_end) == Some(EarlyEnd::LoopExited) {
        return Err(ended_early(trainer.step().0));
    }
    let total = match sums.total_on_device(num_shards) {
        Some(total) => ReducedVector::Device(total),
        None => ReducedVector::Host(sums.subtrees().map_err(failed)?.remove(0).values),
    };
    Ok((total, metadata))
}

/// Runs the evaluation that follows the current step, if it can affect the state.
fn evaluate_if_due(trainer: &mut dyn Training, train: &TrainSpec) -> Result<(), RankError> {
    let step = trainer.step().0;
    let is_multiple = |every: u64| step > 0 && step.is_multiple_of(every.max(1));
    let is_due = train.evaluate_every_steps.is_some_and(is_multiple)
        || (trainer.as_program()).is_some_and(Program::is_evaluation_requested);
    if !(is_due && trainer.tracks_best()) {
        return Ok(());
    }
    let chunks = (0..trainer.num_eval_chunks()).map(|chunk| trainer.chunk_metadata(chunk));
    let chunks = chunks.collect::<Result<Vec<_>, _>>().map_err(failed)?;
    let means = trainer.combine_chunks(&chunks).map_err(failed)?;
    trainer.on_evaluation(&means).map_err(failed)
}

fn save(trainer: &dyn Training, spec: &JobSpec, folder: &Path) -> Result<Report, RankError> {
    let snapshot = trainer.snapshot().map_err(failed)?;
    let meta = Meta {
        job: spec.name.clone(),
        identity: spec.work.identity.clone(),
        history: History(0),
    };
    let optimizer = snapshot.optimizer();
    let digest = |segment: &u32| Some((*segment, optimizer.digest(*segment)?.to_vec()));
    let part = v1::CheckpointPart {
        step: snapshot.step().0,
        folder: folder.display().to_string(),
        arena_hash: snapshot.parameter_hash().unwrap_or_default(),
        segment_digests: optimizer.segments.keys().filter_map(digest).collect(),
        trace: snapshot.sample_hash(),
        ..v1::CheckpointPart::default()
    };
    let encode = |kind| (kind, checkpoint::encode(&snapshot, kind, &meta));
    write_checkpoint(spec, part, FileKind::all(false).into_iter().map(encode))
}
