//! Seeded fault injection. Half of the faults are triggered at a critical point, such as the middle
//! of a recovery. The rest occur at random times.

use muster_cluster::job::spec::Partition;

use super::cluster::Sim;
use super::coordinator::CoordinatorProcess;
use super::env::{FAILPOINTS, Failpoint, PlantedBug, REPLICA_GROUP_FAILPOINTS};
use super::net::{FollowUp, MS, Node, SECOND, Time, Timer};
use super::rng::Rng;
use super::worker::Worker;

/// A fault or an operator request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    KillProgram,
    /// SIGTERM, which asks a rank to exit once that loses no step.
    PreemptRank,
    KillRank,
    KillTwoRanks,
    KillWorker,
    CrashHost,
    KillCoordinator,
    PauseRank,
    PauseWorker,
    PauseCoordinator,
    PartitionLink,
    DropStream,
    AddWorker,
    Scale,
    Drain,
    Stop,
}

/// The fault types and their weights.
const FAULTS: [(Fault, u64); 14] = [
    (Fault::KillRank, 24),
    (Fault::KillTwoRanks, 8),
    (Fault::KillWorker, 9),
    (Fault::CrashHost, 5),
    (Fault::KillCoordinator, 12),
    (Fault::PauseRank, 8),
    (Fault::PauseWorker, 5),
    (Fault::PauseCoordinator, 4),
    (Fault::PartitionLink, 8),
    (Fault::DropStream, 8),
    (Fault::AddWorker, 4),
    (Fault::Scale, 5),
    (Fault::Drain, 5),
    (Fault::Stop, 2),
];

/// The weights for jobs with sharded optimizer state. These weights cause frequent membership
/// changes, and failures before a change has completed.
const CHURN_FAULTS: [(Fault, u64); 8] = [
    (Fault::KillRank, 10),
    (Fault::KillTwoRanks, 2),
    (Fault::PauseRank, 2),
    (Fault::PartitionLink, 2),
    (Fault::DropStream, 1),
    (Fault::AddWorker, 2),
    (Fault::Scale, 5),
    (Fault::Drain, 5),
];

/// The points that are reached during a recovery.
const RECOVERY_FAILPOINTS: [Failpoint; 9] = [
    Failpoint::Closed,
    Failpoint::Decided,
    Failpoint::Entering,
    Failpoint::Rendezvous,
    Failpoint::Sending,
    Failpoint::Receiving,
    Failpoint::Moving,
    Failpoint::Gathering,
    Failpoint::Computing,
];

/// A fault that hits the next process to reach `point`, ignoring the first `skip` hits.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingFault {
    point: Failpoint,
    skip: u64,
    fault: Fault,
}

/// The cluster configuration and fault types of a seed.
#[derive(Clone, Debug)]
pub(super) struct Profile {
    pub(super) num_workers: u32,
    pub(super) min: u32,
    pub(super) max: u32,
    pub(super) spares: u32,
    pub(super) redundancy: &'static str,
    pub(super) partition: Partition,
    /// Whether the job keeps its best parameters and uses early stopping.
    pub(super) stops_early: bool,
    pub(super) first_fault_at: Time,
    pub(super) fault_duration: Time,
    mean_fault_interval: Time,
    pub(super) faults: Vec<Fault>,
}

impl Profile {
    /// Samples the profile of a run with one job.
    pub(super) fn for_one_job(rng: &mut Rng, seed: u64, bug: PlantedBug) -> Self {
        let mut profile = Self::sample(rng, bug.needs_segments());
        let may_partition = profile.redundancy != "full" && bug == PlantedBug::NoBug;
        if may_partition && !seed.is_multiple_of(3) || bug == PlantedBug::DiscardPartialSums {
            profile.partition = match seed / 3 % 5 {
                0 => Partition::Segments,
                1 => Partition::Auto,
                2 => Partition::Stages(None),
                3 => Partition::Stages(Some(2)),
                _ => Partition::Stages(Some(4)),
            };
        }
        profile.stops_early = seed % 4 == 3 && bug == PlantedBug::NoBug;
        profile
    }

