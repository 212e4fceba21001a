//! What is trained: the product's trainer, which is watched. And the undisturbed run, computed without ranks.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use muster_cluster::job::spec::{JobSpec, top};
use muster_cluster::job::{Decides, JobDraft, Schema};
use muster_cluster::partition::Model;
use muster_collective::{Accumulator, Pool};
use muster_trainer::best::Standing;
use muster_trainer::chain::Chain;
use muster_trainer::checkpoint::{CheckpointError, Files};
use muster_trainer::passage::ShardSamples;
use muster_trainer::recipe::{self, Recipe};
use muster_trainer::sums::SegmentSums;
use muster_trainer::{
    Batch, Dataset, DeviceError, Error, Head, Metrics, ShardId, ShardNote, Snapshot, Step,
    StepReport, Trainer, Training, Trial, Vector, View, schedule,
};

use super::mixer::{Mixer, NUM_ELEMENTS};

pub(crate) const NUM_SHARDS: u32 = 8;
pub(crate) const TOTAL_STEPS: u64 = 70;
pub(crate) const CHECKPOINT_EVERY: u64 = 6;
pub(crate) const CHECKPOINT_KEEP: u32 = 2;
pub(crate) const EVALUATE_EVERY: u64 = 5;
pub(crate) const PATIENCE: u64 = 3;

/// What the control plane calls the job's identity.
pub(crate) const IDENTITY: &str = "simulated";

/// The work of the job, and its samples.
static JOB: LazyLock<(Recipe, Dataset)> = LazyLock::new(|| {
    let folder = tempfile::tempdir().unwrap();
    let source = folder.path().join("rows.csv");
    let rows: String = (0..300).map(|row| format!("{row},{}\n", row % 2)).collect();
    std::fs::write(&source, rows).unwrap();
    let text = format!(
        "[data]\nsource = \"rows.csv\"\nshape = [1]\nnum_classes = 2\nholdout = 0.5\n[train]\nseed = 5\n\
         global_batch_size = {NUM_SHARDS}\nlogical_shards = {NUM_SHARDS}\nsteps = {TOTAL_STEPS}\n\
         evaluate_every_steps = {EVALUATE_EVERY}\nclip_norm = 1.0\n\
         [optimizer]\nkind = \"sgd\"\nmomentum = 0.9\nlearning_rate = 0.1\n"
    );
    let sections = [top()].into_iter().chain(recipe::sections());
    let schema = Schema {
        sections: sections.collect(),
    };
    let draft = JobDraft::parse(&schema, &text, "job.toml", "rows", &[]).unwrap();
    let mut table = draft.resolve(&schema, folder.path()).finish().unwrap();
    let digest = Dataset::digest_file(&source).unwrap();
    table.set("data.digest", digest, Decides::State);
    schedule::spell_out(&mut table);
    let recipe = Recipe::read(&table).unwrap();
    let dataset = Dataset::load(&recipe.data).unwrap();
    (recipe, dataset)
});

pub(crate) fn recipe() -> &'static Recipe {
    &JOB.0
}

fn trainer(is_divided: bool, ends_early: bool) -> Trainer {
    let (mut recipe, dataset) = JOB.clone();
    if ends_early {
        recipe
            .table
            .set("train.steps", 2 * TOTAL_STEPS, Decides::Course);
        recipe
            .table
            .set("train.patience", PATIENCE, Decides::Course);
        recipe = Recipe::read(&recipe.table).unwrap();
    }
    let new = if is_divided {
        Trainer::divided
    } else {
        Trainer::new
    };
    new(&recipe, Box::new(Mixer::new()), dataset).unwrap()
}

/// The evaluation behind a step as a trainer is told it: some are better than all before, and then none, so that patience
/// ends with [`TOTAL_STEPS`].
fn told_means(step: Step) -> BTreeMap<String, f64> {
    let is_better = [5, 10, 25, 30, 45, TOTAL_STEPS - PATIENCE * EVALUATE_EVERY].contains(&step.0);
    [(
        "loss".to_owned(),
        if is_better { 1.0 / step.0 as f64 } else { 1.0 },
    )]
    .into()
}

/// The state of the job after so many steps.
#[derive(Debug)]
pub(crate) struct State {
    /// By segment: its parameters, and its part of the optimizer's state.
    segments: BTreeMap<u32, [Vec<f32>; 2]>,
    pub(crate) arena_hash: String,
    pub(crate) optimizer_hash: String,
    pub(crate) trace: String,
    head: Head,
}

