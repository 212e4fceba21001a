//! Simulated clients, which retry each request until a coordinator answers.

use muster_cluster::apply::Effect;
use muster_cluster::command::{Command, QueueCommand};
use muster_cluster::ids::{JobName, WorkerName};
use muster_cluster::state::StopReason;
use muster_coordinator_core::Reply;

use super::cluster::Sim;
use super::faults::Profile;
use super::job;
use super::model::{
    CHECKPOINT_INTERVAL, NUM_RETAINED_CHECKPOINTS, NUM_SHARDS, PATIENCE, TOTAL_STEPS,
};
use super::net::{MS, Node, SECOND, Timer, slot_host};
use super::worker::worker_name;

/// The host number of the clients, used to partition them from coordinators.
pub(super) const CLIENT_HOST: u32 = 2_000;

pub(super) fn job_name() -> JobName {
    JobName::new("sim").expect("the job name is valid")
}

fn submission(profile: &Profile) -> Command {
    let min = profile.min;
    let max = profile.max;
    let spares = profile.spares;
    let redundancy = profile.redundancy;
    let partition = profile.partition.name();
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
        every_steps = {CHECKPOINT_INTERVAL}
        keep = {NUM_RETAINED_CHECKPOINTS}
        "#
    );
    Command::submit(job::submission(&text))
}

/// A client request that has not been answered yet.
#[derive(Debug)]
pub(super) struct PendingRequest {
    command: Command,
    /// The slot (machine number) of the coordinator to try next.
    slot: u32,
    num_replies: u32,
}

impl Sim {
    pub(super) fn enqueue_request(&mut self, command: Command) {
        // A new request cancels the retries of an older one that it supersedes.
        self.requests
            .retain(|_, older| match (&older.command, &command) {
                (Command::Drain { worker: old, .. }, Command::Drain { worker: new, .. }) => {
                    old != new
                }
                (Command::Scale { .. }, Command::Scale { .. }) => false,
                _ => true,
            });
        self.num_requests += 1;
        self.env.log(format_args!(
            "-- request {}: {}",
            self.num_requests,
            summarize(&command)
        ));
        let pending = PendingRequest {
            command,
            slot: 1,
            num_replies: 0,
        };
        self.requests.insert(self.num_requests, pending);
        let timer = Timer::SendRequest(self.num_requests);
        self.env
            .net
            .set_random_timer(Node::Simulator, (MS, 10 * MS), timer);
    }

    /// Sends a request to the next coordinator. Retries reuse the request number.
    pub(super) fn send_request(&mut self, number: u64) {
        let slots = self.control.slots();
        let Some(pending) = self.requests.get_mut(&number) else {
            return;
        };
        let command = pending.command.clone();
        let slot = pending.slot;
        let index = slots.iter().position(|other| *other == slot);
        let next = slots.iter().cycle().nth(index.unwrap_or_default() + 1);
        pending.slot = next.copied().unwrap_or(slot);
        self.env
            .net
            .set_timer(Node::Simulator, SECOND, Timer::SendRequest(number));
        let is_partitioned = self.env.net.is_partitioned([CLIENT_HOST, slot_host(slot)]);
        let node = self.env.coordinator_at(slot).filter(|_| !is_partitioned);
        if let Some(node @ Node::Coordinator { id, .. }) = node
            && !self.env.net.is_paused(node)
            && let Some(process) = self.control.process_mut(id)
        {
            process.handle_request(number, command, &mut self.env);
            self.observe(id);
        }
    }

    pub(super) fn on_reply(&mut self, number: u64, reply: Reply) {
        let response = match reply {
            Reply::Applied { response, .. } => response,
            Reply::NotLeader(leader) => {
                let slot = leader.and_then(|leader| self.control.slot_of(leader.0));
                if let Some((pending, slot)) = self.requests.get_mut(&number).zip(slot) {
                    pending.slot = slot;
                }
                return;
            }
            Reply::Changed(_) | Reply::Refused(_) | Reply::Unavailable(_) => return,
        };
        self.env.oracle.replicas.check_reply(number, &response);
        let Some(pending) = self.requests.get_mut(&number) else {
            return;
        };
        pending.num_replies += 1;
        // Drop some replies so that the client has to retry.
        let is_lost = self.control.is_replicated() && self.control.rng.chance(10);
        if is_lost && pending.num_replies < 3 {
            return;
        }
        let Some(PendingRequest { command, .. }) = self.requests.remove(&number) else {
            return;
        };
        // The audit of a queue simulation checks the responses.
        if matches!(command, Command::Submit { .. }) && self.queue.is_none() {
            self.is_submitting = false;
            if !matches!(
                response,
                Ok(Effect::Queued { .. }
                    | Effect::AlreadyRunning { .. }
                    | Effect::AlreadyFinished { .. })
            ) {
                let violation = format!("unexpected reply to the submission: {response:?}");
                self.env.oracle.add_violation(violation);
            }
        }
    }

    pub(super) fn submit(&mut self) {
        self.is_submitting = true;
        let command = match &self.replica_groups {
            Some(run) => Command::submit(job::submission(&run.job_text)),
            None => submission(&self.profile),
        };
        self.enqueue_request(command);
    }

    pub(super) fn scale(&mut self, max: u32) {
        let job = job_name();
        self.enqueue_request(Command::Scale { job, max });
    }

    pub(super) fn drain(&mut self, host: u32, is_draining: bool) {
        let worker = WorkerName::new(&worker_name(host)).expect("the worker name is valid");
        self.enqueue_request(Command::Drain {
            worker,
            is_draining,
            reason: String::new(),
        });
    }

    pub(super) fn stop(&mut self) {
        self.enqueue_request(Command::Stop {
            job: job_name(),
            reason: StopReason::Interrupted,
        });
    }
}

fn summarize(command: &Command) -> String {
    match command {
        Command::Submit { submission, .. } => {
            let words: Vec<&str> = submission.draft.split_whitespace().collect();
            format!("submit {} {}", submission.owner, words.join(" "))
        }
        Command::Queue(QueueCommand::SetPolicy(policy)) => format!("policy {:?}", policy.text),
        command => format!("{command:?}"),
    }
}
