//! A simulated rank process around the real rank engine. It simulates the streams to the worker and
//! to other ranks, and the time spent computing. The engine makes all decisions.

mod feeds;
mod links;
mod mesh;
mod planted_bugs;
mod port;
mod process;
mod streams;

use std::cell::RefMut;
use std::collections::{BTreeMap, BTreeSet};
use std::task::{Context, Poll, Waker};

use muster_cluster::ids::ProcessId;
use muster_cluster::job::JobSpec;
use muster_cluster::tree::IndexRange;
use muster_proto::{convert, v1};
use muster_rank_engine::{Job, Process as _, ProcessExit, groups, run_lifecycle};
use v1::rank_directive::Directive;
use v1::rank_report::Report;
use v1::step_record::Record;
use v1::to_rank::Message as ToRank;

use super::env::{Env, Failpoint, PlantedBug};
use super::model::{Change, CheckedTrainer, recipe};
use super::net::{Event, MS, Message, Node, StreamId, Timer};
use super::replica_groups::ProgramHandle;
use feeds::FeedConnections;
use links::Connections;
use port::{LocalTask, RankProcess, Request, SharedState};

/// An incoming connection from another rank that has not been accepted yet.
#[derive(Clone, Copy, Debug)]
struct PendingConnection {
    stream: StreamId,
    history: u64,
    generation: u64,
    from: u32,
}

pub(crate) struct Rank {
    pub(crate) pid: u32,
    pub(crate) host: u32,
    pub(crate) worker_incarnation: u64,
    /// The key that the worker started this process with.
    pub(crate) key: v1::RankKey,
    /// Used only in a job with replica groups.
    pub(crate) program: ProgramHandle,
    control: Option<StreamId>,
    bulk: Option<StreamId>,
    /// Set once the first assignment arrives.
    process: Option<RankProcess>,
    tasks: Vec<LocalTask>,
    /// Whether the process has reported `Ready`.
    is_ready: bool,
    pending: Vec<PendingConnection>,
    feeds: FeedConnections,
    /// The process at the other end of every connection, including closed ones.
    peers: BTreeMap<StreamId, u32>,
    /// The number of steps applied to the training state, if the process has any. It decreases
    /// within a history only while a standby joins its first world.
    step: Option<u64>,
    /// The generation of the first world in which the process was a rank.
    first_generation: Option<u64>,
    /// The segments (slices of the optimizer state) that the process holds. Every segment that the
    /// process reports must be in this set.
    held_segments: BTreeSet<u32>,
    has_exited: bool,
}

/// Returns the address on which a process listens.
fn address(pid: u32, host: u32) -> String {
    format!("{pid}:{host}")
}

fn parse_address(address: &str) -> Option<(u32, u32)> {
    let (pid, host) = address.split_once(':')?;
    Some((pid.parse().ok()?, host.parse().ok()?))
}

fn checked_job(process: &RankProcess, spec: JobSpec, assignment: &v1::Assignment) -> Job {
    let observer = process.clone();
    let on_change = move |step, change| observer.request(Request::Change(step, change));
    let drops_parameters = process.shared().bug == PlantedBug::CopyWithoutParameters;
    let is_initialized = muster_rank_engine::starts_from_initial_values(assignment);
    Job {
        train: recipe().train.clone(),
        trainer: Box::new(CheckedTrainer::new(
            on_change,
            &spec,
            is_initialized,
            drops_parameters,
        )),
        spec,
    }
}

