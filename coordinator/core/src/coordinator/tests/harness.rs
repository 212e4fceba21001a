//! The test harness: a coordinator with an in-memory log, whose worker messages are scripted by the
//! tests.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;

use muster_cluster::command::{Command, SUBMISSION_RULES_VERSION, Submission};
use muster_cluster::job::spec::{
    CheckpointInterval, CheckpointSpec, DeviceSpec, Partition, Redundancy, StopSpec, WorkersSpec,
};
use muster_cluster::job::{Affects, Error, JobSpec, Table, TrainingSettings, keys};
use muster_cluster::segments::NUM_SEGMENTS;
use muster_consensus::{Entry, HardState};
use muster_proto::convert::LogEntry;
use muster_proto::event::Event;
use muster_proto::v1;

use super::super::*;
use crate::links::Session;
use v1::from_worker::Message as FromWorker;
use v1::rank_report::Report;
use v1::to_worker::Message as ToWorker;

/// Returns the options for the only member of a Raft group.
pub(super) fn options() -> Options {
    let address = "127.0.0.1:4600".to_owned();
    Options {
        id: ReplicaId(1),
        address: address.clone(),
        store_id: [1; 16],
        cluster_id: [7; 16],
        is_id_derived: false,
        initial_members: BTreeMap::from([(ReplicaId(1), address)]),
        moved: BTreeMap::new(),
        checkpoints: "/checkpoints".to_owned(),
        resolve_job: Arc::new(resolve_job),
    }
}

/// A coordinator with a simulated disk and clock.
pub(super) struct Harness {
    pub(super) coordinator: Coordinator,
    pub(super) now: Now,
    pub(super) log: Vec<Entry>,
    hard_state: HardState,
    pub(super) events: Vec<Event>,
    pub(super) acks: Vec<v1::RecordAck>,
    pub(super) replies: Vec<Reply>,
    /// The snapshots that the coordinator has asked for. None is ever written.
    pub(super) snapshots: Vec<Snapshot>,
    /// If set, collects the notifications of completed writes instead of delivering them.
    pub(super) delayed_writes: Option<Vec<Input>>,
    sent: Vec<(Session, ToWorker)>,
    next_session: u64,
}

impl Harness {
    pub(super) fn new() -> Self {
        let now = Now {
            monotonic_ms: 1_000,
            wall_ms: 1_700_000_000_000,
        };
        Self::start(now, Vec::new(), None)
    }

    /// Starts a coordinator whose new cluster has yet to commit its random id.
    pub(super) fn without_cluster_id() -> Self {
        let mut harness = Self::new();
        harness.coordinator.options.is_id_derived = true;
        harness
    }

    fn start(now: Now, log: Vec<Entry>, hard_state: Option<HardState>) -> Self {
        let mut outputs = Vec::new();
        let genesis = Recovered::genesis([ReplicaId(1)]);
        let hard_state = hard_state.unwrap_or(genesis.hard_state);
        let recovered = Recovered {
            hard_state,
            entries: log.clone(),
            ..genesis
        };
        let coordinator = Coordinator::new(options(), recovered, None, &mut outputs).unwrap();
        let acks = Vec::new();
        let replies = Vec::new();
        let sent = Vec::new();
        let mut harness = Self {
            coordinator,
            now,
            log,
            hard_state,
            events: Vec::new(),
            acks,
            replies,
            snapshots: Vec::new(),
            delayed_writes: None,
            sent,
            next_session: 1,
        };
        harness.execute(outputs);
        harness
    }

    /// Starts a coordinator with these entries in its log.
    pub(super) fn with_log(entries: Vec<LogEntry>) -> Self {
        let now = Self::new().now;
        let entry = |(index, entry): (u64, LogEntry)| Entry {
            index,
            term: 1,
            kind: muster_consensus::EntryKind::Normal,
            data: entry.encode(),
        };
        let log: Vec<Entry> = (GENESIS_INDEX + 1..).zip(entries).map(entry).collect();
        let hard_state = HardState {
            term: 1,
            vote: 0,
            commit: GENESIS_INDEX + log.len() as u64,
        };
        Self::start(now, log, Some(hard_state))
    }

