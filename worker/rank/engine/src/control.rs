//! What the tasks of a rank share: the machine that decides, what the coordinator has ordered, and what is to
//! be said. The process keeps it, and carries out what follows from each change ([`Effects`]).

mod activity;
mod encounter;
mod leaving;
mod mail;
mod turn;

use std::fmt;
use std::time::Duration;

use muster_collective::Error;
use muster_proto::v1;
use v1::rank_order::Order;
use v1::rank_report::Report;

use crate::machine::{Cause, RankMachine, RankPlan};
use crate::outbox::Outbox;
use crate::trouble::Trouble;
pub use activity::Doing;
use activity::Present;
use encounter::Encounter;
pub(crate) use encounter::{Met, Next, Received};
pub use leaving::Leaving;
pub(crate) use leaving::Outside;
use mail::Mail;
pub use mail::{Event, News, ReceivedPart};
pub use turn::Turn;

/// Records that may wait for their acknowledgement; a rank that has more waits, too.
const MAX_UNACKED: usize = 65_536;

/// What the tasks of a rank share. `L` are the connections of its world.
#[derive(Debug)]
pub struct Control<L> {
    /// What this process is at present.
    key: v1::RankKey,
    machine: RankMachine,
    /// The reports that another daemon of the worker has to be sent again.
    outbox: Outbox,
    /// The reports that are to be sent now.
    reports: Vec<v1::RankReport>,
    /// The world that it is to enter.
    assignment: Option<v1::Assignment>,
    /// Where the ranks of a world listen, behind the generation of that world.
    peers: Option<(u64, v1::Peers)>,
    /// Whom it is to follow while it waits, until the task that follows has taken it; and what comes from
    /// them.
    follow: Option<v1::Follow>,
    mail: Mail,
    /// Ends the collectives of the world that it is part of.
    revoker: Option<Revoker>,
    encounter: Encounter<L>,
    /// Why the world is to be closed behind the step that runs.
    pause: Option<String>,
    /// Whether this rank was told to stop; it travels on the next step's note.
    is_stopped: bool,
    /// Since when this process is to end, as soon as no step is lost by it.
    leaves_since: Option<Duration>,
    is_dismissed: bool,
    /// A snapshot is being written.
    is_writing: bool,
    trouble: Option<Trouble>,
    /// Why vectors go over the host from now on, where what moves them between devices has failed here.
    refusal: Option<String>,
    present: Present,
}

/// A callback that aborts every pending operation on a world's connections.
pub struct Revoker(pub Box<dyn Fn() + Send>);

impl fmt::Debug for Revoker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Revoker")
    }
}

/// What follows from a change.
#[derive(Debug, Default)]
pub struct Effects {
    /// The records that are to be sent, in their order.
    pub records: Vec<v1::StepRecord>,
    /// The reports that are to be sent, behind all records that were given out before.
    pub reports: Vec<v1::RankReport>,
    /// Nothing is lost if the process ends now, and it was told to.
    pub ends: bool,
}

/// How a process ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The coordinator dismissed it: it has done its part.
    Dismissed,
    /// It is of no use any more.
    Useless,
    /// It cannot go on. Its worker reports how it ended, and the last line of its log with it.
    Fault {
        /// The last line of its log.
        message: String,
        /// The code to exit with.
        exit_code: u8,
    },
    /// It has said why it cannot go on, and waits for its dismissal.
    Reported,
}

impl<L> Control<L> {
    /// What a process begins with that has this assignment.
    #[must_use]
    pub fn new(assignment: v1::Assignment) -> Self {
        Self {
            key: assignment.key(),
            machine: RankMachine::new(assignment.generation),
            outbox: Outbox::default(),
            reports: Vec::new(),
            assignment: (assignment.generation > 0).then_some(assignment),
            peers: None,
            follow: None,
            mail: Mail::default(),
            revoker: None,
            encounter: Encounter::default(),
            pause: None,
            is_stopped: false,
            leaves_since: None,
            is_dismissed: false,
            is_writing: false,
            trouble: None,
            refusal: None,
            present: Present::default(),
        }
    }

    /// What this process is at present.
    #[must_use]
    pub fn key(&self) -> &v1::RankKey {
        &self.key
    }

    /// What this process is, as it was in an earlier world.
    pub(crate) fn key_in(&self, generation: u64) -> v1::RankKey {
        v1::RankKey {
            generation,
            ..self.key.clone()
        }
    }

    /// Records the start of an activity after `step` steps.
    pub(crate) fn begin(&mut self, doing: Doing, step: u64, now: Duration) {
        self.present = Present {
            doing,
            step,
            since: now,
        };
    }

    /// Returns a report on the current activity if it has been running for a long time.
    #[must_use]
    pub fn busy(&self, now: Duration) -> Option<v1::Busy> {
        self.present.busy(now)
    }

