//! Wraps the real trainer with checks that compare its state with a fault-free reference run. The
//! reference is computed in a single process.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use muster_cluster::job::spec::{JobSpec, StopSpec, top_level};
use muster_cluster::job::{Affects, JobDraft, Schema};
use muster_cluster::partition::Model;
use muster_collective::{Accumulator, Pool};
use muster_trainer::best::BestStatus;
use muster_trainer::checkpoint::{CheckpointError, Files};
use muster_trainer::recipe::{self, Recipe};
use muster_trainer::sequential::{PartHook, SequentialModel};
use muster_trainer::shard_pass::ShardSamples;
use muster_trainer::sums::SegmentSums;
use muster_trainer::{
    Batch, Dataset, DeviceError, Error, Evaluation, Partitionable, Progress, SectionProfile,
    ShardId, ShardMetadata, ShardedState, SharedValues, Snapshot, Step, StepReport, Trainer,
    Training, TrainingState, Vector, View, schedule,
};

use super::hash_model::{HashModel, NUM_ELEMENTS};

pub(crate) const NUM_SHARDS: u32 = 8;
pub(crate) const TOTAL_STEPS: u64 = 70;
pub(crate) const CHECKPOINT_INTERVAL: u64 = 6;
pub(crate) const NUM_RETAINED_CHECKPOINTS: u32 = 2;
pub(crate) const EVALUATION_INTERVAL: u64 = 5;
pub(crate) const PATIENCE: u64 = 3;

/// The job's identity (the fingerprint of its settings), as recorded by the control plane.
pub(crate) const IDENTITY: &str = "simulated";

/// The job's training recipe and dataset.
static JOB: LazyLock<(Recipe, Dataset)> = LazyLock::new(|| {
    let folder = tempfile::tempdir().unwrap();
    let source = folder.path().join("rows.csv");
    let rows: String = (0..300).map(|row| format!("{row},{}\n", row % 2)).collect();
    std::fs::write(&source, rows).unwrap();
    let text = format!(
        "[data]\nsource = \"rows.csv\"\nshape = [1]\nnum_classes = 2\nholdout = 0.5\n[train]\nseed = 5\n\
         global_batch_size = {NUM_SHARDS}\nlogical_shards = {NUM_SHARDS}\nsteps = {TOTAL_STEPS}\n\
         evaluate_every_steps = {EVALUATION_INTERVAL}\nclip_norm = 1.0\n\
         [optimizer]\nkind = \"sgd\"\nmomentum = 0.9\nlearning_rate = 0.1\n"
    );
    let sections = [top_level()].into_iter().chain(recipe::sections());
    let schema = Schema {
        sections: sections.collect(),
    };
    let draft = JobDraft::parse(&schema, &text, "job.toml", "rows", &[]).unwrap();
    let mut table = draft.resolve(&schema, folder.path()).finish().unwrap();
    let digest = Dataset::digest_file(&source).unwrap();
    table.set("data.digest", digest, Affects::State);
    schedule::add_implied_keys(&mut table);
    let recipe = Recipe::read(&table).unwrap();
    let dataset = Dataset::load(&recipe.data).unwrap();
    (recipe, dataset)
});

pub(crate) fn recipe() -> &'static Recipe {
    &JOB.0
}

/// Returns the step at which a job completes, which is at most [`TOTAL_STEPS`].
pub(crate) fn last_step(spec: &JobSpec) -> u64 {
    match spec.stop {
        StopSpec::Steps(steps) => steps,
        StopSpec::Epochs(_) => unreachable!("the simulator's schema has no epochs"),
    }
}

fn trainer(
    is_partitioned: bool,
    is_initialized: bool,
    stops_early: bool,
    num_steps: u64,
) -> Trainer {
    let (mut recipe, dataset) = JOB.clone();
    if num_steps != TOTAL_STEPS {
        (recipe.table).set("train.steps", num_steps, Affects::StopOrReports);
        recipe = Recipe::read(&recipe.table).unwrap();
    }
    if stops_early {
        recipe
            .table
            .set("train.steps", 2 * TOTAL_STEPS, Affects::StopOrReports);
        recipe
            .table
            .set("train.patience", PATIENCE, Affects::StopOrReports);
        recipe = Recipe::read(&recipe.table).unwrap();
    }
    let constructor = match (is_partitioned, is_initialized) {
        (true, _) => Trainer::partitioned,
        (false, true) => Trainer::new,
        (false, false) => Trainer::uninitialized,
    };
    constructor(&recipe, Box::new(HashModel::new()), dataset).unwrap()
}