    /// Samples the workers and faults of a queue simulation, whose scenario defines the jobs. The
    /// workers are fixed, so that the quotas keep fitting the cluster.
    pub(super) fn for_queue(rng: &mut Rng) -> Self {
        let mut profile = Self::sample(rng, false);
        let is_excluded =
            |fault: &Fault| matches!(fault, Fault::AddWorker | Fault::Scale | Fault::Stop);
        profile.faults.retain(|fault| !is_excluded(fault));
        Self {
            num_workers: 3 + u32::from(rng.chance(50)),
            first_fault_at: rng.between(SECOND, 3 * SECOND),
            fault_duration: rng.between(3 * SECOND, 7 * SECOND),
            mean_fault_interval: rng.between(100 * MS, SECOND),
            ..profile
        }
    }

    /// Samples the faults of a job with replica groups. The caller adds enough workers.
    pub(super) fn for_replica_groups(
        rng: &mut Rng,
        min: u32,
        max: u32,
        has_single_failures: bool,
    ) -> Self {
        let mut profile = Self::sample(rng, false);
        profile
            .faults
            .extend((0..rng.between(1, 20)).map(|_| Fault::KillProgram));
        if rng.chance(30) {
            profile.faults.extend([Fault::PreemptRank; 6]);
        }
        if has_single_failures {
            // After a partition, the coordinator may exclude the ranks on either side.
            let is_multiple =
                |fault: &Fault| matches!(fault, Fault::KillTwoRanks | Fault::PartitionLink);
            profile.faults.retain(|fault| !is_multiple(fault));
        }
        let longest_interval = if has_single_failures {
            200 * MS
        } else {
            SECOND
        };
        Self {
            num_workers: 0,
            min,
            max,
            first_fault_at: rng.between(300 * MS, 1_200 * MS),
            fault_duration: rng.between(3 * SECOND, 6 * SECOND),
            mean_fault_interval: rng.between(50 * MS, longest_interval),
            ..profile
        }
    }

    /// Samples a profile. `is_optimizer_sharded` forces a job whose optimizer state is sharded into
    /// segments.
    fn sample(rng: &mut Rng, is_optimizer_sharded: bool) -> Self {
        let to_u32 = |value: u64| u32::try_from(value).unwrap_or(1);
        let redundancy = match rng.below(10) {
            0..6 if !is_optimizer_sharded => "full",
            0..9 => "shadow",
            _ => "none",
        };
        let is_optimizer_sharded = redundancy != "full";
        let num_workers = to_u32(if is_optimizer_sharded {
            rng.between(2, 5)
        } else {
            rng.between(1, 4)
        });
        let min = to_u32(rng.between(1, 2)).min(num_workers);
        // Each seed enables a subset of the faults, so that frequent ones do not mask rare ones.
        let percent = rng.between(15, 90);
        let mut faults = Vec::new();
        let weights = if is_optimizer_sharded {
            &CHURN_FAULTS[..]
        } else {
            &FAULTS
        };
        for (fault, weight) in weights {
            if rng.chance(percent) {
                faults.extend((0..*weight).map(|_| *fault));
            }
        }
        let (first_fault_at, interval) = if is_optimizer_sharded {
            ((400 * MS, SECOND), (20 * MS, 500 * MS))
        } else {
            ((SECOND, 3 * SECOND), (20 * MS, 1_500 * MS))
        };
        Self {
            num_workers,
            min,
            max: to_u32(rng.between(u64::from(min), 5)),
            spares: to_u32(rng.between(0, 1)),
            redundancy,
            partition: Partition::Unpartitioned,
            stops_early: false,
            first_fault_at: rng.between(first_fault_at.0, first_fault_at.1),
            fault_duration: rng.between(4 * SECOND, 16 * SECOND),
            mean_fault_interval: rng.between(interval.0, interval.1),
            faults,
        }
    }
}

