//! The rendezvous of a new world. The ranks connect, and the up-to-date ranks send the others the
//! data that they are missing. The rendezvous runs concurrently with computing the rest of the
//! step.
//!
//! The messages between two ranks:
//!
//! ```text
//! reduced = StepHeader, then the all-reduced gradient
//! piece   = BLAKE3 of the values (32 bytes) and PartHeader, then the values
//! records = the step results that the coordinator has not acknowledged
//! ```
//!
//! A joining rank sends a one-byte [`TransferRequest`] to each of its assigned senders. The reply
//! depends on how far behind the joining rank is:
//!
//! - Up to date: the first sender sends only `records`.
//! - One step behind: only the first sender is asked. It replies with 1, `reduced` and `records`,
//!   or with 0 if it does not have that step's gradient. After a 0, the joining rank requests the
//!   full state.
//! - Otherwise: each sender sends its part of the state, in one or more pieces.

mod exchange;

use std::collections::BTreeSet;

use muster_cluster::ids::RankId;
use muster_cluster::state::{CatchUp, RecoveryPlan};
use muster_collective::DirectPeers;
use muster_proto::{convert, v1};

use crate::control::RendezvousResult;
use crate::error::{RankError, fatal};
use crate::process::task::{OutgoingTransfer, Rendezvous, TransferRequest};
use crate::process::{Connector, LifecyclePoint, Links, Process, wait_for};
use crate::training_loop::TrainingLoop;
use crate::world::StepMode;
use exchange::Exchange;

impl<P: Process> TrainingLoop<P> {
    /// Uses the assignment to determine which data this rank must send and receive.
    pub(crate) fn rendezvous(
        &self,
        assignment: &v1::Assignment,
        connector: P::Connector,
        mode: StepMode,
    ) -> Result<Rendezvous<P>, RankError> {
        let local_rank = RankId(assignment.rank);
        let plan = assignment.recovery.clone().map(RecoveryPlan::try_from);
        let plan = plan.transpose().map_err(|error| fatal(&error))?;
        let step = assignment.first_step;
        let last_step = self
            .last_step
            .clone()
            .filter(|last_step| last_step.step + 1 == step);
        let (local_step, records) = self.process.update(|control| {
            let machine = control.machine();
            let records: Vec<_> = machine.unacked().cloned().collect();
            (machine.state(), records)
        });
        // If the state is sharded, its values are transferred separately.
        let is_optimizer_sharded = self.settings.is_optimizer_sharded;
        let request = match local_step.and_then(|local_step| step.checked_sub(local_step)) {
            _ if is_optimizer_sharded => TransferRequest::State,
            Some(0) => TransferRequest::Nothing,
            Some(1) => TransferRequest::Reduced,
            _ => TransferRequest::State,
        };
        let mut rendezvous = Rendezvous {
            generation: assignment.generation,
            connector,
            direct_peers: match mode {
                // Some transfers are planned only after the ranks have connected.
                StepMode::Partitioned => DirectPeers::All,
                StepMode::Resident if is_optimizer_sharded => DirectPeers::All,
                _ => DirectPeers::Only(transfer_peers(plan.as_ref(), local_rank)),
            },
            outgoing: Vec::new(),
            last_step,
            records,
            catch_up: None,
            request,
            num_elements: match mode {
                StepMode::Partitioned | StepMode::Resident => 0,
                StepMode::Replicated => self.trainer.num_elements(),
            },
            num_state_values: if is_optimizer_sharded {
                0
            } else {
                self.trainer.num_state_values()
            },
            passes_on_pieces: mode == StepMode::Resident
                && !is_optimizer_sharded
                && local_step.is_none(),
        };
        let parts = plan.map(|plan| plan.parts).unwrap_or_default();
        for (rank, part) in (0u32..).map(RankId).zip(parts) {
            match &part.catch_up {
                catch_up if rank == local_rank => rendezvous.catch_up = catch_up.clone(),
                Some(CatchUp::Reduced { from }) if *from == local_rank => {
                    let last_step = rendezvous.last_step.clone().ok_or_else(|| {
                        RankError::Failed(format!(
                            "rank {rank} needs the reduced vector of the step before step \
                             {step}, but this rank does not have it"
                        ))
                    })?;
                    let transfer = OutgoingTransfer::Reduced(last_step);
                    rendezvous.outgoing.push((rank, transfer));
                }
                Some(CatchUp::State { from }) => {
                    if let Some(index) = from.iter().position(|from| *from == local_rank) {
                        let count = from.len();
                        let transfer = OutgoingTransfer::OnRequest { index, count };
                        rendezvous.outgoing.push((rank, transfer));
                    }
                }
                _ => {}
            }
        }
        Ok(rendezvous)
    }
}