/// Returns the scripted evaluation result after a step. The loss improves a few times and then
/// plateaus, so that early stopping triggers exactly at [`TOTAL_STEPS`].
fn scripted_evaluation(step: Step) -> BTreeMap<String, f64> {
    let is_better = [
        5,
        10,
        25,
        30,
        45,
        TOTAL_STEPS - PATIENCE * EVALUATION_INTERVAL,
    ]
    .contains(&step.0);
    [(
        "loss".to_owned(),
        if is_better { 1.0 / step.0 as f64 } else { 1.0 },
    )]
    .into()
}

/// The training state after some number of steps.
#[derive(Debug)]
pub(crate) struct State {
    /// The parameters and optimizer state of each segment.
    segments: BTreeMap<u32, [Vec<f32>; 2]>,
    pub(crate) parameter_hash: String,
    pub(crate) optimizer_hash: String,
    pub(crate) trace: String,
    progress: Progress,
}

impl State {
    fn from_trainer(trainer: &Trainer) -> Self {
        let segment = |segment: u32| {
            let values = trainer.segment(segment).unwrap().unwrap();
            let parameters = trainer.parameters(segment).unwrap();
            (segment, [parameters.into_owned(), values.into_owned()])
        };
        Self {
            segments: trainer.held_segments().into_iter().map(segment).collect(),
            parameter_hash: trainer.parameter_hash().unwrap(),
            optimizer_hash: trainer.optimizer_hash().unwrap().unwrap(),
            trace: trainer.sample_hash(),
            progress: trainer.progress(),
        }
    }
}

/// The state after each step of a fault-free run.
pub(crate) static REFERENCE_STATES: LazyLock<Vec<State>> = LazyLock::new(|| reference_run(false));

/// The reference states of a job that also keeps its best parameters.
static REFERENCE_STATES_WITH_BEST: LazyLock<Vec<State>> = LazyLock::new(|| reference_run(true));

fn reference_run(stops_early: bool) -> Vec<State> {
    let mut trainer = trainer(false, true, stops_early, TOTAL_STEPS);
    let mut states = vec![State::from_trainer(&trainer)];
    for _ in 0..TOTAL_STEPS {
        let mut sums = Accumulator::new(NUM_SHARDS, NUM_ELEMENTS, Pool::default());
        let metadata = (0..NUM_SHARDS).map(ShardId).map(|shard| {
            let mut values = Vector::Host(sums.buffer());
            let shard_metadata = trainer.contribute(shard, &mut values).unwrap();
            sums.push(shard, values.into_host().unwrap()).unwrap();
            shard_metadata
        });
        let metadata: Vec<ShardMetadata> = metadata.collect();
        trainer
            .apply(&sums.subtrees()[0].values[..], &metadata)
            .unwrap();
        states.push(State::from_trainer(&trainer));
        if trainer.step().0.is_multiple_of(EVALUATION_INTERVAL) {
            trainer
                .on_evaluation(&scripted_evaluation(trainer.step()))
                .unwrap();
        }
    }
    states
}

/// A trainer event that the simulator tracks.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    /// The trainer applied a step.
    Applied,
    /// The trainer replaced its state with a received or restored one.
    Received,
    /// The trainer gained or released segments. Holds the new set.
    SegmentsChanged(BTreeSet<u32>),
    /// A check failed.
    Violation(String),
}

/// A rank's trainer, wrapped to check its state and report every [`Change`].
pub(crate) struct CheckedTrainer<T> {
    trainer: Trainer,
    on_change: T,
    /// Whether the trainer holds only the parameters of its own segments.
    is_partitioned: bool,
    /// Planted bug: segments are received without their parameters.
    drops_parameters: bool,
    /// The most recently received segment.
    last_received: Option<u32>,
}

impl<T> std::fmt::Debug for CheckedTrainer<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.trainer.fmt(f)
    }
}

impl<T: Fn(u64, Change)> CheckedTrainer<T> {
    pub(crate) fn new(
        on_change: T,
        spec: &JobSpec,
        is_initialized: bool,
        drops_parameters: bool,
    ) -> Self {
        let is_partitioned = spec.workers.partition.is_partitioned();
        Self {
            trainer: trainer(
                is_partitioned,
                is_initialized,
                spec.work.table.get("train.patience").is_some(),
                last_step(spec),
            ),
            is_partitioned,
            on_change,
            drops_parameters,
            last_received: None,
        }
    }

