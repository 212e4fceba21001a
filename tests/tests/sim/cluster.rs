//! The simulated cluster: its processes, the event loop and the final checks, all on one thread.
//! Fault injection is in `faults`, client requests are in `clients`, and the checks of each state
//! are in `checks`.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::ids::ProcessId;

use super::clients::PendingRequest;
use super::control::ControlPlane;
use super::env::{Env, PlantedBug};
use super::faults::{PendingFault, Profile};
use super::net::{Event, FollowUp, MS, Message, Net, Node, Time, Timer};
use super::oracle::{Counts, Oracle};
use super::queue::{Coverage, QueueRun};
use super::rank::Rank;
use super::replica_groups::GroupRun;
use super::rng::Rng;
use super::worker::Worker;

mod checks;

/// The maximum number of events in a run. No seed comes close to it.
const MAX_EVENTS: u64 = 3_000_000;

pub(super) struct Sim {
    pub(super) env: Env,
    pub(super) rng: Rng,
    pub(super) profile: Profile,
    pub(super) control: ControlPlane,
    pub(super) workers: BTreeMap<u32, Worker>,
    /// For each host, the number of times its worker was started and its device count.
    pub(super) host_records: BTreeMap<u32, (u64, u32)>,
    pub(super) ranks: BTreeMap<u32, Rank>,
    /// Processes whose machine crashed. Connections to them hang instead of being refused.
    pub(super) crashed: BTreeSet<Node>,
    pub(super) requests: BTreeMap<u64, PendingRequest>,
    pub(super) num_requests: u64,
    pub(super) pending_faults: Vec<PendingFault>,
    pub(super) faults_stopped_at: Option<Time>,
    pub(super) completed_at: Option<Time>,
    /// The index of the last log entry after which the state was checked.
    last_observed_index: u64,
    /// For each coordinator, the log index up to which its state was compared with its peers.
    checked_indexes: BTreeMap<u64, u64>,
    pub(super) is_submitting: bool,
    /// The users, policies and jobs of a queue simulation; `None` in a run with one job.
    pub(super) queue: Option<QueueRun>,
    /// The job and the programs of a replica group simulation.
    pub(super) replica_groups: Option<GroupRun>,
}

/// The outcome of a run.
#[derive(Debug)]
pub(crate) struct Report {
    pub(crate) violation: Option<String>,
    /// The log, followed by the final state of every process if an invariant was violated.
    pub(crate) log: Vec<String>,
    pub(crate) counts: Counts,
    pub(crate) coverage: Coverage,
    pub(crate) elapsed: Time,
    pub(crate) num_events: u64,
}

/// Runs the simulation for one seed to completion.
///
/// `size` is the number of coordinators. If it is `None`, it is derived from the seed.
pub(crate) fn run(seed: u64, size: Option<u64>, bug: PlantedBug, enable_log: bool) -> Report {
    let mut rng = Rng::new(seed ^ 0xfa17);
    let profile = Profile::for_one_job(&mut rng, seed, bug);
    let control = ControlPlane::from_seed(seed, size);
    let mut sim = Sim::new(seed, rng, profile, control, bug, enable_log);
    sim.submit();
    run_to_end(sim)
}

/// Injects the faults of a simulation, and runs it until it finishes or violates an invariant.
pub(super) fn run_to_end(mut sim: Sim) -> Report {
    let first = sim.profile.first_fault_at;
    let duration = sim.profile.fault_duration;
    let net = &mut sim.env.net;
    net.set_timer(Node::Simulator, first, Timer::InjectFault);
    net.set_timer(Node::Simulator, duration, Timer::StopFaults);
    let mut num_events = 0;
    while sim.env.oracle.violation().is_none() && !sim.is_finished() {
        num_events += 1;
        let Some((node, event)) = sim.env.net.next_event() else {
            sim.env
                .oracle
                .add_violation("the event queue is empty".to_owned());
            break;
        };
        sim.dispatch(node, event);
        sim.process_effects();
        if num_events > MAX_EVENTS {
            sim.env
                .oracle
                .add_violation("the run exceeded the event limit".to_owned());
        }
        sim.check_timeouts();
    }
    sim.report(num_events)
}

