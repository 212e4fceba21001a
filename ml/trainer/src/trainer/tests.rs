//! Tests of the trainer, using a minimal linear regression model.
//!
//! Each step's global batch is split into fixed slices, called shards. A shard produces a gradient
//! and metadata: its metrics and a digest of its samples.

mod invalid_calls;
mod not_finite;
mod skips;

use std::collections::BTreeMap;
use std::path::Path;

use muster_cluster::ids::{History, JobName};
use muster_cluster::job::spec::top_level;
use muster_cluster::job::{Affects, JobDraft, Schema};
use muster_cluster::tree::{self, IndexRange};

use super::*;
use crate::checkpoint::{self, FileKind, Meta};
use crate::flat_params::{FlatParams, Group};
use crate::learner::LearnerError;
use crate::rng::ShardRng;
use crate::vector::Vector;

/// Fits `label = features . weight + bias` with squared error. A buffer holds the mean label.
struct Regression {
    num_features: usize,
}

impl Learner for Regression {
    fn layout(&self) -> Layout {
        let mut layout = Layout::default();
        layout.push("weight", [self.num_features, 1], Group::Weight);
        layout.push("bias", [1], Group::Bias);
        layout.push("mean", [1], Group::Buffer);
        layout
    }

    fn init(&self, seed: u64) -> Vec<f32> {
        let mut values = vec![0.01 * (seed % 7) as f32; self.num_features];
        values.extend([0.0, 0.0]);
        values
    }

    fn contribute(
        &mut self,
        flat_params: &FlatParams,
        batch: &Batch,
        _rng: &ShardRng,
        out: &mut [f32],
    ) -> Result<Metrics, LearnerError> {
        let FlatParams::Host(flat_params) = flat_params else {
            return Err(LearnerError("expected parameters on the host".to_owned()));
        };
        let n = self.num_features;
        let count = batch.labels.len() as f32;
        out.fill(0.0);
        let mut loss = 0.0_f64;
        for (features, &label) in batch.inputs.features().chunks_exact(n).zip(&batch.labels) {
            let products = features.iter().zip(&flat_params[..n]).map(|(x, w)| x * w);
            let error = products.fold(flat_params[n], |sum, product| sum + product) - label as f32;
            for (out, x) in out.iter_mut().zip(features) {
                *out += 2.0 * error * x / count;
            }
            out[n] += 2.0 * error / count;
            out[n + 1] += label as f32 / count;
            loss += f64::from(error) * f64::from(error);
        }
        let sums = BTreeMap::from([("loss".to_owned(), loss)]);
        Ok(Metrics {
            num_samples: batch.labels.len() as u64,
            sums,
        })
    }

    fn evaluate(
        &mut self,
        flat_params: &FlatParams,
        batch: &Batch,
    ) -> Result<Metrics, LearnerError> {
        let mut gradient = vec![0.0; self.num_features + 2];
        self.contribute(flat_params, batch, &ShardRng::new(0, 0, 0), &mut gradient)
    }
}

const NUM_SHARDS: u32 = 4;
const NUM_ROWS: u64 = 50;

/// Writes rows `a,b,label` to `folder` and returns a job that trains on them with the given
/// `[optimizer]` section.
pub(crate) fn job(folder: &Path, optimizer: &str) -> Recipe {
    let source = folder.join("rows.csv");
    let rows =
        (0..NUM_ROWS).map(|i| format!("{},{},{}\n", i % 8, i * 5 % 13, (i % 8 + i * 5 % 13) / 3));
    std::fs::write(&source, rows.collect::<String>()).expect("a writable folder");
    let text = format!(
        "[data]\nsource = \"rows.csv\"\nshape = [2]\nnum_classes = 10\nscale = 10.0\n\
         [train]\nseed = 3\nglobal_batch_size = 16\nlogical_shards = {NUM_SHARDS}\nepochs = 10\n\
         clip_norm = 1.0\n\
         [schedule]\nkind = \"cosine\"\nwarmup_steps = 3\nfinal_factor = 0.1\n\
         [optimizer]\nlearning_rate = 0.05\n{optimizer}"
    );
    let sections = [top_level()].into_iter().chain(crate::recipe::sections());
    let schema = Schema {
        sections: sections.collect(),
    };
    let draft = JobDraft::parse(&schema, &text, "job.toml", "rows", &[]).expect("a draft");
    let mut table = draft.resolve(&schema, folder).finish().expect("a job");
    let digest = Dataset::digest_file(&source).expect("a readable file");
    table.set("data.digest", digest, Affects::State);
    schedule::add_implied_keys(&mut table);
    Recipe::read(&table).expect("a complete table")
}

