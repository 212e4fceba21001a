//! The on-disk kernel cache shared by the ranks of a machine. Later ranks reuse the cached kernels
//! instead of compiling and tuning them again. It also makes all ranks choose the same kernels,
//! which matters because equally fast kernels may give different results.
//!
//! ```text
//! <root>/<build and kind of device>/lock          held while one rank tunes
//!                                  /known.db      the cache that all ranks start from
//!                                  /known.jobs    its hash, and a gradient hash for each job
//!                                  /run-<name>.*  one process's working copy and liveness lock
//! ```
//!
//! Every rank first runs and discards a few warm-up steps, because the tensor library computes an
//! operation differently the first time. The first of a job's ranks to start on a machine selects
//! the kernels during its warm-up, while the others wait. When the ranks connect, they compare the
//! hash of a warm-up gradient to check that their machines chose equivalent kernels
//! ([`mismatched_ranks`]).

mod folder;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use muster_cluster::device::NumericsClass;
use muster_cluster::ids::ShardId;
use muster_cluster::job::JobSpec;
use muster_proto::v1;
use muster_rank_engine::audit::{self, Hash};
use muster_rank_engine::{RankError, fatal};
use muster_trainer::recipe::Recipe;
use muster_trainer::{ShardMetadata, Trainer, Vector, keys, log_warning};

use crate::prepare::{Build, new_trainer};
use folder::Folder;

/// The environment variable that overrides the location of the cache.
const ROOT_ENV_VAR: &str = "MUSTER_KERNELS";

/// The result of kernel selection.
#[derive(Clone, Debug)]
pub(super) struct KernelSelection {
    /// The hash of a gradient computed during the warm-up.
    pub(super) hash: Hash,
    /// The cache directory, if there is one.
    pub(super) folder: Option<PathBuf>,
}

/// Opens the cache and runs the warm-up, tuning any kernels that are not cached.
///
/// # Errors
/// Returns an error if the job's warm-up steps fail.
pub(super) fn select(
    assignment: &v1::Assignment,
    build: Build,
    class: &NumericsClass,
    spec: &JobSpec,
    recipe: &Recipe,
) -> Result<KernelSelection, RankError> {
    // Activation checkpointing uses different kernels, so that setting is part of the cache key.
    let recompute = recipe.table.get(keys::train::RECOMPUTE).unwrap_or_default();
    let partition = spec.workers.partition;
    let partitioned = if partition.is_partitioned() {
        " divided"
    } else {
        ""
    };
    let job = format!("{} {recompute}{partitioned}", recipe.identity);
    let warm_up = || {
        run_warm_up(
            spec,
            new_trainer(recipe, assignment, build, partition, true)?,
        )
    };
    let mut folder = match root().map(|root| Folder::open(cache_dir(&root, assignment, class))) {
        Some(Ok(folder)) => folder,
        unavailable => {
            let reason = unavailable.and_then(Result::err).map_or_else(
                || "this user has no cache directory".to_owned(),
                |error| error.to_string(),
            );
            log_warning!(Speed, reason, "cannot use the kernel cache");
            folder::open_temporary();
            let hash = warm_up()?;
            return Ok(KernelSelection { hash, folder: None });
        }
    };
    let path = folder.path().to_owned();
    folder::remove_unused(&path, SystemTime::now());
    let hash = match folder.job_hash(&job) {
        Some(expected) => {
            // No tuning is needed, so release the lock for other ranks.
            drop(folder);
            let hash = warm_up()?;
            if hash != expected {
                let path = path.display();
                log_warning!(Rounding, %path, "a gradient differs from the one computed when its kernels were selected");
            }
            hash
        }
        None => {
            tracing::info!("compiling and tuning kernels for this job (once per machine)");
            let hash = warm_up()?;
            if let Err(error) = folder.save(&job, hash) {
                let path = path.display();
                log_warning!(Speed, %error, %path, "cannot save the kernel cache");
            }
            hash
        }
    };
    Ok(KernelSelection {
        hash,
        folder: Some(path),
    })
}

