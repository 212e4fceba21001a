//! Simulated clients, which retry each request until a coordinator answers.

use muster_cluster::apply::Effect;
use muster_cluster::command::Command;
use muster_cluster::ids::{JobName, WorkerName};
use muster_cluster::state::StopWhy;
use muster_coordinator_core::Reply;

use super::cluster::Sim;
use super::faults::Profile;
use super::job;
use super::model::{CHECKPOINT_EVERY, CHECKPOINT_KEEP, NUM_SHARDS, PATIENCE, TOTAL_STEPS};
use super::net::{MS, Node, SECOND, Timer, seat_host};
use super::worker::name;

/// The host number of the clients, used to cut their network links.
pub(super) const CLIENTS: u32 = 2_000;

pub(super) fn job_name() -> JobName {
    JobName::new("sim").expect("the job name is valid")
}

fn submission(profile: &Profile) -> Command {
    let (min, max, spares) = (profile.min, profile.max, profile.spares);
    let (redundancy, partition) = (profile.redundancy, profile.partition.name());
    let stages = profile
        .partition
        .stages()
        .map(|stages| format!("stages = {stages}"))
        .unwrap_or_default();
    let patience = if profile.stops_early {
        &format!("\npatience = {PATIENCE}")
    } else {
        ""
    };
    let text = format!(
        r#"
        name = "sim"
        [train]
        logical_shards = {NUM_SHARDS}
        steps = {TOTAL_STEPS}{patience}
        [workers]
        min = {min}
        max = {max}
        spares = {spares}
        redundancy = "{redundancy}"
        partition = "{partition}"
        {stages}
        [checkpoint]
        every_steps = {CHECKPOINT_EVERY}
        keep = {CHECKPOINT_KEEP}
        "#
    );
    Command::submit(job::submission(&text))
}

/// A client request that has not been answered yet.
#[derive(Debug)]
pub(super) struct PendingRequest {
    command: Command,
    /// The seat (address slot) of the coordinator to try next.
    seat: u32,
    num_answers: u32,
}

impl Sim {
    fn request(&mut self, command: Command) {
        // A new request cancels the retries of an older one that it supersedes.
        self.requests
            .retain(|_, older| match (&older.command, &command) {
                (Command::Drain { worker: one, .. }, Command::Drain { worker: other, .. }) => {
                    one != other
                }
                (Command::Scale { .. }, Command::Scale { .. }) => false,
                _ => true,
            });
        self.num_requests += 1;
        self.env.log(format_args!(
            "-- request {}: {}",
            self.num_requests,
            brief(&command)
        ));
        let pending = PendingRequest {
            command,
            seat: 1,
            num_answers: 0,
        };
        self.requests.insert(self.num_requests, pending);
        let timer = Timer::Ask(self.num_requests);
        self.env
            .net
            .timer_between(Node::Outside, (MS, 10 * MS), timer);
    }

    /// Sends a request to the next coordinator. Retries reuse the request number.
    pub(super) fn ask(&mut self, number: u64) {
        let seats = self.control.seats();
        let Some(pending) = self.requests.get_mut(&number) else {
            return;
        };
        let (command, seat) = (pending.command.clone(), pending.seat);
        let at = seats.iter().position(|one| *one == seat);
        let next = seats.iter().cycle().nth(at.unwrap_or_default() + 1);
        pending.seat = next.copied().unwrap_or(seat);
        self.env
            .net
            .timer(Node::Outside, SECOND, Timer::Ask(number));
        let is_cut = self.env.net.is_cut([CLIENTS, seat_host(seat)]);
        let node = self.env.at(seat).filter(|_| !is_cut);
        if let Some(node @ Node::Coordinator { id, .. }) = node
            && !self.env.net.is_paused(node)
            && let Some(host) = self.control.host_mut(id)
        {
            host.ask(number, command, &mut self.env);
            self.observe(id);
        }
    }

    pub(super) fn answered(&mut self, number: u64, reply: Reply) {
        let answer = match reply {
            Reply::Applied { answer, .. } => answer,
            Reply::NotLeading(leader) => {
                let seat = leader.and_then(|leader| self.control.seat_of(leader.0));
                if let Some((pending, seat)) = self.requests.get_mut(&number).zip(seat) {
                    pending.seat = seat;
                }
                return;
            }
            Reply::Changed(_) | Reply::Refused(_) | Reply::Unavailable(_) => return,
        };
        self.env.oracle.replicas.answered(number, &answer);
        let Some(pending) = self.requests.get_mut(&number) else {
            return;
        };
        pending.num_answers += 1;
        // Drop some replies so that the client has to retry.
        let is_lost = self.control.is_group() && self.control.rng.chance(10);
        if is_lost && pending.num_answers < 3 {
            return;
        }
        let Some(PendingRequest { command, .. }) = self.requests.remove(&number) else {
            return;
        };
        if matches!(command, Command::Submit { .. }) {
            self.is_submitting = false;
            if !matches!(
                answer,
                Ok(Effect::Queued { .. }
                    | Effect::AlreadyRunning { .. }
                    | Effect::AlreadyFinished { .. })
            ) {
                let violation = format!("unexpected reply to the submission: {answer:?}");
                self.env.oracle.add_violation(violation);
            }
        }
    }

    pub(super) fn submit(&mut self) {
        self.is_submitting = true;
        self.request(submission(&self.profile));
    }

    pub(super) fn scale(&mut self, max: u32) {
        let job = job_name();
        self.request(Command::Scale { job, max });
    }

    pub(super) fn drain(&mut self, host: u32, drains: bool) {
        let worker = WorkerName::new(&name(host)).expect("the worker name is valid");
        self.request(Command::Drain { worker, drains });
    }

    pub(super) fn stop(&mut self) {
        self.request(Command::Stop {
            job: job_name(),
            why: StopWhy::Interrupted,
        });
    }
}

fn brief(command: &Command) -> String {
    match command {
        Command::Submit { .. } => "submit".to_owned(),
        command => format!("{command:?}"),
    }
}
