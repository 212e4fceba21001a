//! Delivers the gradient sums of pipeline stages to the ranks that hold the matching segments
//! (slices) of the optimizer state. [`crate::routes`] plans the transfers.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use muster_cluster::tree::{self, IndexRange};
use muster_trainer::sums::{self, IncomingSums};

use super::WorkloadRunner;
use super::staged::StageSums;
use crate::control::ActivityKind;
use crate::error::RankError;
use crate::process::{LifecyclePoint, Process};
use crate::routes::Piece;
use crate::world::transfers::Transfers;

/// A stage's partial sums, keyed by parameter tensor and shard range.
struct LocalSums(BTreeMap<(usize, IndexRange), Arc<Vec<f32>>>);

impl LocalSums {
    fn get(&self, piece: &Piece, range: IndexRange) -> &[f32] {
        &self.0[&(piece.entry, range)][piece.range_in_entry.clone()]
    }
}

type Totals<'a> = Vec<(&'a Piece, Cow<'a, [f32]>)>;

impl<P: Process> WorkloadRunner<'_, P> {
    pub(super) async fn deliver(
        &mut self,
        stage_sums: &StageSums,
    ) -> Result<IncomingSums, RankError> {
        let subtrees = stage_sums.iter().flat_map(|(entry, sums)| {
            sums.subtrees()
                .into_iter()
                .map(|sum| ((*entry, sum.range), sum.values))
        });
        let local = LocalSums(subtrees.collect());
        let mut sums = self.empty_sums()?;
        let routes = &self.parallel_plan.routes;
        let all_shards = IndexRange::new(0, self.training.spec.num_shards);
        self.training.begin(ActivityKind::Reducing);
        for round in &routes.rounds {
            let totals = self.reduce_round(round, &local).await?;
            self.training.process.reach(LifecyclePoint::Sum).await;
            let mut incoming = Vec::new();
            for piece in round
                .iter()
                .filter(|piece| piece.reducer != self.local_rank)
            {
                if routes.has_total(piece, self.local_rank) {
                    sums.store(piece.start, local.get(piece, all_shards));
                } else if routes.receivers(piece).any(|rank| rank == self.local_rank) {
                    incoming.push((piece, vec![0.0; piece.range_in_entry.len()]));
                }
            }
            let mut transfers = Transfers::default();
            for (piece, total) in &totals {
                sums.store(piece.start, total);
                sums.count(piece.start, total);
                routes
                    .receivers(piece)
                    .for_each(|to| transfers.send(to, total));
            }
            for (piece, total) in &mut incoming {
                transfers.receive(piece.reducer, total);
            }
            self.training.transfer(self.links, transfers).await?;
            for (piece, total) in &incoming {
                sums.store(piece.start, total);
            }
        }
        for partial_norm in self
            .training
            .all_gather_words(self.links, &sums.partial_norm())
            .await?
        {
            sums.merge_partial_norm(&partial_norm);
        }
        Ok(sums)
    }

    /// Sends a round's partial sums to the ranks that add them up. Returns the totals of the pieces
    /// (ranges of a parameter tensor) for which this rank is responsible.
    async fn reduce_round<'a>(
        &mut self,
        round: &'a [Piece],
        local: &'a LocalSums,
    ) -> Result<Totals<'a>, RankError> {
        let mut transfers = Transfers::default();
        let mut leaves = Vec::new();
        for piece in round {
            for &(range, rank) in self.parallel_plan.routes.leaves(piece) {
                match (rank == self.local_rank, piece.reducer == self.local_rank) {
                    (true, true) => {
                        leaves.push((
                            (piece.start, range),
                            rank,
                            Cow::Borrowed(local.get(piece, range)),
                        ));
                    }
                    (false, true) => leaves.push((
                        (piece.start, range),
                        rank,
                        vec![0.0; piece.range_in_entry.len()].into(),
                    )),
                    (true, false) => transfers.send(piece.reducer, local.get(piece, range)),
                    (false, false) => {}
                }
            }
        }
        for (_, from, values) in &mut leaves {
            if let Cow::Owned(values) = values {
                transfers.receive(*from, values);
            }
        }
        self.training.transfer(self.links, transfers).await?;
        let mut leaves: BTreeMap<_, _> = leaves
            .into_iter()
            .map(|(key, _, values)| (key, values))
            .collect();
        let all_shards = IndexRange::new(0, self.training.spec.num_shards);
        let totals = round
            .iter()
            .filter(|piece| piece.reducer == self.local_rank)
            .map(|piece| {
                let total = tree::fold(
                    all_shards,
                    &mut |range| leaves.remove(&(piece.start, range)),
                    &mut sums::add,
                );
                (
                    piece,
                    total.expect("invariant: the pipelines cover each shard exactly once"),
                )
            });
        Ok(totals.collect())
    }
}