/// Returns the cache root from the environment, or a default in the user's cache directory.
fn root() -> Option<PathBuf> {
    let folder = |name: &str| std::env::var_os(name).filter(|folder| !folder.is_empty());
    let cache = || {
        let home = || folder("HOME").map(|home| PathBuf::from(home).join(".cache"));
        let cache = folder("XDG_CACHE_HOME").map(PathBuf::from).or_else(home);
        cache.map(|cache| cache.join("muster/kernels"))
    };
    folder(ROOT_ENV_VAR).map(PathBuf::from).or_else(cache)
}

/// Returns the cache directory, keyed by everything that affects which kernels exist and which are
/// fastest.
fn cache_dir(root: &Path, assignment: &v1::Assignment, class: &NumericsClass) -> PathBuf {
    let assigned = assignment.class.clone().unwrap_or_default();
    let mut hasher = blake3::Hasher::new();
    for text in [&class.build, &assigned.gpu, &assigned.cpu] {
        hasher.update(&(text.len() as u64).to_le_bytes());
        hasher.update(text.as_bytes());
    }
    root.join(&hasher.finalize().to_hex()[..16])
}

/// The number of warm-up steps, enough to finish compilation and autotuning.
const NUM_WARMUP_STEPS: u32 = 3;

/// Runs the warm-up steps and returns the hash of the last gradient.
fn run_warm_up(spec: &JobSpec, mut trainer: Trainer) -> Result<Hash, RankError> {
    if spec.workers.partition.is_partitioned() {
        // A rank may be assigned any of the layers, but lacks the memory to run them all at once.
        let profile = trainer.profile_sections(&Duration::default);
        return Ok(profile.map_err(|error| fatal(&error))?.hash);
    }
    if spec.workers.redundancy.shards_optimizer_state() {
        // The complete state may not fit in memory.
        trainer.retain_segments(&BTreeSet::new());
    }
    let mut last = None;
    for _ in 0..NUM_WARMUP_STEPS {
        let (values, shard_metadata) = contribution(&mut trainer, ShardId(0))?;
        last = Some(audit::hash(&values, &shard_metadata).map_err(|error| fatal(&error))?);
        let sum = match spec.num_shards {
            1 => values,
            _ => Vector::sum(values, contribution(&mut trainer, ShardId(1))?.0),
        };
        let metadata: Vec<ShardMetadata> = (0..spec.num_shards)
            .map(|shard| ShardMetadata {
                shard: ShardId(shard),
                ..shard_metadata.clone()
            })
            .collect();
        // A non-finite gradient is handled when the real step runs.
        let _ = trainer.apply(&sum, &metadata);
        let num_chunks = trainer.num_eval_chunks();
        for chunk in [0, num_chunks.saturating_sub(1)] {
            if chunk < num_chunks {
                let evaluated = trainer.evaluate_chunk(chunk);
                evaluated.map_err(|error| fatal(&error))?;
            }
        }
    }
    last.ok_or_else(|| RankError::Failed("no warm-up step was run".to_owned()))
}

fn contribution(
    trainer: &mut Trainer,
    shard: ShardId,
) -> Result<(Vector, ShardMetadata), RankError> {
    // A model may compute on the host even if its process has a device.
    let len = if trainer.is_on_device() {
        0
    } else {
        trainer.num_elements()
    };
    let mut values = Vector::Host(vec![0.0; len]);
    let shard_metadata = trainer.contribute(shard, &mut values);
    Ok((values, shard_metadata.map_err(|error| fatal(&error))?))
}

/// Encodes a rank's kernel fingerprint: the gradient hash, and whether the rank holds the training
/// state that the job resumes from.
pub(super) fn fingerprint(hash: Hash, has_state: bool) -> Vec<u8> {
    [&[u8::from(has_state)], &hash[..]].concat()
}

