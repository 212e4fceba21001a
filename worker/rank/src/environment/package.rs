//! The `muster` Python package, embedded in the binary. An environment or an image gets this copy,
//! which is certain to speak the same protocol as the rank.

use std::path::Path;
use std::{fs, io};

// `python-package` is a symbolic link to `python/muster`, which an sdist moves elsewhere.
macro_rules! embed {
    ($($name:literal)*) => {
        &[$((
            $name,
            include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/python-package/", $name)),
        )),*]
    };
}

/// The path and text of each file. A test checks this list. A build script that watched the folder
/// would rebuild the binary whenever Python writes bytecode there.
static FILES: &[(&str, &str)] = embed! {
    "__init__.py" "_random.py" "_results.py" "_run.py" "_serialize.py" "_training.py" "_types.py"
    "py.typed"
    "_adapt/__init__.py" "_adapt/_internals.py" "_adapt/axolotl.py" "_adapt/legacy_dpo.py"
    "_adapt/lightning.py" "_adapt/llamafactory.py" "_adapt/trainers.py" "_adapt/transformers.py"
    "_adapter/__init__.py" "_adapter/attributes.py" "_adapter/codec.py" "_adapter/constant_noise.py"
    "_adapter/folders.py" "_adapter/groups.py" "_adapter/lists.py" "_adapter/main_process.py"
    "_adapter/overrides.py" "_adapter/owners.py" "_adapter/profile.py" "_adapter/refusals.py"
    "_adapter/replacements.py" "_adapter/reports.py" "_adapter/rollback.py" "_adapter/run.py"
    "_adapter/split_effect.py" "_adapter/splitting.py" "_adapter/staging.py" "_adapter/store.py"
    "_checks/__init__.py" "_checks/devices.py" "_checks/duplicates.py" "_checks/hash_order.py"
    "_checks/loss_graph.py" "_checks/monitor.py" "_checks/sharded_models.py" "_checks/unsaved.py"
    "_checks/variables.py" "_checks/versions.py" "_checks/warnings.py"
    "_data/__init__.py" "_data/generator_search.py" "_data/generators.py" "_data/loader.py"
    "_data/phases.py" "_data/prefetch.py" "_data/preview.py" "_data/samples.py" "_data/sources.py"
    "_data/stream.py" "_data/transfer.py"
    "_groups/__init__.py" "_groups/accumulator.py" "_groups/agreement.py" "_groups/backend.py"
    "_groups/checksum.py" "_groups/column.py" "_groups/connection.py" "_groups/elastic.py"
    "_groups/elastic_support.py" "_groups/evaluation.py" "_groups/export.py"
    "_groups/file_format.py" "_groups/files.py" "_groups/first_group.py" "_groups/fsdp.py"
    "_groups/gradients.py" "_groups/hashing.py" "_groups/host_copy.py" "_groups/identity.py"
    "_groups/layout.py" "_groups/loss_scaling.py" "_groups/members.py" "_groups/membership.py"
    "_groups/ordered_sums.py" "_groups/probe.py" "_groups/results.py" "_groups/saving.py"
    "_groups/shadows.py" "_groups/slices.py" "_groups/stage_seeds.py" "_groups/state.py"
    "_groups/step.py" "_groups/stock_clipping.py" "_groups/sums.py" "_groups/support.py"
    "_host/__init__.py" "_host/console.py" "_host/files.py" "_host/launcher.py" "_host/libraries.py"
    "_host/local_rank.py" "_host/numerics.py" "_host/rank.py" "_host/seeds.py" "_host/signals.py"
    "_host/startup.py" "_host/tree.py"
    "_internals/__init__.py" "_internals/distributed.py" "_internals/frames.py"
    "_internals/library.py" "_internals/operators.py" "_internals/others.py" "_internals/pytorch.py"
    "_internals/sharding.py"
    "_loop/__init__.py" "_loop/actions.py" "_loop/backend.py" "_loop/barrier.py" "_loop/context.py"
    "_loop/evaluation.py" "_loop/first_rank.py" "_loop/handshake.py" "_loop/hooks.py"
    "_loop/host.py" "_loop/identity.py" "_loop/outer.py" "_loop/resident.py" "_loop/spikes.py"
    "_loop/step.py"
    "_probe/__init__.py" "_probe/probe.py" "_probe/profiler.py" "_probe/recorder.py"
    "_probe/records.py" "_probe/split.py" "_probe/values.py" "_probe/variables.py"
    "_reduction/__init__.py" "_reduction/all_reduce.py" "_reduction/area_pool.py"
    "_reduction/compact_area.py" "_reduction/exchange.py" "_reduction/gradient_area.py"
    "_reduction/gradients.py" "_reduction/group.py" "_reduction/link_search.py" "_reduction/nccl.py"
    "_reduction/overlap.py" "_reduction/reducer.py" "_reduction/resident.py"
    "_reduction/schedule.py" "_reduction/tied_weights.py"
    "_replay/__init__.py" "_replay/debugger.py" "_replay/session.py"
    "_scan/__init__.py" "_scan/clocks.py" "_scan/digests.py" "_scan/exclusions.py"
    "_scan/findings.py" "_scan/generators.py" "_scan/graph.py" "_scan/owners.py" "_scan/samples.py"
    "_scan/scanner.py" "_scan/schedule.py" "_scan/script.py"
    "_state/__init__.py" "_state/appendix.py" "_state/bitsandbytes.py" "_state/buffers.py"
    "_state/experiment.py" "_state/export.py" "_state/fingerprints.py" "_state/journal.py"
    "_state/moving_average.py" "_state/object_area.py" "_state/optimizer_copy.py"
    "_state/optimizer_modes.py" "_state/optimizer_restart.py" "_state/optimizer_slots.py"
    "_state/optimizers.py" "_state/settings.py" "_state/sharding.py" "_state/snapshot.py"
    "_state/state.py" "_state/structure.py" "_state/weights.py"
    "_tensors/__init__.py" "_tensors/checksum.py" "_tensors/clipping.py" "_tensors/dtensor.py"
    "_tensors/host_reads.py" "_tensors/memory.py" "_tensors/placement.py" "_tensors/subclasses.py"
    "_tensors/timestamps.py"
    "_trackers/__init__.py" "_trackers/job.py" "_trackers/mlflow.py" "_trackers/tensorboard.py"
    "_trackers/wandb.py"
    "accelerate/__init__.py" "accelerate/_accelerator.py" "accelerate/_batches.py"
    "accelerate/_checkpoints.py" "accelerate/_collectives.py" "accelerate/_counters.py"
    "accelerate/_data.py" "accelerate/_epochs.py" "accelerate/_evaluation.py"
    "accelerate/_internals.py" "accelerate/_monitor.py" "accelerate/_objects.py"
    "accelerate/_optimizers.py" "accelerate/_options.py" "accelerate/_process.py"
    "accelerate/_run.py" "accelerate/_source.py" "accelerate/_state.py" "accelerate/_trackers.py"
    "accelerate/_training.py" "accelerate/_variables.py"
    "client/__init__.py" "client/_arguments.py" "client/_client.py" "client/_command.py"
    "client/_errors.py" "client/_records.py"
    "lightning/__init__.py" "lightning/_attributes.py" "lightning/_checkpoints.py"
    "lightning/_cli.py" "lightning/_code.py" "lightning/_data.py" "lightning/_datasets.py"
    "lightning/_ddp_fit.py" "lightning/_ddp_options.py" "lightning/_earlier.py"
    "lightning/_effects.py" "lightning/_fit.py" "lightning/_group_checkpoints.py"
    "lightning/_group_collectives.py" "lightning/_group_data.py" "lightning/_group_fit.py"
    "lightning/_group_strategy.py" "lightning/_hooks.py" "lightning/_internals.py"
    "lightning/_logs.py" "lightning/_merge.py" "lightning/_metrics.py" "lightning/_outputs.py"
    "lightning/_packages.py" "lightning/_packing.py" "lightning/_progress.py" "lightning/_record.py"
    "lightning/_stock.py" "lightning/_strategy.py" "lightning/_support.py" "lightning/_trainer.py"
    "lightning/_training.py" "lightning/_validation.py" "lightning/_warnings.py"
    "pytorch_lightning/__init__.py"
    "sentence_transformers/__init__.py" "sentence_transformers/_evaluation.py"
    "sentence_transformers/_internals.py" "sentence_transformers/_loop.py"
    "sentence_transformers/_losses.py" "sentence_transformers/_model_card.py"
    "sentence_transformers/_trainer.py"
    "transformers/__init__.py" "transformers/_batches.py" "transformers/_callbacks.py"
    "transformers/_checkpoints.py" "transformers/_evaluation.py" "transformers/_group_loop.py"
    "transformers/_history.py" "transformers/_internals.py" "transformers/_label_counts.py"
    "transformers/_loop.py" "transformers/_methods.py" "transformers/_options.py"
    "transformers/_output_dir.py" "transformers/_process.py" "transformers/_progress.py"
    "transformers/_rounds.py" "transformers/_settings.py" "transformers/_setup.py"
    "transformers/_trainer.py" "transformers/_trl.py" "transformers/_update.py"
    "trl/__init__.py" "trl/_grpo.py" "trl/_grpo_data.py" "trl/_grpo_logs.py" "trl/_grpo_loop.py"
    "trl/_internals.py" "trl/_loop.py" "trl/_reference.py" "trl/_trainers.py"
};

/// Adds the package's contents to a hash.
pub(crate) fn hash(hasher: &mut blake3::Hasher) {
    for (name, text) in FILES {
        hasher.update(name.as_bytes()).update(text.as_bytes());
    }
}

/// Writes the package into an environment, replacing any other of the same name.
pub(crate) fn write(site_packages: &Path) -> io::Result<()> {
    let package = site_packages.join("muster");
    // Overwriting would also change uv's cache, to which installed files are hard links.
    muster_storage::deletion::delete_all(&package)?;
    for (name, text) in FILES {
        let file = package.join(name);
        fs::create_dir_all(file.parent().unwrap_or(&package))?;
        fs::write(file, text)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_python_file_is_embedded() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("python-package");
        let mut folders = vec![root.clone()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).unwrap() {
                let path = entry.unwrap().path();
                let name = path.strip_prefix(&root).unwrap().to_str().unwrap();
                if path.is_dir() {
                    folders.push(path);
                } else if path.extension() == Some("py".as_ref()) {
                    let is_embedded = FILES.iter().any(|(embedded, _)| *embedded == name);
                    assert!(is_embedded, "add {name} to FILES");
                }
            }
        }
    }
}