    /// Restarts the coordinator from the same disk.
    pub(super) fn restart(self) -> Self {
        Self::start(self.now, self.log, Some(self.hard_state))
    }

    /// Executes outputs until none remain.
    fn execute(&mut self, mut outputs: Vec<Output>) {
        while !outputs.is_empty() {
            let mut next = Vec::new();
            for output in outputs {
                match output {
                    Output::Persist {
                        batch,
                        entries,
                        hard_state,
                        ..
                    } => {
                        if let Some(first) = entries.first() {
                            self.log.truncate(usize::try_from(first.index - 2).unwrap());
                        }
                        self.log.extend(entries);
                        self.hard_state = hard_state.unwrap_or(self.hard_state);
                        let persisted = Input::Persisted { batch };
                        match &mut self.delayed_writes {
                            Some(delayed) => delayed.push(persisted),
                            None => self.coordinator.handle(persisted, self.now, &mut next),
                        }
                    }
                    Output::Reply { reply, .. } => self.replies.push(reply),
                    Output::ToWorker { session, message } => self.sent.push((session, message)),
                    Output::Event { event, .. } => self.events.push(event),
                    Output::Ack(ack) => self.acks.push(ack),
                    Output::Snapshot(taken) => self.snapshots.push(taken.snapshot),
                    Output::LeadershipChanged(_)
                    | Output::Members(_)
                    | Output::Printed(_)
                    | Output::OutputsDue => {}
                    Output::Send { .. }
                    | Output::SendSnapshot { .. }
                    | Output::Discard { .. }
                    | Output::Restored { .. }
                    | Output::Readable { .. }
                    | Output::Removed => {
                        panic!("unexpected output in a single-member group: {output:?}")
                    }
                    Output::Broken { reason } => panic!("{reason}"),
                }
            }
            outputs = next;
        }
    }

    pub(super) fn input(&mut self, input: Input) {
        self.inputs([input]);
    }

    pub(super) fn inputs(&mut self, inputs: impl IntoIterator<Item = Input>) {
        let mut outputs = Vec::new();
        self.coordinator.handle_all(inputs, self.now, &mut outputs);
        self.execute(outputs);
    }

    /// Advances time with regular ticks, sending heartbeats on the `alive` streams.
    pub(super) fn advance(&mut self, ms: u64, alive: &[Session]) {
        for _ in 0..ms / TICK_MS {
            self.now.monotonic_ms += TICK_MS;
            self.now.wall_ms += TICK_MS;
            for session in alive {
                self.send(*session, FromWorker::Heartbeat(v1::Heartbeat::default()));
            }
            self.input(Input::Tick);
        }
    }

    pub(super) fn request(&mut self, request: u8, command: Command) -> Reply {
        let request = Some([request; 16]);
        self.input(Input::Request {
            actor: None,
            reply_to: ReplyTo(9),
            request,
            command,
        });
        self.replies.pop().unwrap()
    }

    /// Connects a worker. A higher `incarnation` simulates a restart of its daemon.
    pub(super) fn hello(
        &mut self,
        worker: &str,
        incarnation: u64,
        ranks: Vec<v1::RunningRank>,
    ) -> Session {
        self.send_hello(worker, incarnation, ranks, Vec::new())
    }

    /// Connects a worker that has GPUs in addition to its CPU slot.
    pub(super) fn hello_with_gpus(
        &mut self,
        worker: &str,
        incarnation: u64,
        gpus: Vec<v1::Gpu>,
    ) -> Session {
        self.send_hello(worker, incarnation, Vec::new(), gpus)
    }

    fn send_hello(
        &mut self,
        worker: &str,
        incarnation: u64,
        ranks: Vec<v1::RunningRank>,
        gpus: Vec<v1::Gpu>,
    ) -> Session {
        let session = Session(self.next_session);
        self.next_session += 1;
        let worker = v1::RegisterWorker {
            worker: worker.to_owned(),
            incarnation,
            num_devices: 1,
            capacity: None,
            class: Some(v1::NumericsClass::default()),
            host: "127.0.0.1".to_owned(),
            gpus,
            only_owner: None,
            labels: Default::default(),
        };
        let hello = v1::WorkerHello {
            reads_job_spec: true,
            open_logs: Vec::new(),
            health: None,
            version: None,
            worker: Some(worker),
            ranks,
        };
        self.input(Input::Hello { session, hello });
        session
    }