    /// The machine that decides.
    pub fn machine(&mut self) -> &mut RankMachine {
        &mut self.machine
    }

    /// What follows from the changes since this was last asked. Where the world is closed, its connections
    /// are revoked.
    pub fn settle(&mut self) -> Effects {
        for report in self.machine.take_reports() {
            self.report(report);
        }
        let mut records = self.machine.take_records();
        for record in &mut records {
            // Records that came with a state were made by another process: now this one reports them.
            let is_own = |made: &v1::RankKey| made.process == self.key.process;
            if !record.key.as_ref().is_some_and(is_own) {
                record.key = Some(self.key.clone());
            }
        }
        if !self.machine.is_open()
            && let Some(Revoker(revoke)) = &self.revoker
        {
            revoke();
        }
        Effects {
            records,
            reports: std::mem::take(&mut self.reports),
            ends: self.leaves_since.is_some() && self.machine.may_leave(),
        }
    }

    /// Says something to the coordinator.
    pub fn report(&mut self, report: Report) {
        self.outbox.keep(&self.key, &report);
        self.mention(report);
    }

    /// Says something that changes nothing. It may be lost with a connection.
    pub fn mention(&mut self, report: Report) {
        self.reports.push(v1::RankReport {
            key: Some(self.key.clone()),
            report: Some(report),
        });
    }

    /// The reports that another daemon of the worker has to hear again.
    #[must_use]
    pub fn reports_again(&self) -> Vec<v1::RankReport> {
        self.outbox.again(&self.key)
    }

    /// Takes what the worker says. Orders that come again change nothing.
    pub fn take(&mut self, message: v1::to_rank::Message) {
        use v1::to_rank::Message;
        match message {
            Message::Assignment(assignment) => {
                self.key = assignment.key();
                // Orders for this world follow it, and may come before it is entered.
                self.pause = None;
                self.outbox.enters(&self.key);
                self.machine.assigned(assignment.generation);
                self.assignment = Some(assignment);
            }
            Message::Order(v1::RankOrder {
                key: Some(key),
                order: Some(order),
            }) => self.take_order(key.generation, order),
            Message::Ack(ack) if ack.job == self.key.job && ack.history == self.key.history => {
                self.machine.acked((ack.step, ack.evaluated));
            }
            Message::Order(_) | Message::Ack(_) => {}
        }
    }

    fn take_order(&mut self, generation: u64, order: Order) {
        match order {
            Order::Peers(peers) => self.peers = Some((generation, peers)),
            Order::Follow(follow) => self.follow = Some(follow),
            Order::Stop(_) => self.is_stopped = true,
            Order::Committed(committed) => {
                self.outbox.committed(committed.step);
                self.machine.committed(committed.step);
            }
            Order::Dismiss(_) => self.is_dismissed = true,
            Order::Close(close) => {
                let cause = Cause {
                    reason: close.reason,
                    ..Cause::default()
                };
                self.machine.close(generation, cause);
            }
            Order::Pause(pause) => {
                if self.machine.generation() == generation {
                    self.pause = Some(pause.reason);
                }
            }
        }
    }

    /// Enters a world, whose collectives `revoker` ends; `false` where it is closed already.
    pub fn enter(&mut self, plan: RankPlan, revoker: Revoker) -> bool {
        self.revoker = Some(revoker);
        self.machine.enter(plan)
    }

    /// Whether the work may go on: no other task is in trouble, and the world is not closed.
    ///
    /// # Errors
    /// Why it may not.
    pub fn check(&self) -> Result<(), Trouble> {
        match &self.trouble {
            Some(trouble) => Err(trouble.clone()),
            None if !self.machine.is_open() => Err(Trouble::Closed),
            None => Ok(()),
        }
    }

    /// Ends the rank's work; the first trouble counts.
    pub(crate) fn fail(&mut self, trouble: Trouble) {
        self.trouble.get_or_insert(trouble);
        if let Some(Revoker(revoke)) = &self.revoker {
            revoke();
        }
    }

    /// The trouble that another task of this rank is in.
    #[must_use]
    pub fn trouble(&self) -> Option<Trouble> {
        self.trouble.clone()
    }

    /// The trouble that a failed exchange leads to: mostly this world is closed, and the ranks that did not
    /// answer are named as lost.
    pub fn closed_by(&mut self, generation: u64, error: &Error) -> Trouble {
        if let Error::Stuck { .. } = error {
            return Trouble::Fault(error.to_string());
        }
        // Where another task has revoked the connections, that task's trouble is the true reason.
        if let Err(trouble) = self.check() {
            return trouble;
        }
        if let Error::Invalid { .. } = error {
            return Trouble::Failed(error.to_string());
        }
        if let Error::Device { what } = error {
            // What each rank holds is whole: another world goes on with it, over the host.
            self.refuse_devices(what);
        }
        let cause = Cause {
            lost: error.missed().iter().map(|rank| rank.0).collect(),
            reason: error.to_string(),
            ..Cause::default()
        };
        self.machine.close(generation, cause);
        Trouble::Closed
    }

