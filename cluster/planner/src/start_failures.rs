//! Finds the workers on which jobs fail at their start although the same command runs elsewhere,
//! such as a machine that has lost a mount. Such a worker is always free first, and would fail
//! every job in the queue. Different commands are weaker evidence: if those of several users fail on
//! a worker while jobs succeed on another, the worker is only avoided for a while.
//!
//! The leader keeps this record in memory. Times are log timestamps.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::command::Command;
use muster_cluster::ids::WorkerName;
use muster_cluster::job::{JobSpec, keys};
use muster_cluster::state::{AutoDrain, ClusterState, Job, Node, Outcome, OutcomeKind};

use super::observed::Observed;

/// The number of consecutive failures that make a worker a suspect.
const MIN_FAILURES: usize = 3;

/// The number of a worker's latest failures that are kept.
const MAX_FAILURES: usize = 16;

/// A program that fails within this time, and before its first step, fails at its start.
const START_MS: u64 = 60_000;

/// A command works on a worker once it has run there for twice the time in which it fails on the
/// suspect, plus this margin for slower machines.
const MARGIN_MS: u64 = 10_000;

/// The longest time for which a suspect gets no jobs while the command is tried elsewhere.
const TRIAL_MS: u64 = 30_000;

/// The time after its last failure for which a worker is avoided because of different commands.
const AVOID_MS: u64 = 300_000;

/// The time after its last failure for which a command is remembered.
const MEMORY_MS: u64 = 600_000;

/// The recent failures of jobs at their start.
#[derive(Debug, Default)]
pub struct StartFailures {
    streaks: BTreeMap<WorkerName, Streak>,
    commands: BTreeMap<CommandKey, CommandRecord>,
    /// The evidence for each drain: a command, and the worker on which it ran.
    evidence: BTreeMap<WorkerName, (CommandKey, WorkerName)>,
    /// The last time at which a job that got past its start ended on each worker.
    succeeded_ms: BTreeMap<WorkerName, u64>,
    /// The workers on which the last job has failed, at its start or later, with the time.
    last_failure_ms: BTreeMap<WorkerName, u64>,
}

/// The actions against suspect workers.
#[derive(Debug, Default, PartialEq)]
pub struct Suspects {
    /// The workers that get no new processes in this decision.
    pub avoided: BTreeSet<WorkerName>,
    /// Those of them on which the jobs of several users have failed.
    pub failing_for_several_users: BTreeSet<WorkerName>,
    /// The next drain to start or lift.
    pub command: Option<Command>,
}

/// Equal for the jobs of one user that belong to one array, or have the same code and settings.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CommandKey {
    owner: String,
    parts: Vec<String>,
}

/// The consecutive failures on one worker, oldest first.
#[derive(Debug, Default)]
struct Streak {
    failures: Vec<Failure>,
    /// The time at which there were first [`MIN_FAILURES`].
    suspected_ms: u64,
}

#[derive(Debug)]
struct Failure {
    command: CommandKey,
    ended_ms: u64,
    /// The mean duration of the job's attempts.
    attempt_ms: u64,
}

#[derive(Debug, Default)]
struct CommandRecord {
    num_failures: BTreeMap<WorkerName, usize>,
    last_failure_ms: u64,
    /// The last time at which a job that got past its start ended on each worker.
    succeeded_ms: BTreeMap<WorkerName, u64>,
}

/// The open jobs of one command.
struct OpenJobs<'a> {
    any: &'a Job,
    /// The worker with the fewest failures that runs one, and the job's running time.
    best: Option<(Reverse<usize>, u64, &'a WorkerName)>,
}