impl Sim {
    /// Starts the coordinators and the workers.
    pub(super) fn new(
        seed: u64,
        rng: Rng,
        profile: Profile,
        control: ControlPlane,
        bug: PlantedBug,
        enable_log: bool,
    ) -> Self {
        let env = Env {
            net: Net::new(seed),
            oracle: Oracle::new(),
            bug,
            collective: super::group::CollectiveMode::from_seed(seed),
            jobs: BTreeMap::new(),
            is_disk_sometimes_full: seed % 7 == 2,
            delayed_reports: Vec::new(),
            hit_failpoints: Vec::new(),
            spawns: Vec::new(),
            exits: Vec::new(),
            num_pids: 0,
            listening: BTreeMap::new(),
            powered_off: BTreeSet::new(),
            log: enable_log.then(Vec::new),
        };
        let mut sim = Self {
            env,
            rng,
            profile,
            control,
            workers: BTreeMap::new(),
            host_records: BTreeMap::new(),
            ranks: BTreeMap::new(),
            crashed: BTreeSet::new(),
            requests: BTreeMap::new(),
            num_requests: 0,
            pending_faults: Vec::new(),
            faults_stopped_at: None,
            completed_at: None,
            last_observed_index: 0,
            checked_indexes: BTreeMap::new(),
            is_submitting: false,
            queue: None,
            replica_groups: None,
        };
        let profile = format!("{:?} {:?}", sim.profile, sim.control);
        sim.env.log(format_args!("{profile}"));
        sim.bootstrap();
        for _ in 0..sim.profile.num_workers {
            sim.add_worker();
        }
        sim
    }

    // Processes.

    pub(super) fn add_worker(&mut self) {
        let host = u32::try_from(self.host_records.len()).unwrap_or(u32::MAX) + 1;
        let num_devices = if self.rng.chance(30) { 2 } else { 1 };
        self.host_records.insert(host, (0, num_devices));
        self.start_worker(host);
    }

    fn start_worker(&mut self, host: u32) {
        if let Some((incarnation, num_devices)) = self.host_records.get_mut(&host)
            && !self.workers.contains_key(&host)
        {
            *incarnation += 1;
            let slots = self.control.slots();
            let worker = Worker::new(host, *incarnation, *num_devices, slots, &mut self.env);
            self.env.log(format_args!(
                "-- worker w{host}.{} starts",
                worker.incarnation
            ));
            self.workers.insert(host, worker);
        }
    }

    /// Kills a worker process. Its ranks see their connections close.
    pub(super) fn kill_worker(&mut self, host: u32, downtime: Time) {
        if let Some(worker) = self.workers.remove(&host) {
            self.env.log(format_args!(
                "-- kill worker w{host}.{}",
                worker.incarnation
            ));
            self.env.net.on_process_exit(worker.node());
            // A simulated worker adopts no ranks, so even a paused rank is lost from now on.
            for rank in self.ranks.values().filter(|rank| rank.host == host) {
                let segments = self.env.oracle.segments(&rank.key.job);
                segments.record_exit(ProcessId(rank.key.process));
            }
            let timer = Timer::Restart(worker.node());
            self.env.net.set_timer(Node::Simulator, downtime, timer);
        }
    }

    /// Crashes a machine with all its processes. Peers are not notified.
    pub(super) fn crash_host(&mut self, host: u32, downtime: Time) {
        let Some(worker) = self.workers.remove(&host) else {
            return;
        };
        self.env
            .log(format_args!("-- crash host w{host}.{}", worker.incarnation));
        let pids: Vec<u32> = self.ranks_on(host);
        let ranks = pids.iter().map(|pid| Node::Rank { pid: *pid });
        for node in ranks.chain([worker.node()]) {
            self.env.net.on_machine_crash(node);
            self.crashed.insert(node);
        }
        for rank in pids.iter().filter_map(|pid| self.ranks.remove(pid)) {
            let process = ProcessId(rank.key.process);
            self.env.oracle.segments(&rank.key.job).record_exit(process);
        }
        let timer = Timer::Restart(worker.node());
        self.env.net.set_timer(Node::Simulator, downtime, timer);
    }

    pub(super) fn ranks_on(&self, host: u32) -> Vec<u32> {
        let ranks = self.ranks.values().filter(|rank| rank.host == host);
        ranks.map(|rank| rank.pid).collect()
    }

    pub(super) fn terminate_rank(&mut self, pid: u32, reason: &str) {
        let Some(rank) = self.ranks.remove(&pid) else {
            return;
        };
        self.env.log(format_args!("-- p{pid} exits: {reason}"));
        let process = ProcessId(rank.key.process);
        self.env.oracle.segments(&rank.key.job).record_exit(process);
        self.env.net.on_process_exit(Node::Rank { pid });
        let worker = self.workers.get(&rank.host);
        if let Some(worker) = worker.filter(|worker| worker.incarnation == rank.worker_incarnation)
        {
            let timer = Timer::ProcessExited {
                key: rank.key,
                reason: reason.to_owned(),
            };
            let node = worker.node();
            self.env.net.set_random_timer(node, (200, 60 * MS), timer);
        }
    }

    // Events.