/// Runs the rank engine to completion, then requests the process exit.
async fn run(
    process: RankProcess,
    assignment: v1::Assignment,
    address: String,
    program: ProgramHandle,
) {
    let spec = convert::job_from_proto(assignment.job_spec.clone().unwrap_or_default()).unwrap();
    let ready = v1::Ready {
        generation: None,
        replication_address: address.clone(),
        address,
    };
    let outcome = if spec.groups().is_some() {
        groups::run_lifecycle(process.clone(), spec, Box::new(program), &assignment, ready).await
    } else {
        let job = checked_job(&process, spec, &assignment);
        Box::pin(run_lifecycle(process.clone(), job, &assignment, ready)).await
    };
    let reason = match process.update(|control| control.resolve_exit(outcome)) {
        ProcessExit::Completed => "exited as ordered".to_owned(),
        ProcessExit::Orphaned => "exit code 1".to_owned(),
        ProcessExit::Fault { message, exit_code } => {
            format!("exit code {exit_code}; last log line: {message}")
        }
        ProcessExit::Reported => {
            let exit_ordered = process.wait(|control| control.is_exit_ordered().then_some(()));
            exit_ordered.await;
            "exited as ordered".to_owned()
        }
    };
    process.request(Request::Exit(reason));
}

impl Rank {
    pub(crate) fn new(
        pid: u32,
        host: u32,
        worker_incarnation: u64,
        key: v1::RankKey,
        env: &mut Env,
    ) -> Self {
        let node = Node::Rank { pid };
        env.net
            .set_random_timer(node, (5 * MS, 100 * MS), Timer::Boot);
        Self {
            pid,
            host,
            worker_incarnation,
            key,
            program: ProgramHandle::new(pid, host),
            control: None,
            bulk: None,
            process: None,
            tasks: Vec::new(),
            is_ready: false,
            pending: Vec::new(),
            feeds: FeedConnections::default(),
            peers: BTreeMap::new(),
            step: None,
            first_generation: None,
            held_segments: BTreeSet::new(),
            has_exited: false,
        }
    }

    fn node(&self) -> Node {
        Node::Rank { pid: self.pid }
    }

