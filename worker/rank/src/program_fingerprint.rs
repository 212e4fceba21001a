//! Checks that the user's training program has the same libraries, data and initial state on every
//! rank. Built-in models need no such check, since the build and the job determine all three.

use std::time::Duration;

use muster_collective::Group;
use muster_rank_engine::RankError;
use muster_trainer::ProgramFingerprint;

use crate::shared::Shared;

/// Encodes a rank's fingerprint. `has_state` is true if this rank already holds the training state
/// that the job resumes from.
fn encode(fingerprint: &ProgramFingerprint, has_state: bool) -> Vec<u8> {
    let state = if has_state {
        &fingerprint.state[..]
    } else {
        ""
    };
    let ProgramFingerprint {
        numerics, samples, ..
    } = fingerprint;
    format!("{}\n{numerics}\n{samples}\n{state}", u8::from(has_state)).into_bytes()
}

/// Compares the program fingerprints of all ranks in a group.
///
/// # Errors
/// Returns an error if this rank's program differs from the reference, or the process group is
/// closed. The reference is the lowest rank that holds the state.
pub(crate) fn compare(
    group: &mut Group,
    fingerprint: &ProgramFingerprint,
    has_state: bool,
    shared: &Shared,
    timeout: Duration,
) -> Result<(), RankError> {
    let world = group.membership();
    let fingerprints = group.all_gather(encode(fingerprint, has_state), timeout);
    let fingerprints = fingerprints.map_err(|error| {
        shared.update(|control| control.on_collective_error(world.generation.0, &error))
    })?;
    mismatch(&fingerprints, world.rank.0 as usize).map_or(Ok(()), Err)
}

/// Returns an error describing how `rank` differs from the reference rank, if it does.
fn mismatch(fingerprints: &[Vec<u8>], rank: usize) -> Option<RankError> {
    let decoded: Vec<[String; 4]> = fingerprints
        .iter()
        .map(|bytes| {
            let text = String::from_utf8_lossy(bytes);
            let mut parts = text.splitn(4, '\n').map(str::to_owned);
            std::array::from_fn(|_| parts.next().unwrap_or_default())
        })
        .collect();
    let first = decoded
        .iter()
        .position(|[has_state, ..]| has_state == "1")?;
    let [_, numerics, samples, state] = &decoded[rank];
    let [_, first_numerics, first_samples, first_state] = &decoded[first];
    if numerics != first_numerics {
        return Some(RankError::HostUnusable(format!(
            "its program uses {numerics}, but that of rank {first} uses {first_numerics}, which \
             gives different results; install the same versions on this machine"
        )));
    }
    if samples != first_samples {
        return Some(RankError::HostUnusable(format!(
            "its program has {samples}, but that of rank {first} has {first_samples}; \
             provide the same data on this machine"
        )));
    }
    // A rank that has received its state has no hash.
    let are_comparable = !state.is_empty() && !first_state.is_empty();
    (are_comparable && state != first_state).then(|| {
        RankError::Failed(format!(
            "its program starts with a different model or optimizer than that of rank \
             {first}; initialize them identically on every rank, including buffers from \
             torch.empty, and call torch.manual_seed(0) before creating the model"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn program(numerics: &str, state: &str, has_state: bool) -> Vec<u8> {
        program_with_samples(numerics, 10, state, has_state)
    }

    fn program_with_samples(
        numerics: &str,
        num_samples: u64,
        state: &str,
        has_state: bool,
    ) -> Vec<u8> {
        let numerics = numerics.to_owned();
        let state = state.to_owned();
        let fingerprint = ProgramFingerprint {
            numerics,
            samples: format!("{num_samples} samples"),
            state,
        };
        encode(&fingerprint, has_state)
    }

    #[test]
    fn different_library_data_or_initial_state_is_a_mismatch() {
        let fingerprints = [
            program("torch 1", "", false),
            program("torch 2", "a", true),
            program("torch 2", "a", true),
            program("torch 2", "b", true),
            program("torch 2", "b", false),
            program_with_samples("torch 2", 9, "a", true),
        ];
        let mismatch: Vec<_> = (0..fingerprints.len())
            .map(|rank| mismatch(&fingerprints, rank))
            .collect();
        assert!(
            matches!(&mismatch[0], Some(RankError::HostUnusable(reason)) if reason.contains("rank 1 uses torch 2,"))
        );
        assert!(
            matches!(&mismatch[3], Some(RankError::Failed(reason)) if reason.contains("torch.manual_seed"))
        );
        assert!(
            matches!(&mismatch[5], Some(RankError::HostUnusable(reason)) if reason.contains("has 9 samples"))
        );
        assert!(mismatch[1].is_none() && mismatch[2].is_none() && mismatch[4].is_none());
    }
}