impl StartFailures {
    /// Records the end of a job. `job` is its state before the end.
    pub fn record_end(&mut self, job: &Job, outcome: &Outcome, has_steps: bool, now_ms: u64) {
        let Some(world) = &job.world else { return };
        let workers = || world.ranks.iter().map(|rank| &rank.location.worker);
        let command = CommandKey::of(&job.spec);
        let started_ms = job.queue.running_since_ms.unwrap_or(now_ms);
        let num_attempts = u64::from(job.num_worlds_without_progress) + 1;
        let attempt_ms = now_ms.saturating_sub(started_ms) / num_attempts;
        let blamed = match outcome.program_failure {
            _ if outcome.kind != OutcomeKind::Failed => None,
            Some(failure) => workers().nth(failure.rank.0 as usize),
            None => (workers().next()).filter(|first| workers().all(|other| other == *first)),
        };
        if outcome.kind == OutcomeKind::Completed {
            for worker in workers() {
                self.last_failure_ms.remove(worker);
            }
        }
        if let Some(worker) = blamed {
            self.last_failure_ms.insert(worker.clone(), now_ms);
        }
        if outcome.kind == OutcomeKind::Completed || has_steps || attempt_ms > START_MS {
            for worker in workers() {
                self.succeeded_ms.insert(worker.clone(), now_ms);
                if let Some(streak) = self.streaks.get_mut(worker) {
                    (streak.failures).retain(|failure| failure.ended_ms > started_ms);
                }
                if let Some(record) = self.commands.get_mut(&command) {
                    record.succeeded_ms.insert(worker.clone(), now_ms);
                }
            }
            return;
        }
        let Some(worker) = blamed else { return };
        let record = self.commands.entry(command.clone()).or_default();
        *record.num_failures.entry(worker.clone()).or_default() += 1;
        record.last_failure_ms = now_ms;
        let streak = self.streaks.entry(worker.clone()).or_default();
        streak.failures.push(Failure {
            command,
            ended_ms: now_ms,
            attempt_ms,
        });
        if streak.failures.len() == MIN_FAILURES {
            streak.suspected_ms = now_ms;
        } else if streak.failures.len() > MAX_FAILURES {
            streak.failures.remove(0);
        }
    }

    /// Forgets the failures on a worker that an operator has returned to service.
    pub fn reset(&mut self, worker: &WorkerName) {
        self.streaks.remove(worker);
        self.last_failure_ms.remove(worker);
        self.evidence.remove(worker);
        for record in self.commands.values_mut() {
            record.num_failures.remove(worker);
        }
    }

    /// Returns the workers on which the last job has failed, each with the time.
    #[must_use]
    pub fn last_failure_ms(&self) -> &BTreeMap<WorkerName, u64> {
        &self.last_failure_ms
    }

    /// Whether the passing of time alone can change the result of [`Self::decide`].
    #[must_use]
    pub fn has_suspects(&self) -> bool {
        self.suspects().next().is_some()
    }

    /// Decides which workers to avoid, drain or return to service.
    pub fn decide(&mut self, state: &ClusterState, observed: &Observed, now_ms: u64) -> Suspects {
        self.expire(now_ms);
        let mut result = Suspects {
            command: self.lift_refuted(state),
            ..Suspects::default()
        };
        let mut suspects = self.suspects().peekable();
        if suspects.peek().is_none() {
            return result;
        }
        let open = self.open_jobs(state, now_ms);
        let mut pool = Pool::new(state, observed);
        let mut evidence = None;
        for (worker, streak) in suspects {
            let proven = streak.failures.iter().filter_map(|failure| {
                let witness = self.witness(worker, streak, failure, &open)?;
                (pool.in_service.contains_key(witness)).then_some((&failure.command, witness))
            });
            let proven: Vec<_> = proven.collect();
            if let Some(&(command, witness)) = proven.get(MIN_FAILURES - 1) {
                if !pool.take(worker, &command.owner) {
                    continue;
                }
                result.avoided.insert(worker.clone());
                if result.command.is_none() {
                    result.command = Some(drain(worker, command, proven.len(), witness));
                    evidence = Some((worker.clone(), (command.clone(), witness.clone())));
                }
                continue;
            }
            if let Some(owner) = self.last_of_several_users(worker, streak, now_ms)
                && pool.take(worker, owner)
            {
                result.avoided.insert(worker.clone());
                result.failing_for_several_users.insert(worker.clone());
                continue;
            }
            let mut undecided = streak.failures.iter().filter(|Failure { command, .. }| {
                let mut others = pool.in_service.iter();
                open.get(command).is_some_and(|jobs| {
                    others.any(|(other, node)| {
                        self.commands[command].fails_less_on(other, worker)
                            && jobs.any.can_run_on(other, node)
                    })
                })
            });
            if now_ms.saturating_sub(streak.suspected_ms) < TRIAL_MS
                && let Some(failure) = undecided.nth(MIN_FAILURES - 1)
                && pool.take(worker, &failure.command.owner)
            {
                result.avoided.insert(worker.clone());
            }
        }
        self.evidence.extend(evidence);
        result
    }