    fn dispatch(&mut self, node: Node, event: Event) {
        match node {
            Node::Simulator => self.handle_simulator_event(event),
            Node::Coordinator { id, .. } => match self.control.process_mut(id) {
                Some(process) if process.node() == node => {
                    process.handle(event, &mut self.env);
                    self.observe(id);
                }
                _ => self.refuse(node, &event),
            },
            Node::Worker { host, incarnation } => match self.workers.get_mut(&host) {
                Some(worker) if worker.incarnation == incarnation => {
                    worker.handle(event, &mut self.env);
                }
                _ => self.refuse(node, &event),
            },
            Node::Rank { pid } => match self.ranks.get_mut(&pid) {
                Some(rank) => rank.handle(event, &mut self.env),
                None => self.refuse(node, &event),
            },
        }
    }

    /// Refuses a connection to a process that is not running, unless its machine has crashed.
    fn refuse(&mut self, node: Node, event: &Event) {
        if let Event::Message { stream, message } = event
            && !self.crashed.contains(&node)
            && matches!(
                message,
                Message::Dial { .. }
                    | Message::FeedHello
                    | Message::RankHello { .. }
                    | Message::FromWorker(_)
                    | Message::Subscribe
            )
        {
            self.env.net.close(node, *stream);
        }
    }

    fn handle_simulator_event(&mut self, event: Event) {
        let Event::Timer(timer) = event else { return };
        match timer {
            Timer::InjectFault => self.inject_next_fault(),
            Timer::StopFaults => self.stop_faults(),
            Timer::Resume(node) => {
                self.env.log(format_args!("-- resume {node:?}"));
                self.env.net.resume(node);
            }
            Timer::Restart(Node::Coordinator { id, .. }) => self.start_coordinator(id),
            Timer::Restart(Node::Worker { host, .. }) => self.start_worker(host),
            Timer::SendRequest(number) => self.send_request(number),
            Timer::Kill(Node::Rank { pid }) => self.terminate_rank(pid, "signal 9"),
            Timer::FollowUp(FollowUp::Submit) => self.submit(),
            Timer::FollowUp(FollowUp::Undrain(host)) => self.drain(host, false),
            Timer::FollowUp(FollowUp::Rescale) => self.scale(self.profile.max),
            Timer::InjectGroupFault => self.inject_next_group_fault(),
            Timer::OperatorStep => self.run_operator_step(),
            Timer::Read => self.start_read(),
            Timer::PollQueue => self.poll_queue(),
            _ => {}
        }
    }

    /// Applies the immediate consequences of the last event.
    fn process_effects(&mut self) {
        for spawn in std::mem::take(&mut self.env.spawns) {
            let rank = Rank::new(
                spawn.pid,
                spawn.host,
                spawn.worker_incarnation,
                spawn.key,
                &mut self.env,
            );
            self.ranks.insert(spawn.pid, rank);
        }
        for (pid, reason) in std::mem::take(&mut self.env.exits) {
            self.terminate_rank(pid, &reason);
        }
        self.poll_programs();
        for (point, node) in std::mem::take(&mut self.env.hit_failpoints) {
            self.record_failed_ranks_at(point, node);
            self.on_failpoint(point, node);
            self.on_group_failpoint(point, node);
        }
        self.poll_coordinators();
        self.check_job_end();
    }

    /// Stops injecting faults, and undoes all drain and scale requests.
    pub(super) fn stop_faults(&mut self) {
        if self.faults_stopped_at.is_some() {
            return;
        }
        self.env.log(format_args!("-- faults stop"));
        self.stop_group_faults();
        self.faults_stopped_at = Some(self.env.net.now);
        self.pending_faults.clear();
        for host in self.host_records.keys().copied().collect::<Vec<_>>() {
            self.drain(host, false);
        }
        if self.queue.is_none() {
            self.scale(self.profile.max);
        }
    }

    fn report(mut self, num_events: u64) -> Report {
        if self.env.oracle.violation().is_none() {
            for process in self.control.processes() {
                self.env.oracle.check_events(process.events());
                let oracle = &mut self.env.oracle.replicas;
                oracle.compare(&process.state_machine, process.applied());
            }
            self.env.oracle.collect_results();
        }
        let mut log = self.env.log.take().unwrap_or_default();
        if self.env.oracle.violation().is_some() {
            log.push(self.control.describe());
            if let Some(process) = self.control.leader() {
                for name in process.state_machine.replicated().job_names() {
                    let view = process.state_machine.view().job_view(name.as_str());
                    log.push(format!("{view:?}"));
                    let job = process.state_machine.job(name);
                    let world = job
                        .as_ref()
                        .map(|job| (&job.world, &job.standbys, &job.phase));
                    log.push(format!("{world:?}"));
                }
            }
            log.extend(self.workers.values().map(Worker::describe));
            log.extend(self.ranks.values().map(Rank::describe));
        }
        Report {
            violation: self.env.oracle.violation().cloned(),
            log,
            counts: self.env.oracle.counts,
            coverage: self.queue.map(QueueRun::into_coverage).unwrap_or_default(),
            elapsed: self.env.net.now,
            num_events,
        }
    }
}
