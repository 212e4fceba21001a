//! How a rank gives parts of its state to processes that follow it. What is given to whom is decided in
//! [`crate::feed`].

use crate::feed::{OutgoingPart, Ticket};
use crate::process::{Place, Process, part_range};
use crate::trouble::{Trouble, failed};
use crate::work::Work;

impl<P: Process> Work<P> {
    /// Copies the parts of the state that all ranks agreed on behind this step, for their followers.
    pub(crate) async fn copy_parts(&self, tickets: &[Ticket]) -> Result<(), Trouble> {
        let agreed = self.process.feed(|feed| feed.agreed(tickets));
        if agreed.is_empty() {
            return Ok(());
        }
        self.process.at(Place::Copy).await;
        let (records, acked) = self.process.tell(|control| {
            let machine = control.machine();
            let records: Vec<_> = machine.unacked().cloned().collect();
            (records, machine.last_acked())
        });
        for (connection, ticket) in agreed {
            let (place, count) = (usize::from(ticket.part), usize::from(ticket.parts));
            let range = part_range(self.trainer.num_state_values(), place, count);
            let part = OutgoingPart {
                attempt: ticket.attempt,
                head: self.trainer.head(),
                values: self.trainer.values(range).map_err(|error| failed(&error))?,
                records: records.clone(),
                acked,
            };
            self.process
                .feed(|feed| feed.give(connection, ticket, part));
        }
        Ok(())
    }
}
