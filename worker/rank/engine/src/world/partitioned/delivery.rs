//! Delivers the sums of pipeline stages to the ranks that keep their segments, along
//! [`crate::routes`].

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use muster_cluster::tree::{self, Run};
use muster_trainer::sums::{self, IncomingSums};

use super::FieldRunner;
use super::staged::StageSums;
use crate::control::ActivityKind;
use crate::error::RankError;
use crate::process::{Place, Process};
use crate::routes::Piece;
use crate::world::transfers::Transfers;

/// A stage's sums, by entry and subtree.
struct Own(BTreeMap<(usize, Run), Arc<Vec<f32>>>);

impl Own {
    fn of(&self, piece: &Piece, run: Run) -> &[f32] {
        &self.0[&(piece.entry, run)][piece.inside.clone()]
    }
}

type Totals<'a> = Vec<(&'a Piece, Cow<'a, [f32]>)>;

impl<P: Process> FieldRunner<'_, P> {
    pub(super) async fn deliver(&mut self, held: &StageSums) -> Result<IncomingSums, RankError> {
        let subtrees = held.iter().flat_map(|(entry, sums)| {
            sums.subtrees()
                .into_iter()
                .map(|sum| ((*entry, sum.run), sum.values))
        });
        let (own, mut sums) = (Own(subtrees.collect()), self.no_sums());
        let (routes, all) = (
            &self.arranged.routes,
            Run::new(0, self.work.spec.num_shards),
        );
        self.work.begin(ActivityKind::Sums);
        for round in &routes.rounds {
            let totals = self.add_up(round, &own).await?;
            self.work.process.at(Place::Sum).await;
            let mut taken = Vec::new();
            for piece in round.iter().filter(|piece| piece.adder != self.own) {
                if routes.has_total(piece, self.own) {
                    sums.keep(piece.start, own.of(piece, all));
                } else if routes.receivers(piece).any(|rank| rank == self.own) {
                    taken.push((piece, vec![0.0; piece.inside.len()]));
                }
            }
            let mut transfers = Transfers::default();
            for (piece, total) in &totals {
                sums.keep(piece.start, total);
                sums.count(piece.start, total);
                routes
                    .receivers(piece)
                    .for_each(|to| transfers.send(to, total));
            }
            for (piece, total) in &mut taken {
                transfers.receive(piece.adder, total);
            }
            self.work.transfer(self.links, transfers).await?;
            for (piece, total) in &taken {
                sums.keep(piece.start, total);
            }
        }
        for counted in self
            .work
            .all_gather_words(self.links, &sums.counted())
            .await?
        {
            sums.learn(&counted);
        }
        Ok(sums)
    }

    /// Sends a round's sums to their adders. Returns the totals of the pieces that this rank adds.
    async fn add_up<'a>(
        &mut self,
        round: &'a [Piece],
        own: &'a Own,
    ) -> Result<Totals<'a>, RankError> {
        let (mut transfers, mut leaves) = (Transfers::default(), Vec::new());
        for piece in round {
            for &(run, rank) in self.arranged.routes.leaves(piece) {
                match (rank == self.own, piece.adder == self.own) {
                    (true, true) => {
                        leaves.push(((piece.start, run), rank, Cow::Borrowed(own.of(piece, run))));
                    }
                    (false, true) => leaves.push((
                        (piece.start, run),
                        rank,
                        vec![0.0; piece.inside.len()].into(),
                    )),
                    (true, false) => transfers.send(piece.adder, own.of(piece, run)),
                    (false, false) => {}
                }
            }
        }
        for (_, from, values) in &mut leaves {
            if let Cow::Owned(values) = values {
                transfers.receive(*from, values);
            }
        }
        self.work.transfer(self.links, transfers).await?;
        let mut leaves: BTreeMap<_, _> = leaves
            .into_iter()
            .map(|(key, _, values)| (key, values))
            .collect();
        let all = Run::new(0, self.work.spec.num_shards);
        let totals = round
            .iter()
            .filter(|piece| piece.adder == self.own)
            .map(|piece| {
                let total = tree::fold(
                    all,
                    &mut |run| leaves.remove(&(piece.start, run)),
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
