//! Compares a job on a device with the same job on the host. The losses must stay close, and
//! results on the device must be bitwise identical for any number of ranks. The device is CubeCL's
//! CPU runtime, which runs the same kernels as a GPU. `muster doctor` checks the kernels on a real
//! GPU.

use muster_models::{ComputeOptions, SampleShape, build_model};
use muster_tensor::Device;
use muster_trainer::recipe::Recipe;
use muster_trainer::tree::{self, IndexRange};
use muster_trainer::{Dataset, ShardId, Trainer, Vector};

use crate::common::training;

const EXAMPLE_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/digits");

fn job(overrides: &[&str]) -> Recipe {
    training::job(EXAMPLE_DIR, "job.toml", overrides)
}

fn trainer(recipe: &Recipe, device: &Device) -> Trainer {
    let dataset = Dataset::load(&recipe.data).expect("valid data");
    let compute = ComputeOptions {
        device: device.clone(),
        precision: recipe.train.precision,
        recompute: recipe.train.recompute,
    };
    let learner = build_model(&recipe.table, &SampleShape::from_recipe(recipe), &compute);
    Trainer::new(recipe, learner.expect("a valid model"), dataset)
        .expect("the model and data match the job")
}

/// Runs `num_steps` steps and returns their losses. The gradients of the shards are summed in the
/// order that `num_ranks` ranks would use, and stay on the trainer's device.
fn losses(trainer: &mut Trainer, num_shards: u32, num_ranks: u32, num_steps: u64) -> Vec<f64> {
    let mut losses = Vec::new();
    for _ in 0..num_steps {
        let mut metadata = Vec::new();
        let mut subtree_sums = std::collections::BTreeMap::new();
        for range in tree::split_evenly(num_shards, num_ranks).expect("no more ranks than shards") {
            for subtree in tree::subtrees(num_shards, range) {
                let mut compute_shard = |node: IndexRange| {
                    (node.num_shards() == 1).then(|| {
                        let mut out = Vector::from(vec![0.0; trainer.num_elements()]);
                        let shard_metadata = trainer.contribute(ShardId(node.start), &mut out);
                        metadata.push(shard_metadata.expect("valid samples"));
                        out
                    })
                };
                let sum = tree::fold(subtree, &mut compute_shard, &mut Vector::sum);
                subtree_sums.insert(subtree, sum.expect("every shard is present"));
            }
        }
        let all_shards = IndexRange::new(0, num_shards);
        let sum = tree::fold(
            all_shards,
            &mut |node| subtree_sums.remove(&node),
            &mut Vector::sum,
        );
        let report = trainer.apply(&sum.expect("every subtree is present"), &metadata);
        losses.push(report.expect("a finite step").means["loss"]);
    }
    losses
}

#[test]
fn device_losses_track_host_losses() {
    // Disable dropout, so that rounding differences cannot affect which activations are dropped.
    for overrides in [
        &["model.dropout=0.0"][..],
        &[
            "model.dropout=0.0",
            "optimizer.kind=sgd",
            "optimizer.learning_rate=0.05",
        ],
    ] {
        let spec = job(overrides);
        let num_shards = spec.train.logical_shards;
        let host = losses(&mut trainer(&spec, &Device::Host), num_shards, 1, 12);
        let device = losses(&mut trainer(&spec, &Device::cube_cpu()), num_shards, 1, 12);
        for (step, (host, device)) in host.iter().zip(&device).enumerate() {
            // Sums of up to 576 products in a different order cause a few rounding errors of 6e-8
            // per layer and step, and the error accumulates over steps.
            let tolerance = 2e-5 * (1.0 + step as f64);
            assert!(
                (host - device).abs() <= tolerance * host.abs(),
                "step {step}: {host} on the host, {device} on the device"
            );
        }
    }
}

#[test]
fn device_results_are_identical_for_any_number_of_ranks() {
    let spec = job(&[]);
    let num_shards = spec.train.logical_shards;
    let final_hashes: Vec<_> = [1, 2, 3, 8]
        .into_iter()
        .map(|num_ranks| {
            let mut trainer = trainer(&spec, &Device::cube_cpu());
            losses(&mut trainer, num_shards, num_ranks, 3);
            let parameter_hash = trainer.parameter_hash().expect("readable");
            (parameter_hash, trainer.optimizer_hash().expect("readable"))
        })
        .collect();
    assert!(
        final_hashes.iter().all(|hashes| *hashes == final_hashes[0]),
        "{final_hashes:?}"
    );
}

#[test]
fn state_round_trips_between_device_and_host() {
    let spec = job(&[]);
    let num_shards = spec.train.logical_shards;
    let mut sender = trainer(&spec, &Device::cube_cpu());
    losses(&mut sender, num_shards, 1, 2);
    let values = sender
        .values(0..sender.num_state_values())
        .expect("readable")
        .concat();
    let mut receiver = trainer(&spec, &Device::Host);
    receiver
        .load_state(sender.progress(), vec![values.clone()])
        .expect("a complete state");
    let hashes = |trainer: &Trainer| {
        let parameter_hash = trainer.parameter_hash().expect("readable");
        (
            parameter_hash,
            trainer.optimizer_hash().expect("readable"),
            trainer.step(),
        )
    };
    assert_eq!(hashes(&receiver), hashes(&sender));
    let mut restored_trainer = trainer(&spec, &Device::cube_cpu());
    let third = values.len() / 3;
    let parts = vec![values[..third].to_vec(), values[third..].to_vec()];
    restored_trainer
        .load_state(receiver.progress(), parts)
        .expect("a complete state");
    assert_eq!(hashes(&restored_trainer), hashes(&sender));
    // The optimizer state is divided into 32 segments. Drop four of them, then restore one.
    let retained = (0..16).chain(20..32).collect();
    let segment = restored_trainer
        .segment(17)
        .expect("readable")
        .expect("the segment is present")
        .into_owned();
    restored_trainer.retain_segments(&retained);
    assert_eq!(restored_trainer.held_segments().len(), 28);
    assert_eq!(restored_trainer.optimizer_hash().expect("readable"), None);
    restored_trainer
        .insert_segment(17, segment)
        .expect("the segment has the right length");
    let restored = restored_trainer.segment_digest(17);
    let original = sender.segment_digest(17);
    assert_eq!(restored.expect("readable"), original.expect("readable"));
}
