//! Checks the recovery plan of a new world against arbitrary reports from the previous world's
//! ranks.

use std::collections::BTreeSet;

use muster_cluster::ids::{RankId, Step};
use muster_cluster::segments::Move;
use muster_cluster::state::{CatchUp, RankRecovery, RecoveryPlan, World};
use muster_cluster::tree::{self, IndexRange};
use proptest::prelude::*;

use crate::CloseReport;

/// Checks that the gradient of each logical shard is used exactly once, and that each rank receives
/// its state from a rank that has it.
pub(super) fn check_recovery_plan(
    step: Step,
    reports: &[CloseReport],
    recovery: &RecoveryPlan,
) -> Result<(), TestCaseError> {
    let RecoveryPlan {
        evaluated, parts, ..
    } = recovery;
    prop_assert_eq!(parts.len(), reports.len());
    prop_assert!(reports[0].step.is_some(), "rank 0 has no state");
    let is_at_step = |report: &CloseReport| report.step == Some(step);
    let newest = reports.iter().filter_map(|report| report.step).max();
    prop_assert_eq!(newest, Some(step));
    prop_assert!(!evaluated || reports.iter().all(|report| report.evaluated));

    let mut contributed: Vec<u32> = Vec::new();
    for part in parts {
        contributed.extend(part.shards.iter().flat_map(|range| range.shards()));
    }
    contributed.sort_unstable();
    prop_assert_eq!(contributed, (0..8).collect::<Vec<u32>>());

    let mut earlier: Vec<IndexRange> = Vec::new();
    for (report, RankRecovery { shards, catch_up }) in reports.iter().zip(parts) {
        if is_at_step(report) {
            let reusable = tree::difference(&report.shards, &earlier);
            prop_assert_eq!(tree::intersection(&reusable, shards), reusable);
            earlier.extend(&report.shards);
        }
        prop_assert_eq!(catch_up.is_none(), is_at_step(report));
        match catch_up {
            None => {}
            Some(CatchUp::Reduced { from }) => {
                let source = &reports[from.0 as usize];
                prop_assert!(is_at_step(source) && source.has_reduced);
                prop_assert_eq!(report.step.map(Step::next), Some(step));
            }
            Some(CatchUp::State { from }) => {
                prop_assert!(!from.is_empty());
                prop_assert!(
                    from.iter()
                        .all(|from| is_at_step(&reports[from.0 as usize]))
                );
                let sources: BTreeSet<_> = from.iter().collect();
                prop_assert_eq!(sources.len(), from.len());
            }
        }
    }
    Ok(())
}

/// Checks that every holder of a segment (a fixed slice of the optimizer state) either has it or
/// receives it from a rank that does.
pub(super) fn check_segments(
    world: &World,
    reports: &[CloseReport],
    recovery: &RecoveryPlan,
) -> Result<(), TestCaseError> {
    let has = |rank: RankId, segment: u32| {
        let rank = rank.0 as usize;
        let segments = reports[rank].segments.iter();
        let retains_segments =
            !matches!(recovery.parts[rank].catch_up, Some(CatchUp::State { .. }));
        retains_segments
            && segments
                .into_iter()
                .any(|range| range.start <= segment && segment < range.end)
    };
    for (segment, holders) in (0u32..).zip(&world.segments) {
        for rank in std::iter::once(holders.owner).chain(holders.shadow) {
            let is_transfer = |transfer: &&Move| transfer.segment == segment && transfer.to == rank;
            let num_moves = recovery.moves.iter().filter(is_transfer).count();
            prop_assert_eq!(num_moves, usize::from(!has(rank, segment)));
        }
    }
    for transfer in &recovery.moves {
        prop_assert!(
            has(transfer.from, transfer.segment),
            "{transfer:?} sends a segment that the sender does not have"
        );
    }
    let has_current_parameters = |(report, part): (&CloseReport, &RankRecovery)| {
        part.catch_up.is_none() && report.has_current_parameters
    };
    let all_have_parameters = reports
        .iter()
        .zip(&recovery.parts)
        .all(has_current_parameters);
    prop_assert!(world.segments.is_empty() || recovery.gather || all_have_parameters);
    Ok(())
}