/// Returns the ranks that `rank` sends state to or receives state from, according to `plan`.
fn transfer_peers(plan: Option<&RecoveryPlan>, rank: RankId) -> BTreeSet<RankId> {
    let Some(plan) = plan else {
        return BTreeSet::new();
    };
    let catch_ups = (0u32..)
        .map(RankId)
        .zip(&plan.parts)
        .flat_map(|(to, part)| {
            let senders = match &part.catch_up {
                Some(CatchUp::Reduced { from }) => std::slice::from_ref(from),
                Some(CatchUp::State { from }) => from,
                None => &[],
            };
            senders.iter().map(move |from| (*from, to))
        });
    let moves = plan.moves.iter().map(|segment| (segment.from, segment.to));
    let transfers = catch_ups.chain(moves);
    let pairs = transfers.flat_map(|(from, to)| [(from, to), (to, from)]);
    pairs
        .filter_map(|(one, other)| (one == rank).then_some(other))
        .collect()
}

impl<P: Process> Rendezvous<P> {
    /// Whether this rank must receive data before it can compute.
    pub(crate) fn needs_transfer(&self) -> bool {
        match self.catch_up {
            None => false,
            Some(CatchUp::Reduced { .. }) => true,
            Some(CatchUp::State { .. }) => self.request != TransferRequest::Nothing,
        }
    }

    /// Whether a joining rank may ask this one for its state.
    pub(crate) fn serves_state(&self) -> bool {
        let mut outgoing = self.outgoing.iter();
        outgoing.any(|(_, transfer)| matches!(transfer, OutgoingTransfer::OnRequest { .. }))
    }

    pub(crate) async fn run(self, process: &P) {
        let generation = self.generation;
        let outcome = self.run_rendezvous(process).await;
        let unclaimed = process.update(|control| control.end_rendezvous(generation, outcome));
        if let Some(Ok((links, _))) = unclaimed {
            links.close_in_background();
        }
    }

    async fn run_rendezvous(self, process: &P) -> RendezvousResult<P::Links> {
        let generation = self.generation;
        process.reach(LifecyclePoint::Rendezvous).await;
        let peers = wait_for(process, |control| control.peers(generation)).await?;
        let addresses = convert::addresses(&peers).map_err(|error| fatal(&error))?;
        let has_state = self.catch_up.is_none();
        let mut links = self
            .connector
            .connect(addresses, self.direct_peers, has_state)
            .await?;
        let exchange = Exchange {
            process,
            generation,
            last_step: self.last_step.as_deref(),
            records: &self.records,
            num_elements: self.num_elements,
            num_state_values: self.num_state_values,
            passes_on_pieces: self.passes_on_pieces,
        };
        let result = exchange
            .run(
                &mut links,
                &self.outgoing,
                self.catch_up.as_ref(),
                self.request,
            )
            .await;
        match result {
            Ok(received) => {
                process.reach(LifecyclePoint::Recovered).await;
                Ok((links, received))
            }
            Err(rank_error) => {
                links.close_in_background();
                Err(rank_error)
            }
        }
    }
}