    pub(super) fn send(&mut self, session: Session, message: FromWorker) {
        self.input(Input::FromWorker { session, message });
    }

    pub(super) fn report(&mut self, session: Session, key: &v1::RankKey, report: Report) {
        let report = v1::RankReport {
            key: Some(key.clone()),
            report: Some(report),
        };
        self.send(session, FromWorker::Report(report));
    }

    /// Reports that a rank has started and is listening.
    pub(super) fn report_ready(&mut self, session: Session, key: &v1::RankKey) {
        self.send(
            session,
            FromWorker::Started(v1::RankStarted {
                key: Some(key.clone()),
                pid: fake_pid(key),
            }),
        );
        self.report(session, key, Report::Ready(ready_report(key)));
    }

    pub(super) fn step(&mut self, key: &v1::RankKey, step: u64) {
        let applied = v1::StepApplied {
            step,
            total_steps: 1000,
            wall_ms: 2.0,
            ..v1::StepApplied::default()
        };
        let record = Some(v1::step_record::Record::Applied(applied));
        self.input(Input::Record(v1::StepRecord {
            key: Some(key.clone()),
            time: 1.0,
            record,
        }));
    }

    /// Reports the two files of a checkpoint, one from each rank.
    pub(super) fn checkpoint(&mut self, ranks: &[(Session, v1::RankKey)], step: u64) {
        for (file, (session, key)) in ["optimizer", "params"].iter().zip(ranks.iter().cycle()) {
            let part = checkpoint_part(step, file, "arena");
            self.report(*session, key, Report::CheckpointPart(part));
        }
    }

    /// Drains the messages sent on this stream.
    pub(super) fn take_sent(&mut self, session: Session) -> Vec<ToWorker> {
        let (matching, rest) = std::mem::take(&mut self.sent)
            .into_iter()
            .partition(|(to, _)| *to == session);
        self.sent = rest;
        matching
            .into_iter()
            .map(|(_, message): (Session, ToWorker)| message)
            .collect()
    }

    /// Drains the messages sent on this stream and returns the latest assignment.
    pub(super) fn take_assignment(&mut self, session: Session) -> Option<v1::Assignment> {
        self.take_sent(session)
            .into_iter()
            .rev()
            .find_map(|message| match message {
                ToWorker::Assignment(assignment) => Some(assignment),
                _ => None,
            })
    }

    /// Returns the kinds of all events so far, in order.
    pub(super) fn event_kinds(&self) -> Vec<String> {
        let kind = |event: &Event| {
            serde_json::to_value(event).unwrap()["event"]
                .as_str()
                .unwrap()
                .to_owned()
        };
        self.events.iter().map(kind).collect()
    }
}

/// Returns the requests that submit the jobs `job-0`, `job-1` and so on.
pub(super) fn submit_many(num_jobs: u64) -> Vec<Input> {
    let request = |index| {
        let mut submission = submission();
        submission.draft = submission
            .draft
            .replace("digits-mlp", &format!("job-{index}"));
        Input::Request {
            reply_to: ReplyTo(index),
            request: None,
            actor: None,
            command: Command::submit(submission),
        }
    };
    (0..num_jobs).map(request).collect()
}

/// Returns the simulated OS process ID of a process.
pub(super) fn fake_pid(key: &v1::RankKey) -> u32 {
    100 + u32::try_from(key.process).unwrap()
}

pub(super) fn fake_address(key: &v1::RankKey) -> String {
    format!("127.0.0.1:{}", 4000 + key.process)
}

fn ready_report(key: &v1::RankKey) -> v1::Ready {
    v1::Ready {
        address: fake_address(key),
        replication_address: fake_replication_address(key.process),
        generation: None,
    }
}

pub(super) fn fake_replication_address(process: u64) -> String {
    format!("127.0.0.1:{}", 5000 + process)
}