    /// Returns the owner of a worker's latest failure, if the jobs of several users fail there while
    /// jobs succeed elsewhere. A command that also fails on another worker does not count.
    fn last_of_several_users<'a>(
        &self,
        worker: &WorkerName,
        streak: &'a Streak,
        now_ms: u64,
    ) -> Option<&'a str> {
        let fails_only_here = |failure: &&Failure| {
            let record = self.commands.get(&failure.command);
            record.is_some_and(|record| record.num_failures.len() == 1)
        };
        let failures: Vec<&Failure> = streak.failures.iter().filter(fails_only_here).collect();
        let first = *failures.first()?;
        let last = *failures.last()?;
        let has_several_users = failures
            .iter()
            .any(|failure| failure.command.owner != first.command.owner);
        let succeeds_elsewhere = self
            .succeeded_ms
            .iter()
            .any(|(other, ended_ms)| other != worker && *ended_ms >= first.ended_ms);
        let is_avoided = failures.len() >= MIN_FAILURES
            && has_several_users
            && succeeds_elsewhere
            && now_ms.saturating_sub(last.ended_ms) < AVOID_MS;
        is_avoided.then_some(last.command.owner.as_str())
    }

    fn expire(&mut self, now_ms: u64) {
        let is_recent = |ms: u64| now_ms.saturating_sub(ms) <= MEMORY_MS;
        self.succeeded_ms.retain(|_, ended_ms| is_recent(*ended_ms));
        (self.commands).retain(|_, record| is_recent(record.last_failure_ms));
        self.streaks.retain(|_, streak| {
            (streak.failures).retain(|failure| is_recent(failure.ended_ms));
            !streak.failures.is_empty()
        });
    }

    fn suspects(&self) -> impl Iterator<Item = (&WorkerName, &Streak)> + use<'_> {
        (self.streaks.iter()).filter(|(_, streak)| streak.failures.len() >= MIN_FAILURES)
    }

    /// Lifts a drain whose command now keeps failing on the worker where it ran.
    fn lift_refuted(&self, state: &ClusterState) -> Option<Command> {
        let (worker, _) = self.evidence.iter().find(|(worker, (command, witness))| {
            let failures = self.streaks.get(witness).into_iter();
            let failures = failures.flat_map(|streak| &streak.failures);
            let same = failures.filter(|failure| failure.command == *command);
            state.auto_drains.contains_key(*worker) && same.count() >= MIN_FAILURES
        })?;
        let worker = worker.clone();
        Some(Command::AutoDrain {
            worker,
            drain: None,
        })
    }

    /// Groups the open jobs of the commands that have failed.
    fn open_jobs<'a>(
        &'a self,
        state: &'a ClusterState,
        now_ms: u64,
    ) -> BTreeMap<&'a CommandKey, OpenJobs<'a>> {
        let owners: BTreeSet<&String> = self.commands.keys().map(|key| &key.owner).collect();
        let mut open = BTreeMap::new();
        for (_, job) in (state.open_jobs()).filter(|(_, job)| owners.contains(&job.spec.owner)) {
            let Some((key, record)) = self.commands.get_key_value(&CommandKey::of(&job.spec))
            else {
                continue;
            };
            let jobs = open.entry(key).or_insert(OpenJobs {
                any: job,
                best: None,
            });
            // A job that is being restarted proves nothing.
            let world = (job.world.iter()).filter(|_| job.num_worlds_without_progress == 0);
            let run_ms = now_ms.saturating_sub(job.queue.running_since_ms.unwrap_or(now_ms));
            for rank in world.flat_map(|world| &world.ranks) {
                let worker = &rank.location.worker;
                let score = (Reverse(record.num_failures_on(worker)), run_ms, worker);
                jobs.best = jobs.best.max(Some(score));
            }
        }
        open
    }

    /// Returns another worker on which the command of a failure has worked during the streak.
    fn witness<'a>(
        &'a self,
        suspect: &WorkerName,
        streak: &Streak,
        failure: &Failure,
        open: &BTreeMap<&'a CommandKey, OpenJobs<'a>>,
    ) -> Option<&'a WorkerName> {
        let record = self.commands.get(&failure.command)?;
        let running = open.get(&failure.command).and_then(|jobs| jobs.best);
        let running =
            running.filter(|(_, run_ms, _)| *run_ms >= 2 * failure.attempt_ms + MARGIN_MS);
        let since_ms = streak.failures.first()?.ended_ms;
        let ended = (record.succeeded_ms.iter()).filter(|(_, ended_ms)| **ended_ms >= since_ms);
        let running = running.into_iter().map(|(_, _, worker)| worker);
        let mut workers = running.chain(ended.map(|(worker, _)| worker));
        workers.find(|worker| record.fails_less_on(worker, suspect))
    }
}