/// Returns the ranks whose hash differs from the reference. The reference is the most common hash
/// among ranks that hold the state, with ties going to the lowest rank. Other ranks vote only if no
/// rank holds the state. Joining ranks therefore cannot outvote the only rank that has the state.
pub(super) fn mismatched_ranks(fingerprints: &[Vec<u8>]) -> Vec<usize> {
    let parts = |bytes: &Vec<u8>| match bytes.split_first() {
        Some((has_state, hash)) => (*has_state != 0, hash.to_vec()),
        None => (false, Vec::new()),
    };
    let fingerprints: Vec<(bool, Vec<u8>)> = fingerprints.iter().map(parts).collect();
    let any_has_state = fingerprints.iter().any(|(has_state, _)| *has_state);
    let voters: Vec<&Vec<u8>> = fingerprints
        .iter()
        .filter(|(has_state, _)| *has_state == any_has_state)
        .map(|(_, hash)| hash)
        .collect();
    let mut counts: BTreeMap<&Vec<u8>, usize> = BTreeMap::new();
    for hash in &voters {
        *counts.entry(hash).or_default() += 1;
    }
    let max_count = counts.values().max().copied().unwrap_or(0);
    let Some(reference) = voters.into_iter().find(|hash| counts[hash] == max_count) else {
        return Vec::new();
    };
    let ranks = fingerprints.iter().enumerate();
    ranks
        .filter_map(|(rank, (_, hash))| (hash != reference).then_some(rank))
        .collect()
}

/// Builds the error for a rank that is one of the [`mismatched_ranks`].
pub(super) fn mismatch_error(
    num_mismatched: usize,
    size: usize,
    selection: &KernelSelection,
) -> RankError {
    let folder = selection.folder.as_ref().map_or_else(
        || "is not cached".to_owned(),
        |folder| format!("is cached in {}", folder.display()),
    );
    RankError::Fault(format!(
        "this rank's gradients are not bitwise identical to those of {} of {size} ranks \
         on the same kind of device, because tuning selected different kernels; this \
         machine's selection {folder}: stop the ranks here and replace that whole directory \
         with a copy from one of the other machines, or set train.reduction = \"fast\", \
         which does not guarantee identical results",
        size - num_mismatched
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn minority_ranks_mismatch_and_ties_go_to_the_lowest_rank() {
        let fingerprints = |hashes: &[u8]| -> Vec<Vec<u8>> {
            hashes
                .iter()
                .map(|hash| fingerprint([*hash; 32], true))
                .collect()
        };
        assert_eq!(mismatched_ranks(&fingerprints(&[])), [0; 0]);
        assert_eq!(mismatched_ranks(&fingerprints(&[7, 7, 7])), [0; 0]);
        assert_eq!(mismatched_ranks(&fingerprints(&[1, 7, 7])), [0]);
        assert_eq!(mismatched_ranks(&fingerprints(&[7, 1])), [1]);
        assert_eq!(mismatched_ranks(&fingerprints(&[7, 1, 2, 7, 1])), [1, 2, 4]);
    }

    #[test]
    fn only_ranks_with_the_state_vote() {
        let rank_entry = |has_state, hash: u8| fingerprint([hash; 32], has_state);
        let world = [
            rank_entry(true, 7),
            rank_entry(false, 1),
            rank_entry(false, 1),
        ];
        assert_eq!(mismatched_ranks(&world), [1, 2]);
        let world = [
            rank_entry(false, 1),
            rank_entry(true, 7),
            rank_entry(true, 7),
            rank_entry(false, 7),
        ];
        assert_eq!(mismatched_ranks(&world), [0]);
        let stateless = [
            rank_entry(false, 1),
            rank_entry(false, 7),
            rank_entry(false, 7),
        ];
        assert_eq!(mismatched_ranks(&stateless), [0]);
    }
}