impl Sim {
    /// Injects one fault, now or at a failpoint, and schedules the next.
    pub(super) fn inject_next_fault(&mut self) {
        if self.faults_stopped_at.is_some() {
            return;
        }
        let delay = self.rng.between(MS, 2 * self.profile.mean_fault_interval);
        self.env
            .net
            .set_timer(Node::Simulator, delay, Timer::InjectFault);
        let Some(fault) = self.rng.pick(&self.profile.faults) else {
            return;
        };
        if self.pending_faults.len() < 2 && self.rng.chance(50) {
            self.defer_fault(fault, &FAILPOINTS, 6);
        } else {
            self.inject(fault, None);
        }
    }

    fn defer_fault(&mut self, fault: Fault, points: &[Failpoint], num_skips: u64) {
        let points = match self.replica_groups {
            Some(_) => &REPLICA_GROUP_FAILPOINTS[..],
            None => points,
        };
        let point = self.rng.pick(points).unwrap_or(Failpoint::Reducing);
        let skip = self.rng.below(num_skips);
        self.pending_faults
            .push(PendingFault { point, skip, fault });
    }

    /// Injects the pending faults that fire when a process reaches this failpoint.
    pub(super) fn on_failpoint(&mut self, point: Failpoint, node: Node) {
        let mut triggered = Vec::new();
        self.pending_faults.retain_mut(|pending| {
            if pending.point != point {
                return true;
            }
            let is_due = pending.skip == 0;
            if is_due {
                triggered.push(pending.fault);
            }
            pending.skip = pending.skip.saturating_sub(1);
            !is_due
        });
        for fault in triggered {
            self.env.log(format_args!("-- {node:?} reached {point:?}"));
            self.inject(fault, Some(node));
            // A fault during recovery from the previous fault is the most likely to expose a bug.
            if self.rng.chance(40)
                && let Some(fault) = self.rng.pick(&self.profile.faults)
            {
                self.defer_fault(fault, &RECOVERY_FAILPOINTS, 4);
            }
        }
    }

