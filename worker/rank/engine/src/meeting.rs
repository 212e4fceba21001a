//! The meeting of a new world's ranks: they connect, and those that are at the step transfer to the others
//! what these lack. It goes on beside the computation of what is missing of the step.
//!
//! What crosses between two ranks, each a message:
//!
//! ```text
//! reduced = StepHeader, then the vector
//! state   = BLAKE3 of the values (32 bytes) and PartHeader, then the values of the sender's part
//! records = the records that are not known to be durable
//! ```
//!
//! A rank that enters knows what it lacks, and asks all ranks that are to send it (a byte,
//! [`TransferRequest`]). Where it lacks nothing, the first of them sends records. Where it lacks a step, it
//! first asks that one alone, which answers 1, reduced and records, or 0 if it does not have the vector;
//! then the rank asks for the state. A state comes from all, a part from each.

mod exchange;

use muster_cluster::ids::RankId;
use muster_cluster::state::{Finish, Heal};
use muster_proto::{convert, v1};

use crate::control::Met;
use crate::process::task::{Meeting, OutgoingTransfer, TransferRequest};
use crate::process::{Connector, Links, Place, Process, wait_for};
use crate::trouble::{Trouble, failed};
use crate::work::Work;
use exchange::Exchange;

impl<P: Process> Work<P> {
    /// What this rank is to send and to receive, by its assignment.
    pub(crate) fn meeting(
        &self,
        assignment: &v1::Assignment,
        connector: P::Connector,
    ) -> Result<Meeting<P>, Trouble> {
        let own = RankId(assignment.rank);
        let finish = assignment.finish.clone().map(Finish::try_from);
        let finish = finish.transpose().map_err(|error| failed(&error))?;
        let step = assignment.first_step;
        let last = self.last.clone().filter(|last| last.step + 1 == step);
        let (at, records) = self.process.tell(|control| {
            let machine = control.machine();
            let records: Vec<_> = machine.unacked().cloned().collect();
            (machine.state(), records)
        });
        // The values of a shared state go their own way.
        let is_shared = self.rules.is_shared;
        let request = match at.and_then(|at| step.checked_sub(at)) {
            _ if is_shared => TransferRequest::State,
            Some(0) => TransferRequest::Nothing,
            Some(1) => TransferRequest::Reduced,
            _ => TransferRequest::State,
        };
        let mut meeting = Meeting {
            generation: assignment.generation,
            connector,
            outgoing: Vec::new(),
            last,
            records,
            need: None,
            request,
            num_elements: match self.rules.is_divided {
                true => 0,
                false => self.trainer.num_elements(),
            },
            num_state_values: if is_shared {
                0
            } else {
                self.trainer.num_state_values()
            },
        };
        let parts = finish.map(|finish| finish.parts).unwrap_or_default();
        for (rank, part) in (0u32..).map(RankId).zip(parts) {
            match &part.heal {
                heal if rank == own => meeting.need = heal.clone(),
                Some(Heal::Reduced { from }) if *from == own => {
                    let last = meeting.last.clone().ok_or_else(|| {
                        Trouble::Failed(format!(
                            "rank {rank} is to be given the reduced vector of the step before \
                             step {step}, which is not here"
                        ))
                    })?;
                    let transfer = OutgoingTransfer::Reduced(last);
                    meeting.outgoing.push((rank, transfer));
                }
                Some(Heal::State { from }) => {
                    if let Some(place) = from.iter().position(|from| *from == own) {
                        let count = from.len();
                        let transfer = OutgoingTransfer::OnRequest { place, count };
                        meeting.outgoing.push((rank, transfer));
                    }
                }
                _ => {}
            }
        }
        Ok(meeting)
    }
}

impl<P: Process> Meeting<P> {
    /// Whether this rank has to receive something before it can compute.
    pub(crate) fn needs(&self) -> bool {
        match self.need {
            None => false,
            Some(Heal::Reduced { .. }) => true,
            Some(Heal::State { .. }) => self.request != TransferRequest::Nothing,
        }
    }

    pub(crate) async fn run(self, process: &P) {
        let generation = self.generation;
        let met = self.meet(process).await;
        let unwanted = process.tell(|control| control.end_meeting(generation, met));
        if let Some(Ok((links, _))) = unwanted {
            links.retire();
        }
    }

    async fn meet(self, process: &P) -> Met<P::Links> {
        let generation = self.generation;
        process.at(Place::Meet).await;
        let peers = wait_for(process, |control| control.peers(generation)).await?;
        let addresses = convert::addresses(&peers).map_err(|error| failed(&error))?;
        let has_state = self.need.is_none();
        let mut links = self.connector.connect(addresses, has_state).await?;
        let exchange = Exchange {
            process,
            generation,
            last: self.last.as_deref(),
            records: &self.records,
            num_elements: self.num_elements,
            num_state_values: self.num_state_values,
        };
        let exchanged = exchange
            .run(&mut links, &self.outgoing, self.need.as_ref(), self.request)
            .await;
        match exchanged {
            Ok(received) => {
                process.at(Place::Healed).await;
                Ok((links, received))
            }
            Err(trouble) => {
                links.retire();
                Err(trouble)
            }
        }
    }
}
