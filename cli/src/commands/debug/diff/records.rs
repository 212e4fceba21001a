//! Compares the digests and hashes that two runs recorded while they trained.

use std::collections::BTreeMap;

use muster_cluster::job::JobKind;
use muster_runs::job_record::{JobRecord, StepRecord};

use super::divergence::{Divergence, Kind};
use crate::failure::Failure;

/// The recorded results of one run.
#[derive(Default)]
pub(super) struct Records {
    pub(super) steps: BTreeMap<u64, StepRecord>,
    /// The hashes of the parameters in the checkpoints and the final state, by step.
    pub(super) hashes: BTreeMap<u64, String>,
    /// Whether the run has replica groups, which compute all digests and hashes in another way.
    pub(super) has_groups: bool,
}

impl Records {
    pub(super) async fn load(job: &JobRecord) -> Result<Self, Failure> {
        let kind = job.spec.kind();
        if kind == JobKind::Script {
            return Err(Failure::bad_input(format!(
                "job {} is a torchrun script, whose steps are not recorded; train with muster.Run \
                 or an adapter to compare runs",
                job.name
            )));
        }
        let saved = (job.ledger.manifests.iter()).map(|it| (it.step, it.arena_hash.clone()));
        let last = (job.ledger.outcome.iter()).map(|it| (it.step, it.arena_hash.clone()));
        // The hash of a program's checkpoint also covers its settings and a description of its data.
        // A failed run reports that hash as its own.
        let covers_more = |hash: &str| {
            kind == JobKind::Run && job.ledger.manifests.iter().any(|it| it.arena_hash == hash)
        };
        let hashes = saved
            .chain(last)
            .filter(|(_, hash)| !hash.is_empty() && !covers_more(hash));
        Ok(Self {
            hashes: hashes.collect(),
            steps: Box::pin(job.steps()).await?,
            has_groups: kind == JobKind::Groups,
        })
    }

    pub(super) fn last_step(&self) -> u64 {
        self.steps.last_key_value().map_or(0, |(step, _)| *step)
    }

    pub(super) fn describe_steps(&self) -> String {
        match self.steps.first_key_value() {
            Some((first, _)) => format!("steps {first}..{}", self.last_step()),
            None => "no steps".to_owned(),
        }
    }
}

/// Returns the first and the last step that both runs have recorded.
pub(super) fn common_steps([a, b]: &[Records; 2]) -> Option<[u64; 2]> {
    let mut common = a.steps.keys().filter(|step| b.steps.contains_key(*step));
    let first = common.next()?;
    Some([*first, *common.next_back().unwrap_or(first)])
}

/// Returns the first difference that the records show. An update may have differed before it.
pub(super) fn first_divergence([a, b]: &[Records; 2]) -> Option<Divergence> {
    let are_comparable = a.has_groups == b.has_groups;
    let differ = |left: Option<&String>, right: Option<&String>| {
        let both = left.zip(right).filter(|_| are_comparable);
        both.map(|(left, right)| left != right)
    };
    a.steps.iter().find_map(|(&step, left)| {
        let right = b.steps.get(&step)?;
        // A loss that was not logged is NaN.
        let have_losses = !left.loss.is_nan() && !right.loss.is_nan();
        let numbers = |it: &StepRecord| {
            (
                have_losses.then_some(it.loss.to_bits()),
                it.grad_norm.to_bits(),
            )
        };
        let gradient = differ(left.gradient.as_ref(), right.gradient.as_ref());
        let kind = if differ(left.samples.as_ref(), right.samples.as_ref()) == Some(true) {
            Kind::SampleIndices
        } else if left.is_skipped != right.is_skipped && gradient != Some(true) {
            Kind::Update
        } else if gradient.unwrap_or_else(|| numbers(left) != numbers(right)) {
            Kind::Gradient
        } else if differ(a.hashes.get(&step), b.hashes.get(&step))? {
            Kind::State
        } else {
            return None;
        };
        Some(Divergence::new(step, kind))
    })
}
