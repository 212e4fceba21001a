//! A simulated rank process around the real rank engine. It simulates the streams to the worker and
//! to other ranks, and the time spent computing. The engine makes all decisions.

mod calls;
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
use muster_cluster::tree::Run;
use muster_proto::{convert, v1};
use muster_rank_engine::{Ending, Job, Process as _, run_lifecycle};
use v1::rank_order::Order;
use v1::rank_report::Report;
use v1::step_record::Record;
use v1::to_rank::Message as ToRank;

use super::env::{Env, PlantedBug, Point};
use super::model::{Change, CheckedTrainer, recipe};
use super::net::{Event, MS, Message, Node, StreamId, Timer};
use calls::Calls;
use links::Connections;
use port::{LocalTask, Port, RankProcess, Request};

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
    pub(crate) life: u64,
    /// The key that the worker started this process with.
    pub(crate) key: v1::RankKey,
    control: Option<StreamId>,
    bulk: Option<StreamId>,
    /// Set once the first assignment arrives.
    process: Option<RankProcess>,
    tasks: Vec<LocalTask>,
    /// Whether the process has reported `Ready`.
    is_ready: bool,
    pending: Vec<PendingConnection>,
    calls: Calls,
    /// The process at the other end of every connection, including closed ones.
    peers: BTreeMap<StreamId, u32>,
    /// The number of steps applied to the state, if there is one. Once the process has been a rank
    /// (`was_rank`), this never decreases within a history.
    step: Option<u64>,
    was_rank: bool,
    /// The optimizer state segments that the process holds. They must include all that it reports.
    kept: BTreeSet<u32>,
    is_over: bool,
}

/// Returns the address on which a process listens.
fn address(pid: u32, host: u32) -> String {
    format!("{pid}:{host}")
}

fn parse(address: &str) -> Option<(u32, u32)> {
    let (pid, host) = address.split_once(':')?;
    Some((pid.parse().ok()?, host.parse().ok()?))
}

/// Runs the rank engine to completion, then requests the process exit.
async fn run(process: RankProcess, assignment: v1::Assignment, address: String, bug: PlantedBug) {
    let job = assignment.job_spec.clone().unwrap_or_default();
    let observer = process.clone();
    let on_change = move |step, change| observer.request(Request::Change(step, change));
    let spec = convert::job_from(job).unwrap();
    let forgets = bug == PlantedBug::CopyWithoutParameters;
    let job = Job {
        train: recipe().train.clone(),
        trainer: Box::new(CheckedTrainer::new(on_change, &spec, forgets)),
        spec,
    };
    let ready = v1::Ready {
        feed: address.clone(),
        address,
    };
    let outcome = run_lifecycle(process.clone(), job, &assignment, ready).await;
    let reason = match process.update(|control| control.conclude(outcome)) {
        Ending::Dismissed => "dismissed".to_owned(),
        Ending::Useless => "exit code 1".to_owned(),
        Ending::Fault { message, exit_code } => {
            format!("exit code {exit_code}; last log line: {message}")
        }
        Ending::Reported => {
            let dismissed = process.wait(|control| control.is_dismissed().then_some(()));
            dismissed.await;
            "dismissed".to_owned()
        }
    };
    process.request(Request::Exit(reason));
}

impl Rank {
    pub(crate) fn new(pid: u32, host: u32, life: u64, key: v1::RankKey, env: &mut Env) -> Self {
        let node = Node::Rank { pid };
        env.net.timer_between(node, (5 * MS, 100 * MS), Timer::Boot);
        Self {
            pid,
            host,
            life,
            key,
            control: None,
            bulk: None,
            process: None,
            tasks: Vec::new(),
            is_ready: false,
            pending: Vec::new(),
            calls: Calls::default(),
            peers: BTreeMap::new(),
            step: None,
            was_rank: false,
            kept: BTreeSet::new(),
            is_over: false,
        }
    }

    fn node(&self) -> Node {
        Node::Rank { pid: self.pid }
    }