impl CommandKey {
    fn of(spec: &JobSpec) -> Self {
        let parts = match &spec.queue.array {
            Some(array) => vec![array.to_string()],
            None => {
                let text = |key| spec.table().get(key).unwrap_or_default();
                let folder =
                    (spec.inputs().next().is_none()).then(|| text(keys::program::FOLDER.path()));
                let settings = [
                    spec.work.identity.as_str(),
                    text(keys::program::COMMAND.path()),
                ];
                let parts = settings.into_iter().chain(folder).chain(spec.inputs());
                parts.map(str::to_owned).collect()
            }
        };
        let owner = spec.owner.clone();
        Self { owner, parts }
    }
}

impl CommandRecord {
    fn num_failures_on(&self, worker: &WorkerName) -> usize {
        self.num_failures.get(worker).copied().unwrap_or_default()
    }

    /// Whether the command fails far less often on `worker` than on `suspect`.
    fn fails_less_on(&self, worker: &WorkerName, suspect: &WorkerName) -> bool {
        self.num_failures_on(worker) * MIN_FAILURES < self.num_failures_on(suspect)
    }
}

/// The workers in service, and the limits on taking them out. A user can make a job fail on any
/// worker, so the limits must not depend on the evidence.
struct Pool<'a> {
    state: &'a ClusterState,
    in_service: BTreeMap<&'a WorkerName, &'a Node>,
    /// For each worker that was taken out, the user whose jobs failed there.
    taken_by: Vec<&'a str>,
}

impl<'a> Pool<'a> {
    fn new(state: &'a ClusterState, observed: &Observed) -> Self {
        let is_online = |worker: &WorkerName| observed.connected.contains_key(worker);
        let nodes = state.nodes.iter().filter(|(worker, _)| {
            is_online(worker)
                && !state.draining.contains(*worker)
                && !observed.leaving.contains(*worker)
                && !observed.unhealthy.contains(*worker)
        });
        let drains = (state.auto_drains.iter()).filter(|(worker, _)| is_online(worker));
        Self {
            state,
            in_service: nodes.collect(),
            taken_by: drains.map(|(_, drain)| drain.owner.as_str()).collect(),
        }
    }

    /// Takes a worker out of service because of the jobs of `owner`, if the limits allow it.
    fn take(&mut self, worker: &WorkerName, owner: &'a str) -> bool {
        let Some(node) = self.in_service.get(worker) else {
            return false;
        };
        let has_substitute = self.in_service.iter().any(|(name, other)| {
            *name != worker
                && (node.gpus.is_empty() || !other.gpus.is_empty())
                && (node.num_devices == 0 || other.num_devices > 0)
                && (other.only_owner.is_none() || other.only_owner == node.only_owner)
        });
        let num_workers = self.in_service.len() + self.taken_by.len();
        let is_shared = (self.state.usage.accounts.keys()).any(|(user, _)| user != owner);
        let num_own = self.taken_by.iter().filter(|user| **user == owner).count();
        let is_allowed = has_substitute
            && self.taken_by.len() < num_workers.div_ceil(2)
            && (!is_shared || num_own < (num_workers / 4).max(1));
        if is_allowed {
            self.in_service.remove(worker);
            self.taken_by.push(owner);
        }
        is_allowed
    }
}

/// Every user can read the reason, so it names no job.
fn drain(worker: &WorkerName, command: &CommandKey, count: usize, witness: &WorkerName) -> Command {
    Command::AutoDrain {
        worker: worker.clone(),
        drain: Some(AutoDrain {
            owner: command.owner.clone(),
            reason: format!(
                "{count} jobs in a row failed at their start, while the same command ran on \
                 {witness}"
            ),
        }),
    }
}
