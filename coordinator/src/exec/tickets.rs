//! The open commands and connections. Each has a random ticket, with which one worker obtains its
//! ends of two bounded channels.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use muster_proto::v1;
use tokio::sync::mpsc;
use tonic::{Code, Status};
use v1::exec_output::Output;

use crate::access::Principal;

/// The capacity of each channel.
pub(super) const MAX_BUFFERED_MESSAGES: usize = 4;

/// The limit on open commands and connections in the jobs of one user.
const MAX_OPEN_PER_OWNER: usize = 256;

/// The tickets that are in use. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Tickets(Arc<Mutex<BTreeMap<Vec<u8>, Entry>>>);

/// The worker's ends of the channels, until it takes them.
pub(super) struct Entry {
    worker: String,
    owner: String,
    job: String,
    pub(super) inputs: Option<mpsc::Receiver<Result<v1::ExecInput, Status>>>,
    pub(super) outputs: Option<mpsc::Sender<Output>>,
}

/// The client's ends of the channels. Dropping it ends the worker's calls, and so the command.
pub(super) struct WorkerLink {
    pub(super) ticket: Vec<u8>,
    pub(super) worker: String,
    /// The worker's reply to the request, once it has arrived.
    pub(super) started: v1::ExecStarted,
    pub(super) inputs: mpsc::Sender<Result<v1::ExecInput, Status>>,
    outputs: mpsc::Receiver<Output>,
    tickets: Tickets,
}

impl Tickets {
    /// Creates a ticket for a job of `owner`, which only `worker` can redeem.
    pub(super) fn issue(&self, worker: &str, owner: &str, job: &str) -> Result<WorkerLink, Status> {
        let ticket = muster_security::random::<16>();
        let ticket = ticket.map_err(|error| Status::internal(error.to_string()))?;
        let mut entries = self.lock();
        if entries.values().filter(|it| it.owner == owner).count() >= MAX_OPEN_PER_OWNER {
            return Err(Status::resource_exhausted(format!(
                "this user's jobs already have {MAX_OPEN_PER_OWNER} open commands and forwarded \
                 connections; close some"
            )));
        }
        let (inputs, input_receiver) = mpsc::channel(MAX_BUFFERED_MESSAGES);
        let (output_sender, outputs) = mpsc::channel(MAX_BUFFERED_MESSAGES);
        let entry = Entry {
            worker: worker.to_owned(),
            owner: owner.to_owned(),
            job: job.to_owned(),
            inputs: Some(input_receiver),
            outputs: Some(output_sender),
        };
        entries.insert(ticket.to_vec(), entry);
        Ok(WorkerLink {
            ticket: ticket.to_vec(),
            worker: worker.to_owned(),
            started: v1::ExecStarted::default(),
            inputs,
            outputs,
            tickets: self.clone(),
        })
    }

    /// Whether a job has an open command or connection.
    pub(super) fn is_in_use(&self, job: &str) -> bool {
        self.lock().values().any(|entry| entry.job == job)
    }

    /// Gives the calling worker the channel that `take` removes from a ticket's entry.
    pub(super) fn redeem<T>(
        &self,
        caller: &Principal,
        ticket: &[u8],
        take: impl FnOnce(&mut Entry) -> Option<T>,
    ) -> Result<T, Status> {
        let unknown = || Status::not_found("no client is waiting for this ticket");
        let mut entries = self.lock();
        let entry = entries.get_mut(ticket).ok_or_else(unknown)?;
        caller.check_name(&entry.worker)?;
        take(entry).ok_or_else(unknown)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Vec<u8>, Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl WorkerLink {
    /// Returns the worker's next output, or its failure.
    pub(super) async fn next_output(&mut self) -> Result<Output, Status> {
        match self.outputs.recv().await {
            Some(Output::Failure(failure)) => {
                // A job can forge a failure. It must not make the client retry, or print controls.
                let code = match Code::from_i32(failure.code) {
                    code @ (Code::PermissionDenied | Code::FailedPrecondition) => code,
                    _ => Code::Aborted,
                };
                let message = failure.message.replace(char::is_control, " ");
                Err(Status::new(
                    code,
                    format!("worker {}: {message:.1000}", self.worker),
                ))
            }
            Some(output) => Ok(output),
            None => Err(self.lost()),
        }
    }

    pub(super) fn lost(&self) -> Status {
        Status::aborted(format!("lost the connection to worker {}", self.worker))
    }
}

impl Drop for WorkerLink {
    fn drop(&mut self) {
        self.tickets.lock().remove(&self.ticket);
    }
}

#[cfg(test)]
mod tests {
    use muster_cluster::access::{Actor, Role};

    use super::*;

    #[test]
    fn ticket_works_once_and_only_for_its_worker() {
        let tickets = Tickets::default();
        let link = tickets.issue("a", "ada", "job").unwrap();
        let errors = ["b", "a", "a"].map(|name| {
            let caller = Principal::Identified(Actor::new(Role::Worker, name), None);
            let result = tickets.redeem(&caller, &link.ticket, |it| it.inputs.take());
            result.err().map(|status| status.code())
        });
        assert_eq!(
            errors,
            [Some(Code::PermissionDenied), None, Some(Code::NotFound)]
        );
    }

    #[test]
    fn limit_counts_the_open_tickets_of_each_owner() {
        let tickets = Tickets::default();
        let issued = (0..=MAX_OPEN_PER_OWNER).flat_map(|_| tickets.issue("a", "ada", "job"));
        let mut links: Vec<_> = issued.collect();
        assert_eq!(links.len(), MAX_OPEN_PER_OWNER);
        assert!(tickets.issue("a", "bob", "job").is_ok());
        links.pop();
        assert!(tickets.issue("a", "ada", "job").is_ok());
    }
}