    /// Injects a fault into the process `target` if possible.
    fn inject(&mut self, fault: Fault, target: Option<Node>) {
        let downtime = if self.rng.chance(80) {
            self.rng.between(50 * MS, 2 * SECOND)
        } else {
            self.rng.between(2 * SECOND, 6 * SECOND)
        };
        let rank = self.pick_rank(target);
        let host = match target {
            Some(Node::Worker { host, .. }) => Some(host),
            Some(Node::Rank { .. }) => rank.and_then(|pid| Some(self.ranks.get(&pid)?.host)),
            _ => {
                let hosts: Vec<u32> = self.workers.keys().copied().collect();
                self.rng.pick(&hosts)
            }
        };
        let victims = match (fault, host) {
            (Fault::KillProgram | Fault::KillRank | Fault::PauseRank, _) => Vec::from_iter(rank),
            (Fault::KillWorker | Fault::CrashHost | Fault::PauseWorker, Some(host)) => {
                self.ranks_on(host)
            }
            _ => Vec::new(),
        };
        if !self.admit_fault(&victims) {
            return;
        }
        self.env.oracle.counts.faults += 1;
        match fault {
            Fault::KillProgram => self.kill_program(rank),
            Fault::PreemptRank => self.preempt(rank),
            Fault::KillRank => self.kill_soon(rank),
            Fault::KillTwoRanks => {
                self.kill_soon(rank);
                let other = self.pick_rank(None);
                self.kill_soon(other);
            }
            Fault::KillWorker => {
                if let Some(host) = host {
                    self.kill_worker(host, downtime);
                }
            }
            Fault::CrashHost => {
                if let Some(host) = host {
                    self.crash_host(host, downtime);
                }
            }
            Fault::KillCoordinator => {
                if let Some(id) = self.pick_coordinator(target) {
                    self.kill_coordinator(id, downtime);
                }
            }
            Fault::PauseRank => self.pause(rank.map(|pid| Node::Rank { pid })),
            Fault::PauseWorker => {
                let worker = host.and_then(|host| self.workers.get(&host));
                self.pause(worker.map(Worker::node));
            }
            Fault::PauseCoordinator => {
                let id = self.pick_coordinator(target);
                let process = id.and_then(|id| self.control.process(id));
                self.pause(process.map(CoordinatorProcess::node));
            }
            Fault::PartitionLink => self.partition_host(host),
            Fault::DropStream => {
                let worker = host.and_then(|host| self.workers.get(&host));
                if let Some((control, bulk)) = worker.and_then(Worker::streams) {
                    self.env
                        .log(format_args!("-- drop the stream of w{host:?}"));
                    let stream = if self.rng.chance(70) { control } else { bulk };
                    self.env.net.break_stream(stream);
                }
            }
            Fault::AddWorker => {
                if self.workers.len() < 6 {
                    self.add_worker();
                }
            }
            Fault::Scale => {
                let max = self.rng.between(u64::from(self.profile.min), 6);
                self.scale(u32::try_from(max).unwrap_or(1));
                let delay = self.rng.between(500 * MS, 4 * SECOND);
                let timer = Timer::FollowUp(FollowUp::Rescale);
                self.env.net.set_timer(Node::Simulator, delay, timer);
            }
            Fault::Drain => {
                if let Some(host) = host {
                    self.drain(host, true);
                    let delay = self.rng.between(500 * MS, 5 * SECOND);
                    let timer = Timer::FollowUp(FollowUp::Undrain(host));
                    self.env.net.set_timer(Node::Simulator, delay, timer);
                }
            }
            Fault::Stop => self.stop(),
        }
    }

    fn pick_rank(&mut self, target: Option<Node>) -> Option<u32> {
        if let Some(Node::Rank { pid }) = target
            && self.ranks.contains_key(&pid)
        {
            return Some(pid);
        }
        let pids: Vec<u32> = self.ranks.keys().copied().collect();
        self.rng.pick(&pids)
    }

    /// Asks a rank to exit, and kills it after a grace period.
    fn preempt(&mut self, pid: Option<u32>) {
        let Some(pid) = pid else { return };
        self.env.log(format_args!("-- preempt p{pid}"));
        let net = &mut self.env.net;
        let node = Node::Rank { pid };
        net.set_timer(node, 0, Timer::Leave);
        net.set_timer(Node::Simulator, 10 * SECOND, Timer::Kill(node));
    }

    /// Kills a rank immediately or within 10 ms.
    fn kill_soon(&mut self, pid: Option<u32>) {
        let Some(pid) = pid else { return };
        if self.rng.chance(50) {
            self.terminate_rank(pid, "signal 9");
        } else {
            let delay = self.rng.between(1, 10 * MS);
            let timer = Timer::Kill(Node::Rank { pid });
            self.env.net.set_timer(Node::Simulator, delay, timer);
        }
    }

    pub(super) fn pause(&mut self, node: Option<Node>) {
        let duration = self.rng.between(10 * MS, 3 * SECOND);
        if let Some(node) = node {
            self.env
                .log(format_args!("-- pause {node:?} for {} ms", duration / MS));
            self.env.net.pause(node, duration);
        }
    }

    fn partition_host(&mut self, host: Option<u32>) {
        let Some(host) = host else { return };
        let others: Vec<u32> = self
            .workers
            .keys()
            .copied()
            .filter(|other| *other != host)
            .collect();
        let duration = self.rng.between(50 * MS, 6 * SECOND);
        if let Some(other) = self.rng.pick(&others) {
            self.env.log(format_args!(
                "-- partition w{host} from w{other} for {} ms",
                duration / MS
            ));
            self.env.net.partition_link([host, other], duration);
        }
    }
}