    /// Has the vectors of later worlds go over the host; the first reason stays.
    pub fn refuse_devices(&mut self, why: &str) {
        self.refusal.get_or_insert_with(|| why.to_owned());
    }

    /// Why vectors go over the host, where they do not have to.
    #[must_use]
    pub fn refusal(&self) -> Option<String> {
        self.refusal.clone()
    }

    /// Whether this rank was told to stop.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.is_stopped
    }

    /// Why the world is to be closed behind the step that runs, if it is.
    pub(crate) fn pause(&self) -> Option<String> {
        self.pause.clone()
    }

    /// The world that it is to enter, or its dismissal (`None`), if either is there.
    pub fn next_world(&mut self) -> Option<Option<v1::Assignment>> {
        match self.assignment.take() {
            Some(assignment) => Some(Some(assignment)),
            None => self.is_dismissed.then_some(None),
        }
    }

    /// The addresses of the ranks of a world, once they are known.
    pub fn peers(&self, generation: u64) -> Option<Result<v1::Peers, Trouble>> {
        if !self.machine.is_open() {
            return Some(Err(Trouble::Closed));
        }
        let peers = self.peers.as_ref().filter(|(of, _)| *of == generation);
        peers.map(|(_, peers)| Ok(peers.clone()))
    }

    /// The end of a world that does no more.
    pub(crate) fn rests(&self) -> Option<Result<(), Trouble>> {
        (!self.machine.is_open()).then_some(Err(Trouble::Closed))
    }

    /// Takes the right to write a checkpoint, which one task at a time has.
    pub(crate) fn begin_writing(&mut self) -> Option<Result<(), Trouble>> {
        if !self.machine.is_open() && !self.machine.is_saving() {
            return Some(Err(Trouble::Closed));
        }
        (!std::mem::replace(&mut self.is_writing, true)).then_some(Ok(()))
    }

    /// The checkpoint is written, or given up.
    pub(crate) fn has_written(&mut self) {
        self.is_writing = false;
    }

    /// No checkpoint is being written.
    pub(crate) fn writes_nothing(&self) -> Option<Result<(), Trouble>> {
        if !self.machine.is_open() {
            return Some(Err(Trouble::Closed));
        }
        (!self.is_writing).then_some(Ok(()))
    }

    /// There is room for the record of another step.
    pub(crate) fn has_room_for_records(&self) -> Option<Result<(), Trouble>> {
        if !self.machine.is_open() {
            return Some(Err(Trouble::Closed));
        }
        (self.machine.num_unacked() < MAX_UNACKED).then_some(Ok(()))
    }

    /// How a process ends whose life ended so. Where it ends with something to be said, that is on its way.
    pub fn conclude(&mut self, lived: Result<(), Trouble>) -> Ending {
        let report = match lived {
            Ok(()) => return Ending::Dismissed,
            Err(Trouble::Closed) => return Ending::Useless,
            Err(Trouble::Fault(message)) => {
                let exit_code = 1;
                return Ending::Fault { message, exit_code };
            }
            Err(Trouble::Program {
                message,
                exit_code,
                was_killed,
            }) => {
                return match was_killed {
                    true => Ending::Fault { message, exit_code },
                    false => self.end_the_job(message, Vec::new(), exit_code),
                };
            }
            Err(Trouble::Unable(reason)) => {
                tracing::error!(reason, "this machine cannot run a rank of the job");
                Report::Unable(v1::Unable { reason })
            }
            Err(Trouble::Damaged {
                history,
                step,
                reason,
            }) => {
                tracing::warn!(step, reason, "the checkpoint is damaged");
                Report::CheckpointDamaged(v1::CheckpointDamaged {
                    history,
                    step,
                    reason,
                })
            }
            Err(Trouble::Failed(message)) => return self.end_the_job(message, Vec::new(), 0),
            Err(Trouble::Undecided { message, ranks }) => {
                return self.end_the_job(message, ranks, 0);
            }
        };
        self.report(report);
        Ending::Reported
    }

    fn end_the_job(&mut self, message: String, ranks: Vec<u32>, exit_code: u8) -> Ending {
        tracing::error!(reason = message, "the job cannot go on");
        self.machine.failed(v1::Failed {
            message,
            ranks,
            program_exit_code: exit_code.into(),
        });
        Ending::Reported
    }

    /// Whether the job needs this process no more.
    #[must_use]
    pub fn is_dismissed(&self) -> bool {
        self.is_dismissed
    }
}