    fn shared(&self) -> Option<RefMut<'_, SharedState>> {
        self.process.as_ref().map(RankProcess::shared)
    }

    /// Returns the number of steps applied to the rank's state, if it has one.
    pub(crate) fn step(&self) -> Option<u64> {
        self.step
    }

    /// Returns the optimizer state segments that the rank holds.
    pub(crate) fn segments(&self) -> &BTreeSet<u32> {
        &self.held_segments
    }

    pub(crate) fn handle(&mut self, event: Event, env: &mut Env) {
        if self.has_exited {
            return;
        }
        if let Some(mut shared) = self.shared() {
            shared.now = env.net.now;
        }
        match event {
            Event::Timer(timer) => self.handle_timer(&timer, env),
            Event::Message { stream, message } => self.handle_message(stream, message, env),
            Event::StreamClosed { stream } => self.on_stream_closed(stream, env),
            Event::Datagram(_) => {}
        }
        self.run_tasks(env);
    }

    /// Polls the tasks until all of them are blocked.
    fn run_tasks(&mut self, env: &mut Env) {
        loop {
            self.accept_pending(env);
            self.deliver(env);
            let Some(mut shared) = self.shared().filter(|_| !self.has_exited) else {
                return;
            };
            let new_tasks = std::mem::take(&mut shared.tasks);
            let has_changed = std::mem::take(&mut shared.has_changed);
            drop(shared);
            if new_tasks.is_empty() && !has_changed {
                break;
            }
            self.tasks.extend(new_tasks);
            let mut context = Context::from_waker(Waker::noop());
            self.tasks
                .retain_mut(|task| task.as_mut().poll(&mut context) == Poll::Pending);
            self.execute(env);
        }
        self.send_to_followers(env);
    }

    /// Executes the requests that the tasks have queued.
    fn execute(&mut self, env: &mut Env) {
        self.flush(env);
        let requests = self
            .shared()
            .map(|mut shared| std::mem::take(&mut shared.requests));
        for request in requests.into_iter().flatten() {
            match request {
                Request::Timer(number, range) => {
                    let node = self.node();
                    env.net
                        .set_random_timer(node, range, Timer::TaskWakeup(number));
                }
                Request::Failpoint(point) => env.hit_failpoint(point, self.node()),
                Request::Record(record) => {
                    if let Some(Record::Evaluated(evaluated)) = &record.record {
                        env.oracle.check_evaluation(evaluated);
                    }
                    if let Some(bulk) = self.bulk {
                        env.net.send(self.node(), bulk, Message::Record(record));
                    }
                }
                Request::Report(report) => self.report(report, env),
                Request::Change(step, change) => self.on_change(step, change, env),
                Request::ConnectMesh => self.begin_mesh(env),
                Request::AbortMesh(mesh) => self.abort_mesh(&mesh, env),
                Request::WatchSilence(streams) => {
                    for stream in streams {
                        env.net.watch_for_silence(stream);
                    }
                }
                Request::LeaveWorld(connections) => {
                    let is_other = |group: &_| !std::rc::Rc::ptr_eq(group, &connections);
                    if let Some(mut shared) = self.shared() {
                        shared.groups.retain(is_other);
                    }
                    self.close_connections(&connections.borrow(), env);
                }
                Request::Follow(process, address) => self.follow(process, &address, env),
                Request::SendToFeed(process, request) => {
                    self.send_feed_request(process, request, env);
                }
                Request::Unfollow(process) => self.unfollow(process, env),
                Request::Exit(reason) => self.exit(&reason, env),
            }
        }
        self.check_segments(env);
    }

    /// Checks that the rank holds every segment that it reports.
    fn check_segments(&self, env: &mut Env) {
        let Some(mut shared) = self.shared() else {
            return;
        };
        let reported = shared.control.machine().segments().iter().copied();
        if let Some(segment) = reported
            .flat_map(IndexRange::shards)
            .find(|segment| !self.held_segments.contains(segment))
        {
            env.oracle.add_violation(format!(
                "process {} reports segment {segment} but does not hold it",
                self.pid
            ));
        }
    }

    /// Sends the outgoing frames of all groups.
    fn flush(&self, env: &mut Env) {
        let Some(shared) = self.shared() else { return };
        for connections in &shared.groups {
            let Connections { group, streams } = &mut *connections.borrow_mut();
            for (to, frame) in group.outbox.drain(..) {
                let mut streams = streams.iter();
                if let Some((stream, _)) = streams.find(|(_, rank)| **rank == to) {
                    env.net.send(self.node(), *stream, Message::Frame(frame));
                }
            }
        }
    }

    /// Sends a goodbye frame on each connection and closes it.
    fn close_connections(&self, connections: &Connections, env: &mut Env) {
        let goodbye = connections.group.goodbye_frame();
        for stream in connections.streams.keys() {
            let goodbye = Message::Frame(goodbye.clone());
            env.net.send(self.node(), *stream, goodbye);
            env.net.close(self.node(), *stream);
        }
    }

    /// Handles a change to the training state.
    fn on_change(&mut self, step: u64, change: Change, env: &mut Env) {
        let (history, generation) = self.shared().map_or((0, 0), |shared| {
            let key = shared.control.key();
            (key.history, key.generation)
        });
        match change {
            Change::Applied => {
                self.step = Some(step);
                env.oracle
                    .check_applied(&self.key.job, self.pid, history, step);
                env.log(format_args!("p{} applied step {step}", self.pid));
                env.oracle
                    .segments(&self.key.job)
                    .record_step(generation, ProcessId(self.key.process));
            }
            Change::Received => {
                // A standby may have been ahead of all surviving ranks. It adopts their state
                // before it joins them, or at the start of that world.
                let was_standby = self.key.generation == 0;
                if was_standby
                    && self
                        .first_generation
                        .is_none_or(|first| generation <= first)
                {
                    env.oracle.allow_rewind(self.pid, history);
                }
                self.step = Some(step);
                env.oracle.check_received(self.pid, history, step);
            }
            Change::SegmentsChanged(segments) => self.held_segments = segments,
            Change::Violation(problem) => env
                .oracle
                .add_violation(format!("process {} {problem}, at step {step}", self.pid)),
        }
    }

    /// Exits the process.
    fn exit(&mut self, reason: &str, env: &mut Env) {
        if !std::mem::replace(&mut self.has_exited, true) {
            env.exits.push((self.pid, reason.to_owned()));
        }
    }

    /// Handles a message from the worker.
    fn handle_worker(&mut self, message: ToRank, env: &mut Env) {
        if let ToRank::Directive(v1::RankDirective {
            directive: Some(Directive::Committed(committed)),
            ..
        }) = &message
            && self
                .shared()
                .is_some_and(|shared| shared.control.key().rank == 0)
        {
            let job = env.job(&self.key.job);
            job.files.borrow_mut().remove_retired(&committed.keep);
        }
        if let ToRank::Assignment(assignment) = &message
            && assignment.generation > 0
        {
            self.first_generation.get_or_insert(assignment.generation);
        }
        match (&self.process, message) {
            (Some(process), message) => process.update(|control| control.handle_message(message)),
            (None, ToRank::Assignment(assignment)) => {
                let process = RankProcess::new(self.pid, assignment.clone(), env);
                let address = address(self.pid, self.host);
                let lifecycle = run(process.clone(), assignment, address, self.program.clone());
                self.tasks.push(Box::pin(lifecycle));
                self.process = Some(process);
            }
            (None, _) => {}
        }
    }

    fn report(&mut self, report: v1::RankReport, env: &mut Env) {
        let process = ProcessId(self.key.process);
        match &report.report {
            Some(Report::Ready(_)) => self.is_ready = true,
            Some(Report::Closed(closed)) => {
                env.hit_failpoint(Failpoint::Closed, self.node());
                let ranges = closed.holdings.clone().unwrap_or_default().segments;
                let segments = convert::ranges_from_proto(ranges)
                    .unwrap()
                    .into_iter()
                    .flat_map(IndexRange::shards);
                env.oracle
                    .segments(&self.key.job)
                    .record_report(process, segments.collect());
            }
            Some(Report::Done(_)) => env.hit_failpoint(Failpoint::Done, self.node()),
            // Random faults can kill a program so often in a row that its rank gives up.
            Some(Report::Failed(failed)) if failed.message.ends_with(" attempts)") => {}
            Some(Report::Failed(failed)) => env
                .oracle
                .add_violation(format!("process {} failed: {}", self.pid, failed.message)),
            _ => {}
        }
        env.log(format_args!(
            "p{} reports {:?} as {}",
            self.pid,
            report.report,
            format_key(&report.key.clone().unwrap_or_default())
        ));
        if let Some(control) = self.control {
            env.net
                .send(self.node(), control, Message::FromRank(report));
        }
    }

    /// Describes the process in one line for the log.
    pub(crate) fn describe(&self) -> String {
        let shared = self.shared();
        let shared = shared.as_deref();
        let waiting = shared.map(|shared| {
            let groups = shared.groups.iter();
            let waiting = groups.map(|entry| entry.borrow().group.waiting_for());
            waiting.collect::<Vec<_>>()
        });
        format!(
            "p{} on w{}.{} as {}: step {:?}, waiting for {waiting:?}, connecting {:?}, {:?}",
            self.pid,
            self.host,
            self.worker_incarnation,
            format_key(shared.map_or(&self.key, |shared| shared.control.key())),
            self.step,
            shared.map(|shared| &shared.mesh),
            shared.map(|shared| &shared.control),
        )
    }
}

/// Formats a rank key compactly.
pub(crate) fn format_key(key: &v1::RankKey) -> String {
    format!(
        "{} process {} rank {} of h{} g{}",
        key.job, key.process, key.rank, key.history, key.generation
    )
}