pub(crate) const ADAMW: &str = "kind = \"adamw\"";
const SGD: &str = "kind = \"sgd\"\nweight_decay = 0.01";
const MOMENTUM: &str = "kind = \"sgd\"\nweight_decay = 0.01\nmomentum = 0.9";

pub(crate) fn trainer(recipe: &Recipe) -> Trainer {
    let dataset = Dataset::load(&recipe.data).expect("valid rows");
    let learner = Box::new(Regression { num_features: 2 });
    Trainer::new(recipe, learner, dataset).expect("a valid job")
}

fn reduce_sequentially(trainer: &mut Trainer) -> (Vec<f32>, Vec<ShardMetadata>) {
    let mut sum = vec![0.0_f32; trainer.num_elements()];
    let mut metadata = Vec::new();
    for shard in 0..NUM_SHARDS {
        let mut out = Vector::from(vec![f32::NAN; sum.len()]);
        metadata.push(
            trainer
                .contribute(ShardId(shard), &mut out)
                .expect("a shard of the job"),
        );
        let out = out.host().expect("readable");
        sum.iter_mut()
            .zip(&out[..])
            .for_each(|(sum, value)| *sum += value);
    }
    (sum, metadata)
}

pub(crate) fn run(trainer: &mut Trainer, num_steps: u64) -> Vec<StepReport> {
    let steps = (0..num_steps).map(|_| {
        let (sum, metadata) = reduce_sequentially(trainer);
        trainer.apply(&sum, &metadata).expect("a complete step")
    });
    steps.collect()
}

fn state(trainer: &Trainer) -> (Step, String, String, String) {
    (
        trainer.step(),
        trainer.parameter_hash().expect("readable"),
        optimizer_hash(trainer).expect("all segments are held"),
        trainer.sample_hash(),
    )
}

fn optimizer_hash(trainer: &Trainer) -> Option<String> {
    trainer.optimizer_hash().expect("readable")
}

fn files(trainer: &Trainer, has_sharded_optimizer: bool) -> checkpoint::Files {
    let job = JobName::new("rows").expect("a name");
    let meta = Meta {
        job,
        identity: trainer.identity().to_owned(),
        history: History(1),
    };
    let encode = |kind| {
        let snapshot = trainer.snapshot().expect("readable");
        checkpoint::encode(&snapshot, kind, &meta).to_vec()
    };
    let files = FileKind::all(has_sharded_optimizer).into_iter();
    files
        .map(|kind| (kind.to_string(), encode(kind).into()))
        .collect()
}

/// Reduces a step as `num_ranks` ranks would: each sums the subtrees of its shards, and the partial
/// sums are combined along the tree.
fn reduce_over_ranks(trainer: &mut Trainer, num_ranks: u32) -> (Vec<f32>, Vec<ShardMetadata>) {
    let mut add = |mut left: Vec<f32>, right: Vec<f32>| {
        left.iter_mut()
            .zip(&right)
            .for_each(|(left, right)| *left += right);
        left
    };
    let mut metadata = Vec::new();
    let mut subtree_sums = BTreeMap::new();
    for range in tree::split_evenly(NUM_SHARDS, num_ranks).expect("no more ranks than shards") {
        for subtree in tree::subtrees(NUM_SHARDS, range) {
            let mut leaf = |node: IndexRange| {
                (node.num_shards() == 1).then(|| {
                    let mut out = Vector::from(vec![f32::NAN; trainer.num_elements()]);
                    let shard_metadata = trainer.contribute(ShardId(node.start), &mut out);
                    metadata.push(shard_metadata.expect("a shard of the job"));
                    out.host().expect("readable").into_owned()
                })
            };
            subtree_sums.insert(
                subtree,
                tree::fold(subtree, &mut leaf, &mut add).expect("complete subtree"),
            );
        }
    }
    let all = IndexRange::new(0, NUM_SHARDS);
    let sum = tree::fold(all, &mut |node| subtree_sums.remove(&node), &mut add)
        .expect("every subtree is present");
    (sum, metadata)
}