    fn notify(&self, change: Change) {
        (self.on_change)(self.trainer.step().0, change);
    }

    fn expected(&self) -> &'static State {
        let step = usize::try_from(self.trainer.step().0).unwrap();
        let states = if self.trainer.tracks_best() {
            &REFERENCE_STATES_WITH_BEST
        } else {
            &REFERENCE_STATES
        };
        &states[step.min(states.len() - 1)]
    }

    /// Compares the held segments, the best evaluation and the hash of the samples read with the
    /// reference run.
    fn check_held_state(&self) {
        let expected = self.expected();
        for segment in self.trainer.held_segments() {
            let [parameters, values] = &expected.segments[&segment];
            let found = self.trainer.segment(segment).unwrap().unwrap();
            if found[..] != values[..]
                || self.trainer.parameters(segment).unwrap()[..] != parameters[..]
            {
                self.notify(Change::Violation(format!(
                    "has a different state than the reference run in segment {segment}"
                )));
            }
        }
        if self.trainer.progress().best != expected.progress.best {
            self.notify(Change::Violation(
                "has a different best evaluation than the reference run".to_owned(),
            ));
        }
        if self.trainer.sample_hash() != expected.trace {
            self.notify(Change::Violation(
                "read different samples than the reference run".to_owned(),
            ));
        }
    }

    /// Compares all parameters with the reference run before `action` uses them.
    fn check_parameters(&self, action: &str) {
        let matches_reference = |(segment, [parameters, _]): (&u32, &[Vec<f32>; 2])| {
            self.trainer.parameters(*segment).unwrap()[..] == parameters[..]
        };
        if !self.is_partitioned && !self.expected().segments.iter().all(matches_reference) {
            self.notify(Change::Violation(format!(
                "{action} with parameters from a different step"
            )));
        }
    }
}

