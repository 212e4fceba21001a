//! Captures parts of a rank's state for its followers, the standby processes that replicate the
//! state before they join. [`crate::feed`] decides which follower receives which part.

use crate::error::{RankError, fatal};
use crate::feed::{OutgoingPart, Ticket};
use crate::process::{LifecyclePoint, Process, part_range};
use crate::training_loop::TrainingLoop;

impl<P: Process> TrainingLoop<P> {
    /// Captures the state parts that all ranks agreed to send after this step. `tickets` lists the
    /// followers' requests, as announced by all ranks.
    pub(crate) async fn copy_parts(&self, tickets: &[Ticket]) -> Result<(), RankError> {
        let agreed = self.process.feed(|feed| feed.take_agreed(tickets));
        if agreed.is_empty() {
            return Ok(());
        }
        self.process.reach(LifecyclePoint::Copy).await;
        let (records, acked) = self.process.update(|control| {
            let machine = control.machine();
            let records: Vec<_> = machine.unacked().cloned().collect();
            (records, machine.last_acked())
        });
        for (connection, ticket) in agreed {
            let index = usize::from(ticket.part);
            let count = usize::from(ticket.parts);
            let range = part_range(self.trainer.num_state_values(), index, count);
            let part = OutgoingPart {
                attempt: ticket.attempt,
                progress: self.trainer.progress(),
                values: self.trainer.values(range).map_err(|error| fatal(&error))?,
                records: records.clone(),
                acked,
            };
            self.process
                .feed(|feed| feed.push_part(connection, ticket, part));
        }
        Ok(())
    }
}