impl State {
    fn of(trainer: &Trainer) -> Self {
        let segment = |segment: u32| {
            let values = trainer.segment(segment).unwrap().unwrap();
            let parameters = trainer.parameters(segment).unwrap();
            (segment, [parameters.into_owned(), values.into_owned()])
        };
        Self {
            segments: trainer.kept().into_iter().map(segment).collect(),
            arena_hash: trainer.arena_hash().unwrap(),
            optimizer_hash: trainer.optimizer_hash().unwrap().unwrap(),
            trace: trainer.trace(),
            head: trainer.head(),
        }
    }
}

/// The state after each step of an undisturbed run.
pub(crate) static UNDISTURBED: LazyLock<Vec<State>> = LazyLock::new(|| undisturbed(false));

/// The same with the best parameters.
static WITH_BEST: LazyLock<Vec<State>> = LazyLock::new(|| undisturbed(true));

fn undisturbed(ends_early: bool) -> Vec<State> {
    let mut trainer = trainer(false, ends_early);
    let mut states = vec![State::of(&trainer)];
    for _ in 0..TOTAL_STEPS {
        let mut sums = Accumulator::new(NUM_SHARDS, NUM_ELEMENTS, Pool::default());
        let notes = (0..NUM_SHARDS).map(ShardId).map(|shard| {
            let mut values = Vector::Host(sums.buffer());
            let note = trainer.contribute(shard, &mut values).unwrap();
            sums.push(shard, values.into_host().unwrap()).unwrap();
            note
        });
        let notes: Vec<ShardNote> = notes.collect();
        trainer
            .apply(&sums.subtrees()[0].values[..], &notes)
            .unwrap();
        states.push(State::of(&trainer));
        if trainer.step().0.is_multiple_of(EVALUATE_EVERY) {
            trainer.evaluated(&told_means(trainer.step())).unwrap();
        }
    }
    states
}

/// What happens to a trainer that is of interest.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    /// It made a step.
    Applied,
    /// It took over another state.
    Received,
    /// It has these segments of the optimizer's state now.
    Kept(BTreeSet<u32>),
    /// Something is not as it has to be.
    Wrong(String),
}

/// The trainer of a rank, which tells what happens to it.
pub(crate) struct Watched<T> {
    trainer: Trainer,
    tell: T,
    /// Whether it has the parameters of its segments alone.
    is_divided: bool,
    /// A planted bug: segments come without their parameters.
    forgets_parameters: bool,
    /// The segment that has come last.
    taken: Option<u32>,
}

impl<T> std::fmt::Debug for Watched<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.trainer.fmt(f)
    }
}

impl<T: Fn(u64, Change)> Watched<T> {
    pub(crate) fn new(tell: T, spec: &JobSpec, forgets_parameters: bool) -> Self {
        let is_divided = spec.workers.partition.is_divided();
        Self {
            trainer: trainer(is_divided, spec.work.table.get("train.patience").is_some()),
            is_divided,
            tell,
            forgets_parameters,
            taken: None,
        }
    }

    fn tell(&self, change: Change) {
        (self.tell)(self.trainer.step().0, change);
    }

    fn expected(&self) -> &'static State {
        let step = usize::try_from(self.trainer.step().0).unwrap();
        let states = if self.trainer.keeps_evaluations() {
            &WITH_BEST
        } else {
            &UNDISTURBED
        };
        &states[step.min(states.len() - 1)]
    }

    /// Checks the segments that are kept.
    fn check_kept(&self) {
        let expected = self.expected();
        for segment in self.trainer.kept() {
            let [parameters, values] = &expected.segments[&segment];
            let found = self.trainer.segment(segment).unwrap().unwrap();
            if found[..] != values[..]
                || self.trainer.parameters(segment).unwrap()[..] != parameters[..]
            {
                self.tell(Change::Wrong(format!(
                    "has another state than the undisturbed run, in segment {segment}"
                )));
            }
        }
        if self.trainer.head().best != expected.head.best {
            self.tell(Change::Wrong("has another best evaluation".to_owned()));
        }
        if self.trainer.trace() != expected.trace {
            self.tell(Change::Wrong("has read other samples".to_owned()));
        }
    }

    /// Checks all parameters, with which something is about to be done.
    fn check_parameters(&self, what: &str) {
        let is_right = |(segment, [parameters, _]): (&u32, &[Vec<f32>; 2])| {
            self.trainer.parameters(*segment).unwrap()[..] == parameters[..]
        };
        if !self.is_divided && !self.expected().segments.iter().all(is_right) {
            self.tell(Change::Wrong(format!(
                "{what} with parameters that are not of that step"
            )));
        }
    }
}