#[test]
fn results_are_bitwise_identical_for_any_number_of_ranks() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    // Avoid Adam and clipping, which would hide differences in the gradient's low bits.
    let mut spec = job(folder.path(), MOMENTUM);
    spec.train.clip_norm = None;
    let mut results = Vec::new();
    for num_ranks in [1, 2, 3, 4] {
        let mut trainer = trainer(&spec);
        let mut reports = Vec::new();
        for _ in 0..20 {
            let (sum, metadata) = reduce_over_ranks(&mut trainer, num_ranks);
            reports.push(trainer.apply(&sum, &metadata).expect("a complete step"));
        }
        results.push((state(&trainer), reports));
    }
    assert!(results.iter().all(|result| *result == results[0]));

    // Confirm that the order of additions matters: sequential summation gives different sums.
    let mut trainer = trainer(&spec);
    let mut num_different = 0;
    for _ in 0..20 {
        let (sequential_sum, metadata) = reduce_sequentially(&mut trainer);
        num_different += u32::from(sequential_sum != reduce_over_ranks(&mut trainer, 1).0);
        trainer
            .apply(&sequential_sum, &metadata)
            .expect("a complete step");
    }
    assert!(num_different > 5, "{num_different} of 20");
}

/// The trainer must be `Send`, because a rank trains on a dedicated thread.
#[test]
fn trainer_can_move_to_another_thread() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut trainer = trainer(&job(folder.path(), ADAMW));
    let thread = std::thread::spawn(move || run(&mut trainer, 1)[0].step);
    assert_eq!(thread.join().expect("no panic"), Step(1));
}

#[test]
fn training_lowers_the_loss_and_updates_all_state() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut trainer = trainer(&job(folder.path(), ADAMW));
    let before = state(&trainer);
    assert_eq!(
        trainer.total_steps(),
        25,
        "ten epochs of 40 rows in batches of 16"
    );
    let reports = run(&mut trainer, 25);
    let after = state(&trainer);
    assert_eq!(after.0, Step(25));
    assert!(before.1 != after.1 && before.2 != after.2 && before.3 != after.3);
    assert!(
        reports[24].means["loss"] < 0.7 * reports[0].means["loss"],
        "{reports:?}"
    );
    assert_eq!(reports[0].step, Step(1));
    // A 3-step warmup starts at 1/4.
    assert_eq!(
        reports[0].learning_rate,
        0.05 * schedule::factor(&trainer.schedule, 25, 0)
    );
    assert!(reports[1].learning_rate > reports[0].learning_rate);
}

#[test]
fn restored_run_is_bitwise_identical_to_an_uninterrupted_one() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    for kind in [ADAMW, MOMENTUM, SGD] {
        let spec = job(folder.path(), kind);
        let mut uninterrupted = trainer(&spec);
        run(&mut uninterrupted, 20);

        let mut stopped = trainer(&spec);
        run(&mut stopped, 8);
        let state_at_step_8 = state(&stopped);
        let files =
            [false, true].map(|has_sharded_optimizer| files(&stopped, has_sharded_optimizer));
        run(&mut stopped, 3);
        for files in files {
            let mut resumed = trainer(&spec);
            let identity = resumed.identity().to_owned();
            resumed
                .restore(&files, &identity)
                .expect("a complete checkpoint");
            assert_eq!(state(&resumed), state_at_step_8);
            run(&mut resumed, 12);
            assert_eq!(state(&resumed), state(&uninterrupted), "{kind:?}");
        }
    }
}

#[test]
fn snapshot_is_unaffected_by_later_steps() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut trainer = trainer(&job(folder.path(), ADAMW));
    run(&mut trainer, 2);
    let snapshot = trainer.snapshot().expect("readable");
    let expected = state(&trainer);
    run(&mut trainer, 1);
    let actual = (
        snapshot.step(),
        snapshot
            .parameter_hash()
            .expect("the parameters were copied"),
        snapshot
            .optimizer()
            .hash()
            .expect("all segments were copied"),
        snapshot.sample_hash(),
    );
    assert_eq!(actual, expected);
}

#[test]
fn only_the_segment_owner_updates_parameters_and_others_copy_them() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let spec = job(folder.path(), ADAMW);
    let mut owner = trainer(&spec);
    let mut other = trainer(&spec);
    // The flat parameter buffer is so small that it lies entirely in the last of the 32 segments.
    // `other` keeps only the empty first segment.
    other.retain_segments(&BTreeSet::from([0]));
    let before = other.parameter_hash();
    for _ in 0..3 {
        let (sum, metadata) = reduce_sequentially(&mut owner);
        let report = owner.apply(&sum, &metadata).expect("a complete step");
        let other_report = other.apply(&sum, &metadata).expect("a complete step");
        assert_eq!(report, other_report);
        assert_eq!(
            (other.step(), other.sample_hash()),
            (owner.step(), owner.sample_hash())
        );
        assert_eq!(optimizer_hash(&other), None);
    }
    assert_eq!(other.parameter_hash(), before);
    other.set_parameters(31, &owner.parameters(31).expect("readable"));
    let segment = owner
        .segment(31)
        .expect("readable")
        .expect("the segment is held");
    let segment = segment.into_owned();
    other
        .insert_segment(31, segment.clone())
        .expect("a complete segment");
    other
        .insert_segment(30, segment)
        .expect_err("segment 30 is empty");
    assert_eq!(other.parameter_hash(), owner.parameter_hash());
    run(&mut owner, 2);
    let (sum, metadata) = reduce_sequentially(&mut trainer(&spec));
    assert!(other.apply(&sum, &metadata).is_ok());
    let snapshot = other.partial_snapshot(false, &BTreeSet::from([31]));
    let snapshot = snapshot.expect("readable");
    assert_eq!(
        (snapshot.parameter_hash(), snapshot.optimizer().num_values()),
        (None, 8)
    );
}