/// Builds the report of one durable checkpoint file, with a digest for each segment (fixed slice)
/// of the optimizer state.
pub(super) fn checkpoint_part(step: u64, file: &str, params_hash: &str) -> v1::CheckpointPart {
    let digests = (0..NUM_SEGMENTS).map(|segment| (segment, vec![7; 32]));
    v1::CheckpointPart {
        step,
        file: Some(v1::FileRef {
            holders: Vec::new(),
            name: format!("{step}.{file}"),
            bytes: 8,
            hash: "00".to_owned(),
        }),
        num_files: 2,
        folder: "/checkpoints/job".to_owned(),
        arena_hash: params_hash.to_owned(),
        segment_digests: digests.collect(),
        ..v1::CheckpointPart::default()
    }
}

/// Builds the report of a rank that left its process group at `step` and holds no gradients.
pub(super) fn closed_report(step: Option<u64>, lost: &[u32], reason: &str) -> Report {
    Report::Closed(v1::Closed {
        lost: lost.to_vec(),
        reason: reason.to_owned(),
        holdings: Some(v1::Holdings {
            step,
            reduced: step.is_some_and(|step| step > 0),
            ..v1::Holdings::default()
        }),
        ..v1::Closed::default()
    })
}

/// Returns the submission of a job that needs at least two workers.
pub(super) fn submission() -> Submission {
    let draft = r#"
name = "digits-mlp"
[train]
logical_shards = 8
steps = 1000
[workers]
min = 2
device = "cpu"
"#;
    Submission {
        draft: draft.to_owned(),
        base_dir: PathBuf::from("/jobs"),
        data_digest: "d1be57".to_owned(),
        rules_version: SUBMISSION_RULES_VERSION,
        ..Submission::default()
    }
}

/// Returns the command that submits [`submission`].
pub(super) fn submit() -> Command {
    Command::submit(submission())
}

/// A minimal job file parser that expects one key per line. If the file does not set
/// `data.reading`, the value is inherited from the `existing` job.
pub(super) fn resolve_job(
    submission: &Submission,
    existing: Option<&JobSpec>,
) -> Result<JobSpec, Error> {
    let mut table = Table::default();
    let existing = existing.and_then(|existing| existing.table().get("data.reading"));
    if let Some(parse_settings) = existing {
        table.set("data.reading", parse_settings, Affects::State);
    }
    let mut section = String::new();
    for line in submission.draft.lines() {
        if let Some(name) = line.strip_prefix('[') {
            section = name.replace(']', ".");
        } else if let Some((key, value)) = line.split_once(" = ") {
            let value = value.trim_matches('"');
            table.set(format!("{section}{key}"), value, Affects::State);
        }
    }
    let mut take = |key: &str| {
        let entry = table.remove(key);
        entry.map(|entry| entry.text).unwrap_or_default()
    };
    let name = JobName::new(&take("name")).map_err(invalid_job)?;
    let workers = WorkersSpec {
        min: take("workers.min").parse().unwrap_or(1),
        max: take("workers.max").parse().unwrap_or(4),
        spares: 0,
        redundancy: Redundancy::Full,
        partition: Partition::Unpartitioned,
        device: take("workers.device").parse().unwrap_or(DeviceSpec::Cpu),
    };
    let checkpoint = CheckpointSpec {
        folder: None,
        every: Some(CheckpointInterval::Steps(
            take("checkpoint.every_steps").parse().unwrap_or(100),
        )),
        keep: take("checkpoint.keep").parse().unwrap_or(3),
        keep_every: None,
    };
    Ok(JobSpec {
        name,
        owner: submission.owner.clone(),
        num_shards: table
            .value(keys::train::LOGICAL_SHARDS)
            .map_err(invalid_job)?,
        stop: StopSpec::from_table(&table).map_err(invalid_job)?,
        workers,
        checkpoint,
        restarts: None,
        queue: Default::default(),
        work: TrainingSettings {
            identity: submission.data_digest.clone(),
            table: table.with_source(&submission.source),
        },
    })
}

fn invalid_job(error: impl Display) -> Error {
    Error::new("the submitted job", error)
}