/// Hands each call to the method of that name.
macro_rules! hand_over {
    ($(fn $name:ident($($a:ident: $at:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self $(, $a: $at)*) -> $result {
            self.trainer.$name($($a),*)
        })*
    };
}

impl<T: Fn(u64, Change)> Training for Watched<T> {
    hand_over! {
        fn step() -> Step;
        fn total_steps() -> u64;
        fn trace() -> String;
        fn head() -> Head;
        fn num_elements() -> usize;
        fn rows(step: Step, shard: ShardId) -> Vec<u64>;
        fn num_eval_chunks() -> u32;
        fn keeps_evaluations() -> bool;
        fn standing() -> Standing;
        fn num_state_values() -> usize;
        fn values(range: Range<usize>) -> Result<Vec<f32>, DeviceError>;
        fn arena_hash() -> Result<String, DeviceError>;
        fn optimizer_hash() -> Result<Option<String>, DeviceError>;
        fn kept() -> Vec<u32>;
        fn segment(segment: u32) -> Result<Option<Cow<'_, [f32]>>, DeviceError>;
        fn segment_digest(segment: u32) -> Result<Option<[u8; 32]>, DeviceError>;
        fn num_segment_values(segment: u32) -> usize;
        fn num_parameters(segment: u32) -> usize;
        fn parameters(segment: u32) -> Result<Cow<'_, [f32]>, DeviceError>;
        fn chain() -> Result<&dyn Chain, Error>;
        fn sizes() -> Result<Model, Error>;
        fn heldout(chunk: u32) -> Result<Batch, Error>;
    }

    fn identity(&self) -> &str {
        IDENTITY
    }

    /// A simulation has no time that is measured.
    fn take_reading_time(&mut self) -> Duration {
        Duration::ZERO
    }

    fn contribute(&mut self, shard: ShardId, out: &mut Vector) -> Result<ShardNote, Error> {
        self.check_parameters("computes");
        self.trainer.contribute(shard, out)
    }

    fn apply(&mut self, reduced: View<'_>, notes: &[ShardNote]) -> Result<StepReport, Error> {
        let report = self.trainer.apply(reduced, notes)?;
        self.check_kept();
        self.tell(Change::Applied);
        Ok(report)
    }

    fn begin(&mut self) -> Result<(), Error> {
        self.trainer.begin()?;
        self.check_kept();
        Ok(())
    }

    fn try_sections(&mut self, now: &dyn Fn() -> Duration) -> Result<Trial, Error> {
        self.trainer.try_sections(now)
    }

    fn samples(&mut self, shard: ShardId) -> Result<ShardSamples, Error> {
        self.check_kept();
        self.trainer.samples(shard)
    }

    fn apply_sums(&mut self, sums: &SegmentSums, notes: &[ShardNote]) -> Result<StepReport, Error> {
        let report = self.trainer.apply_sums(sums, notes)?;
        self.check_kept();
        self.tell(Change::Applied);
        Ok(report)
    }

    fn evaluate_chunk(&mut self, chunk: u32) -> Result<Metrics, Error> {
        self.check_parameters("evaluates");
        self.trainer.evaluate_chunk(chunk)
    }

    fn evaluated(&mut self, _: &BTreeMap<String, f64>) -> Result<(), Error> {
        self.trainer.evaluated(&told_means(self.trainer.step()))
    }

    fn take_over(&mut self, head: Head, parts: &[Vec<f32>]) -> Result<(), Error> {
        self.trainer.take_over(head, parts)?;
        self.check_kept();
        self.tell(Change::Received);
        Ok(())
    }

    fn restore(&mut self, files: &Files, identity: &str) -> Result<(), CheckpointError> {
        self.trainer.restore(files, identity)?;
        self.check_kept();
        self.check_parameters("begins");
        self.tell(Change::Received);
        Ok(())
    }

    fn snapshot_of(
        &self,
        with_parameters: bool,
        wanted: &BTreeSet<u32>,
    ) -> Result<Snapshot, DeviceError> {
        if with_parameters {
            self.check_parameters("writes a checkpoint");
        }
        self.trainer.snapshot_of(with_parameters, wanted)
    }

    fn keep(&mut self, kept: &BTreeSet<u32>) {
        self.trainer.keep(kept);
        self.tell(Change::Kept(self.trainer.kept().into_iter().collect()));
    }

    fn go_to(&mut self, head: Head) {
        self.trainer.go_to(head);
        self.tell(Change::Received);
    }

    fn take_segment(&mut self, segment: u32, values: Vec<f32>) -> Result<(), Error> {
        self.taken = Some(segment);
        self.trainer.take_segment(segment, values)?;
        self.tell(Change::Kept(self.trainer.kept().into_iter().collect()));
        Ok(())
    }

    fn set_parameters(&mut self, segment: u32, values: &[f32]) {
        if self.taken.take() != Some(segment) || !self.forgets_parameters {
            self.trainer.set_parameters(segment, values);
        }
    }
}