#[test]
fn state_transfer_works_for_any_split_into_parts() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let spec = job(folder.path(), ADAMW);
    let mut sender = trainer(&spec);
    run(&mut sender, 2);
    let len = sender.num_state_values();
    for first in 0..=len {
        for second in first..=len {
            let parts = [0..first, first..second, second..len];
            let slices = parts.map(|range| sender.values(range).expect("readable"));
            let parts = slices
                .iter()
                .flatten()
                .map(|slice| slice.to_vec())
                .collect();
            let mut receiver = trainer(&spec);
            receiver
                .load_state(sender.progress(), parts)
                .expect("complete state");
            assert_eq!(
                state(&receiver),
                state(&sender),
                "split at {first} and {second}"
            );
        }
    }
    let mut receiver = trainer(&spec);
    let before = state(&receiver);
    let all = sender.values(0..len).expect("readable").concat();
    assert!(
        receiver
            .load_state(sender.progress(), vec![all[1..].to_vec()])
            .is_err()
    );
    assert_eq!(state(&receiver), before);
}

#[test]
fn snapshots_and_state_slices_share_memory_but_do_not_see_later_steps() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let spec = job(folder.path(), ADAMW);
    let [mut source, mut reference] = [(); 2].map(|()| trainer(&spec));
    run(&mut source, 2);
    run(&mut reference, 2);
    let all = 0..source.num_state_values();
    let slices = source.values(all.clone()).expect("readable");
    let snapshot = source.snapshot().expect("readable");
    let segment = source.held_segments().pop().expect("a segment");
    let address = source.segment(segment).unwrap().unwrap().as_ptr();
    assert_eq!(slices.last().unwrap().as_ptr(), address);
    assert_eq!(snapshot.optimizer().segments[&segment].as_ptr(), address);

    run(&mut source, 1);
    assert_ne!(source.optimizer_hash(), reference.optimizer_hash());
    assert_eq!(slices, reference.values(all).expect("readable"));
    assert_eq!(snapshot, reference.snapshot().expect("readable"));
}

#[test]
fn seed_determines_the_sample_order_and_the_parameters() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let run_with_seed = |seed| {
        let mut spec = job(folder.path(), ADAMW);
        spec.train.seed = seed;
        let mut trainer = trainer(&spec);
        run(&mut trainer, 3);
        (state(&trainer).1, trainer.sample_hash())
    };
    let first = run_with_seed(3);
    let repeated = run_with_seed(3);
    let other = run_with_seed(4);
    assert_eq!(first, repeated);
    assert!(first.0 != other.0 && first.1 != other.1);
}

#[test]
fn buffers_become_the_mean_over_shards_regardless_of_clipping() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut spec = job(folder.path(), ADAMW);
    spec.train.clip_norm = Some(1e-3);
    let mut trainer = trainer(&spec);
    let (sum, metadata) = reduce_sequentially(&mut trainer);
    trainer.apply(&sum, &metadata).expect("a complete step");
    assert_eq!(
        trainer
            .flat_params
            .full()
            .expect("not partitioned")
            .host()
            .expect("readable")[3],
        sum[3] / 4.0
    );
}

#[test]
fn shard_digests_cover_every_row_that_was_read() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut trainer = trainer(&job(folder.path(), ADAMW));
    let (_, metadata) = reduce_sequentially(&mut trainer);
    for (shard, shard_metadata) in (0..).zip(&metadata) {
        let rows = trainer
            .order
            .ids(0, ShardId(shard))
            .into_iter()
            .map(|id| trainer.dataset.row(id));
        let bytes: Vec<u8> = rows.flat_map(u64::to_le_bytes).collect();
        assert_eq!(bytes.len(), 4 * 8);
        assert_eq!(shard_metadata.digest, *blake3::hash(&bytes).as_bytes());
    }
}
