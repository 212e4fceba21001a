//! The coordinator core as the only member of its group, with a log that is durable at once.

use std::collections::BTreeMap;
use std::sync::Arc;

use muster_cluster::Timeouts;
use muster_cluster::command::{Command, QueueCommand, SUBMISSION_RULES_VERSION, Submission};
use muster_cluster::policy::Policy;
use muster_coordinator_core::consensus::{Recovered, ReplicaId};
use muster_coordinator_core::coordinator::Options;
use muster_coordinator_core::{
    Coordinator, Input, Now, Output, Reply, ReplyTo, Session, Snapshot, retention,
};
use muster_proto::v1;

use crate::testing;

/// A script with a snapshot, whose outputs are stored.
const SCRIPT: [&str; 4] = [
    "workers.max=1",
    "program.restarts=100",
    "program.command=sh",
    "input.program.folder=0",
];

pub(super) struct Leader {
    pub(super) core: Coordinator,
    pub(super) now: Now,
    /// The messages to workers that have not been delivered.
    pub(super) sent: Vec<(Session, v1::to_worker::Message)>,
    last_reply: Option<Reply>,
}

impl Leader {
    pub(super) fn new() -> Self {
        let now = Now {
            monotonic_ms: 1_000,
            wall_ms: 1_700_000_000_000,
        };
        Self::start(now, [7; 16], None)
    }

    fn start(now: Now, group_id: [u8; 16], snapshot: Option<Snapshot>) -> Self {
        let options = Options {
            id: ReplicaId(1),
            address: String::new(),
            store_id: [1; 16],
            cluster_id: group_id,
            is_id_derived: false,
            initial_members: members(),
            moved: BTreeMap::new(),
            checkpoints: "/checkpoints".to_owned(),
            resolve_job: Arc::new(|submission, _| Ok(testing::spec(&submission.draft, &SCRIPT))),
        };
        let mut outputs = Vec::new();
        let core = Coordinator::new(
            options,
            Recovered::genesis([ReplicaId(1)]),
            snapshot,
            &mut outputs,
        );
        let timeouts = Timeouts {
            detect_ms: 20_000,
            ..Timeouts::default()
        };
        let mut leader = Self {
            core: core.unwrap().with_timeouts(timeouts),
            now,
            sent: Vec::new(),
            last_reply: None,
        };
        leader.execute(outputs);
        leader
    }

    pub(super) fn restore(&mut self, backup: Snapshot) {
        let group_id = u128::from(self.now.monotonic_ms).to_le_bytes();
        let snapshot = backup.for_new_group(group_id, &members(), self.now.wall_ms);
        *self = Self::start(self.now, group_id, Some(snapshot));
    }

    pub(super) fn advance(&mut self, ms: u64) {
        self.now.monotonic_ms += ms;
        self.now.wall_ms += ms;
        self.input(Input::Tick);
    }

    pub(super) fn input(&mut self, input: Input) {
        let mut outputs = Vec::new();
        self.core.handle(input, self.now, &mut outputs);
        self.execute(outputs);
    }

    /// Returns whether the command has taken effect.
    pub(super) fn apply(&mut self, command: Command) -> bool {
        self.input(Input::Request {
            reply_to: ReplyTo(0),
            request: None,
            actor: None,
            command,
        });
        matches!(
            self.last_reply.take(),
            Some(Reply::Applied {
                response: Ok(_),
                ..
            })
        )
    }

    pub(super) fn submit(&mut self, job: &str) {
        let submission = Submission {
            draft: job.to_owned(),
            rules_version: SUBMISSION_RULES_VERSION,
            ..Submission::default()
        };
        assert!(self.apply(Command::submit(submission)));
    }

    /// Drops the records of finished jobs, and leaves their files.
    pub(super) fn apply_retention(&mut self) {
        let policy = Arc::new(Policy::parse("retention.max_age = '1s'", "policy.toml").unwrap());
        let jobs = self.core.replicated().finished_jobs();
        let removals = retention::plan(policy.retention, jobs, self.now.wall_ms, u64::MAX);
        assert!(self.apply(Command::Queue(QueueCommand::SetPolicy(policy))));
        if !removals.is_empty() {
            assert!(self.apply(retention::command(&removals)));
        }
    }

    fn execute(&mut self, mut outputs: Vec<Output>) {
        while !outputs.is_empty() {
            for output in std::mem::take(&mut outputs) {
                match output {
                    Output::Persist { batch, .. } => {
                        self.core
                            .handle(Input::Persisted { batch }, self.now, &mut outputs);
                    }
                    Output::Reply { reply, .. } => self.last_reply = Some(reply),
                    Output::ToWorker { session, message } => self.sent.push((session, message)),
                    Output::Broken { reason } => panic!("{reason}"),
                    _ => {}
                }
            }
        }
    }
}

fn members() -> BTreeMap<ReplicaId, String> {
    BTreeMap::from([(ReplicaId(1), String::new())])
}