    fn port(&self) -> Option<RefMut<'_, Port>> {
        self.process.as_ref().map(RankProcess::port)
    }

    /// Returns the number of steps applied to the rank's state, if it has one.
    pub(crate) fn step(&self) -> Option<u64> {
        self.step
    }

    /// Returns the optimizer state segments that the rank holds.
    pub(crate) fn segments(&self) -> &BTreeSet<u32> {
        &self.kept
    }

    pub(crate) fn handle(&mut self, event: Event, env: &mut Env) {
        if self.is_over {
            return;
        }
        if let Some(mut port) = self.port() {
            port.now = env.net.now;
        }
        match event {
            Event::Timer(timer) => self.timer(&timer, env),
            Event::Message { stream, message } => self.message(stream, message, env),
            Event::End { stream } => self.ended(stream, env),
            Event::Datagram(_) => {}
        }
        self.run_tasks(env);
    }

    /// Polls the tasks until all of them are blocked.
    fn run_tasks(&mut self, env: &mut Env) {
        loop {
            self.accept_pending(env);
            self.deliver(env);
            let Some(mut port) = self.port().filter(|_| !self.is_over) else {
                return;
            };
            let new = std::mem::take(&mut port.tasks);
            let has_changed = std::mem::take(&mut port.has_changed);
            drop(port);
            if new.is_empty() && !has_changed {
                break;
            }
            self.tasks.extend(new);
            let mut context = Context::from_waker(Waker::noop());
            self.tasks
                .retain_mut(|task| task.as_mut().poll(&mut context) == Poll::Pending);
            self.execute(env);
        }
        self.feed(env);
    }

    /// Executes the requests that the tasks have queued.
    fn execute(&mut self, env: &mut Env) {
        self.flush(env);
        let requests = self
            .port()
            .map(|mut port| std::mem::take(&mut port.requests));
        for request in requests.into_iter().flatten() {
            match request {
                Request::Timer(number, range) => {
                    let node = self.node();
                    env.net.timer_between(node, range, Timer::Work(number));
                }
                Request::Point(point) => env.point(point, self.node()),
                Request::Record(record) => {
                    if let Some(Record::Evaluated(evaluated)) = &record.record {
                        env.oracle.evaluated(evaluated);
                    }
                    if let Some(bulk) = self.bulk {
                        env.net.send(self.node(), bulk, Message::Record(record));
                    }
                }
                Request::Report(report) => self.report(report, env),
                Request::Change(step, change) => self.changed(step, change, env),
                Request::Mesh => self.begin_mesh(env),
                Request::Abandon(mesh) => self.abandon_mesh(&mesh, env),
                Request::Listen(streams) => {
                    for stream in streams {
                        env.net.watch_for_silence(stream);
                    }
                }
                Request::Retire(connections) => {
                    let is_other = |one: &_| !std::rc::Rc::ptr_eq(one, &connections);
                    if let Some(mut port) = self.port() {
                        port.groups.retain(is_other);
                    }
                    self.retire(&connections.borrow(), env);
                }
                Request::Call(process, address) => self.begin_call(process, &address, env),
                Request::Ask(process, ask) => self.ask(process, ask, env),
                Request::HangUp(process) => self.hang_up(process, env),
                Request::Exit(reason) => self.exit(&reason, env),
            }
        }
        self.check_segments(env);
    }

    /// Checks that the rank holds every segment that it reports.
    fn check_segments(&self, env: &mut Env) {
        let Some(mut port) = self.port() else { return };
        let named = port.control.machine().segments().iter().copied();
        if let Some(segment) = named
            .flat_map(Run::shards)
            .find(|segment| !self.kept.contains(segment))
        {
            env.oracle.add_violation(format!(
                "process {} reports segment {segment} but does not hold it",
                self.pid
            ));
        }
    }

    /// Sends the outgoing frames of all groups.
    fn flush(&self, env: &mut Env) {
        let Some(port) = self.port() else { return };
        for connections in &port.groups {
            let Connections { group, streams } = &mut *connections.borrow_mut();
            for (to, frame) in group.out.drain(..) {
                let mut streams = streams.iter();
                if let Some((stream, _)) = streams.find(|(_, rank)| **rank == to) {
                    env.net.send(self.node(), *stream, Message::Frame(frame));
                }
            }
        }
    }

    /// Sends a goodbye frame on each connection and closes it.
    fn retire(&self, connections: &Connections, env: &mut Env) {
        let goodbye = connections.group.goodbye();
        for stream in connections.streams.keys() {
            let goodbye = Message::Frame(goodbye.clone());
            env.net.send(self.node(), *stream, goodbye);
            env.net.close(self.node(), *stream);
        }
    }

    /// Handles a change to the training state.
    fn changed(&mut self, step: u64, change: Change, env: &mut Env) {
        let (history, generation) = self.port().map_or((0, 0), |port| {
            let key = port.control.key();
            (key.history, key.generation)
        });
        match change {
            Change::Applied => {
                self.step = Some(step);
                env.oracle.applied(self.pid, history, step);
                env.log(format_args!("p{} applied step {step}", self.pid));
                env.oracle
                    .segments
                    .steps(generation, ProcessId(self.key.process));
            }
            Change::Received => {
                // A follower may have been ahead of all surviving processes.
                if !self.was_rank {
                    env.oracle.rewound(self.pid, history);
                }
                self.step = Some(step);
                env.oracle.received(self.pid, history, step);
            }
            Change::Kept(kept) => self.kept = kept,
            Change::Wrong(what) => env
                .oracle
                .add_violation(format!("process {} {what}, at step {step}", self.pid)),
        }
    }

    /// Exits the process.
    fn exit(&mut self, reason: &str, env: &mut Env) {
        if !std::mem::replace(&mut self.is_over, true) {
            env.exits.push((self.pid, reason.to_owned()));
        }
    }

    /// Handles a message from the worker.
    fn handle_worker(&mut self, message: ToRank, env: &mut Env) {
        if let ToRank::Order(v1::RankOrder {
            order: Some(Order::Committed(committed)),
            ..
        }) = &message
            && self.port().is_some_and(|port| port.control.key().rank == 0)
        {
            env.files.borrow_mut().remove_retired(&committed.keep);
        }
        if let ToRank::Assignment(assignment) = &message {
            self.was_rank |= assignment.generation > 0;
        }
        match (&self.process, message) {
            (Some(process), message) => process.update(|control| control.take(message)),
            (None, ToRank::Assignment(assignment)) => {
                let files = env.files.clone();
                let process = RankProcess::new(self.pid, env.bug, assignment.clone(), files);
                process.port().now = env.net.now;
                let address = address(self.pid, self.host);
                let life = run(process.clone(), assignment, address, env.bug);
                self.tasks.push(Box::pin(life));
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
                env.point(Point::Closed, self.node());
                let kept = closed.holdings.clone().unwrap_or_default().kept;
                let kept = convert::runs(kept)
                    .unwrap()
                    .into_iter()
                    .flat_map(Run::shards);
                env.oracle.segments.reports(process, kept.collect());
            }
            Some(Report::Done(_)) => env.point(Point::Done, self.node()),
            Some(Report::Failed(failed)) => env
                .oracle
                .add_violation(format!("process {} failed: {}", self.pid, failed.message)),
            _ => {}
        }
        env.log(format_args!(
            "p{} reports {:?} as {}",
            self.pid,
            report.report,
            short(&report.key.clone().unwrap_or_default())
        ));
        if let Some(control) = self.control {
            env.net
                .send(self.node(), control, Message::FromRank(report));
        }
    }

    /// Describes the process in one line for the log.
    pub(crate) fn view(&self) -> String {
        let port = self.port();
        let port = port.as_deref();
        let waiting = port.map(|port| {
            let groups = port.groups.iter();
            let waiting = groups.map(|one| one.borrow().group.waiting_for());
            waiting.collect::<Vec<_>>()
        });
        format!(
            "p{} on w{}.{} as {}: step {:?}, waiting for {waiting:?}, connecting {:?}, {:?}",
            self.pid,
            self.host,
            self.life,
            short(port.map_or(&self.key, |port| port.control.key())),
            self.step,
            port.map(|port| &port.mesh),
            port.map(|port| &port.control),
        )
    }
}

/// Formats a rank key compactly.
pub(crate) fn short(key: &v1::RankKey) -> String {
    format!(
        "process {} rank {} of h{} g{}",
        key.process, key.rank, key.history, key.generation
    )
}