/// Forwards each listed method to the wrapped trainer.
macro_rules! delegate {
    ($(fn $name:ident($($a:ident: $ty:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self $(, $a: $ty)*) -> $result {
            self.trainer.$name($($a),*)
        })*
    };
}

impl<T: Fn(u64, Change)> TrainingState for CheckedTrainer<T> {
    delegate! {
        fn step() -> Step;
        fn total_steps() -> u64;
        fn progress() -> Progress;
        fn num_elements() -> usize;
        fn rows(step: Step, shard: ShardId) -> Vec<u64>;
        fn num_state_values() -> usize;
        fn values(range: Range<usize>) -> Result<Vec<SharedValues>, DeviceError>;
        fn parameter_hash() -> Result<String, DeviceError>;
        fn optimizer_hash() -> Result<Option<String>, DeviceError>;
    }

    fn identity(&self) -> &str {
        IDENTITY
    }

    /// Returns zero, because the simulator does not measure real time.
    fn take_data_loading_time(&mut self) -> Duration {
        Duration::ZERO
    }

    fn contribute(
        &mut self,
        shard: ShardId,
        out: &mut Vector,
        on_gradient: PartHook<'_>,
    ) -> Result<ShardMetadata, Error> {
        self.check_parameters("computes");
        self.trainer.contribute_with_hook(shard, out, on_gradient)
    }

    fn apply(
        &mut self,
        reduced: View<'_>,
        metadata: &[ShardMetadata],
    ) -> Result<StepReport, Error> {
        let report = self.trainer.apply(reduced, metadata)?;
        self.check_held_state();
        self.notify(Change::Applied);
        Ok(report)
    }

    fn begin(&mut self) -> Result<(), Error> {
        self.trainer.begin()?;
        self.check_held_state();
        Ok(())
    }

    fn load_state(&mut self, progress: Progress, parts: Vec<Vec<f32>>) -> Result<(), Error> {
        self.trainer.load_state(progress, parts)?;
        self.check_held_state();
        self.notify(Change::Received);
        Ok(())
    }

    fn restore(&mut self, files: &Files, identity: &str) -> Result<(), CheckpointError> {
        self.trainer.restore(files, identity)?;
        self.check_held_state();
        self.check_parameters("starts");
        self.notify(Change::Received);
        Ok(())
    }

    fn snapshot(&self) -> Result<Snapshot, DeviceError> {
        self.check_parameters("writes a checkpoint");
        self.trainer.snapshot()
    }

    fn as_sharded(&self) -> Option<&dyn ShardedState> {
        Some(self)
    }

    fn as_sharded_mut(&mut self) -> Option<&mut dyn ShardedState> {
        Some(self)
    }
}

impl<T: Fn(u64, Change)> Training for CheckedTrainer<T> {
    fn as_partitionable(&self) -> Option<&dyn Partitionable> {
        Some(self)
    }

    fn as_partitionable_mut(&mut self) -> Option<&mut dyn Partitionable> {
        Some(self)
    }
}

impl<T: Fn(u64, Change)> Evaluation for CheckedTrainer<T> {
    delegate! {
        fn num_eval_chunks() -> u32;
        fn tracks_best() -> bool;
        fn best_status() -> BestStatus;
    }

    fn chunk_metadata(&mut self, chunk: u32) -> Result<ShardMetadata, Error> {
        self.check_parameters("evaluates");
        self.trainer.chunk_metadata(chunk)
    }

    fn combine_chunks(
        &mut self,
        metadata: &[ShardMetadata],
    ) -> Result<BTreeMap<String, f64>, Error> {
        Ok(ShardMetadata::means(metadata))
    }

    fn on_evaluation(&mut self, _: &BTreeMap<String, f64>) -> Result<(), Error> {
        self.trainer
            .on_evaluation(&scripted_evaluation(self.trainer.step()))
    }
}

impl<T: Fn(u64, Change)> ShardedState for CheckedTrainer<T> {
    delegate! {
        fn held_segments() -> Vec<u32>;
        fn num_segment_values(segment: u32) -> usize;
        fn segment(segment: u32) -> Result<Option<Cow<'_, [f32]>>, DeviceError>;
    }

    fn retain_segments(&mut self, retained: &BTreeSet<u32>) {
        self.trainer.retain_segments(retained);
        self.notify(Change::SegmentsChanged(
            self.trainer.held_segments().into_iter().collect(),
        ));
    }

    fn insert_segment(&mut self, segment: u32, values: Vec<f32>) -> Result<(), Error> {
        self.last_received = Some(segment);
        self.trainer.insert_segment(segment, values)?;
        self.notify(Change::SegmentsChanged(
            self.trainer.held_segments().into_iter().collect(),
        ));
        Ok(())
    }
}

impl<T: Fn(u64, Change)> Partitionable for CheckedTrainer<T> {
    delegate! {
        fn num_parameters(segment: u32) -> usize;
        fn parameters(segment: u32) -> Result<Cow<'_, [f32]>, DeviceError>;
        fn segment_digest(segment: u32) -> Result<Option<[u8; 32]>, DeviceError>;
        fn as_sequential() -> Result<&dyn SequentialModel, Error>;
        fn sizes() -> Result<Model, Error>;
        fn validation_chunk(chunk: u32) -> Result<Batch, Error>;
    }

    fn set_parameters(&mut self, segment: u32, values: &[f32]) {
        if self.last_received.take() != Some(segment) || !self.drops_parameters {
            self.trainer.set_parameters(segment, values);
        }
    }

    fn set_progress(&mut self, progress: Progress) {
        self.trainer.set_progress(progress);
        self.notify(Change::Received);
    }

    fn partial_snapshot(
        &self,
        with_parameters: bool,
        segments: &BTreeSet<u32>,
    ) -> Result<Snapshot, DeviceError> {
        if with_parameters {
            self.check_parameters("writes a checkpoint");
        }
        self.trainer.partial_snapshot(with_parameters, segments)
    }

    fn profile_sections(&mut self, now: &dyn Fn() -> Duration) -> Result<SectionProfile, Error> {
        self.trainer.profile_sections(now)
    }

    fn samples(&mut self, shard: ShardId) -> Result<ShardSamples, Error> {
        self.check_held_state();
        self.trainer.samples(shard)
    }

    fn apply_sums(
        &mut self,
        sums: &SegmentSums,
        metadata: &[ShardMetadata],
    ) -> Result<StepReport, Error> {
        let report = self.trainer.apply_sums(sums, metadata)?;
        self.check_held_state();
        self.notify(Change::Applied);
        Ok(report)
    }
}
