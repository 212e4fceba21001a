//! Directives from the leader to the workers.
//!
//! After every decision, the leader works out which directives the replicated state requires. It
//! sends those that it has not yet sent on the worker's current stream.
//!
//! A directive goes to a rank of a job's world, or to a standby. Most are sent once per generation,
//! which is the number of the world.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::Timeouts;
use muster_cluster::ids::{Generation, JobName, ProcessId, RankId, Step, StorageIds};
use muster_cluster::state::{ClusterState, Job, Move, Phase, Placement, World};
use muster_cluster::tree::IndexRange;
use muster_planner::CloseDirective;
use muster_proto::{convert, v1};
use v1::rank_directive::Directive;
use v1::to_worker::Message;

use super::send_budget::SendBudget;
use crate::io::Output;
use crate::job_progress::JobProgress;
use crate::leader::LeaderState;
use crate::leader::pending::ProposalKind;
use crate::links::{Links, SentDirectives, Session};
use crate::messages::{directive_message, rank_key, terminate_directive};
use crate::ranks::WorldTracker;
use crate::replicated::checkpoints::{
    checkpoint_folder, committed_directive, folder_now, with_metadata,
};
use crate::replicated::{Replicated, storage_ids};
use crate::tokens::{derive_token, trace_id};
use crate::view::View;

/// The files of each script that is starting again, or the reason why it waits for them.
type Moves<'a> = BTreeMap<&'a JobName, Result<Move<'a>, String>>;

/// Finds the moves of the scripts in `state`, which is the state that `view` shows.
pub(super) fn find_moves<'a>(view: &View<'_>, state: &'a ClusterState) -> Moves<'a> {
    let mut moves = BTreeMap::new();
    for (name, job) in state.open_jobs() {
        // A world in which every rank is ready has its files.
        let tracker = view.leader.worlds.get(name);
        let is_starting = |world| !tracker.is_some_and(|it| it.is_prepared(world));
        if job.spec.is_script() && job.world.as_ref().is_some_and(is_starting) {
            let found = view.move_of(job, view.replicated.storage_ids(job).folder);
            moves.extend(found.map(|it| (name, it)));
        }
    }
    moves
}

/// Sends every required directive that has not been sent yet. Messages that grow with the world
/// size are limited by the send budget, so a large world receives them over several ticks.
pub(super) fn send_missing_directives(
    leader: &mut LeaderState,
    send_budget: &mut SendBudget,
    replicated: &Replicated,
    moves: &Moves<'_>,
    timeouts: Timeouts,
    outputs: &mut Vec<Output>,
) {
    let cluster_id = replicated.cluster_id();
    // The wait for an offline holder ends without any event.
    send_budget.has_backlog = moves.values().any(Result::is_err);
    for (name, job) in replicated.state.open_jobs() {
        let Some(world) = &job.world else { continue };
        let tracker = leader.worlds.get(name);
        let tracker = tracker.filter(|tracker| tracker.observed.generation == world.generation);
        let is_ending = (leader.in_flight).contains_key(&ProposalKind::Finish(name.clone()));
        // If the proposal is dropped, the next tick sends the addresses that were withheld.
        send_budget.has_backlog |= is_ending;
        let progress = replicated.job_progress(name);
        let removal_round = progress.map_or(0, |it| it.removal_round);
        let reconciler = Reconciler {
            name,
            job,
            world,
            tracker,
            is_ending,
            current_move: moves.get(name),
            peers: OnceCell::new(),
            assignment: OnceCell::new(),
            closing: leader
                .closing
                .get(name)
                .filter(|(generation, _)| *generation == world.generation)
                .map(|(_, closing)| closing),
            unresponsive: leader.unresponsive.get(name).cloned().unwrap_or_default(),
            exited_ranks: tracker.map_or_default(|it| it.observed.exits.keys().copied().collect()),
            cluster_id: &cluster_id,
            ids: storage_ids(job, &cluster_id, removal_round),
            progress,
            checkpoints: &replicated.default_checkpoints,
            collective_timeout_ms: timeouts
                .collective_timeout_ms(tracker.map_or(0, |tracker| tracker.observed.speed.step_us)),
            detect_ms: timeouts.detect_ms,
        };
        for (rank, placement) in (0u32..).zip(&world.ranks) {
            let location = &placement.location;
            let link = (leader.links).get_for_incarnation(&location.worker, location.incarnation);
            if let Some((session, link)) = link {
                let sent = link.sent_directives(name, placement.process);
                let mut messages = Vec::new();
                reconciler.directives_to_rank(rank, placement, sent, send_budget, &mut messages);
                send(session, messages, outputs);
            }
        }
        for (process, location) in &job.standbys {
            let link = (leader.links).get_for_incarnation(&location.worker, location.incarnation);
            if let Some((session, link)) = link {
                let sent = link.sent_directives(name, *process);
                let follow =
                    tracker.and_then(|tracker| tracker.follow_targets(*process, job, world));
                let mut messages = Vec::new();
                reconciler.directives_to_standby(*process, follow, sent, &mut messages);
                send(session, messages, outputs);
            }
        }
    }
    terminate_processes(&mut leader.links, &leader.worlds, replicated, outputs);
    prune_world_trackers(&mut leader.worlds, &leader.links, &replicated.state);
}

/// Instructs ranks that have finished their job to exit, and terminates processes that belong
/// to no job. Neither receives any further directives.
fn terminate_processes(
    links: &mut Links,
    worlds: &BTreeMap<JobName, WorldTracker>,
    replicated: &Replicated,
    outputs: &mut Vec<Output>,
) {
    let mut processes = BTreeMap::new();
    // Caches the rank keys of finished processes, by job. Most of these jobs are archived, and
    // the cache avoids decoding a job twice.
    let mut finished_keys: BTreeMap<JobName, BTreeMap<ProcessId, v1::RankKey>> = BTreeMap::new();
    for (session, link) in links.iter_mut() {
        link.sent.retain(|(name, process), _| {
            let job = replicated.state.jobs.get(name);
            if !processes.contains_key(name) {
                processes.insert(name.clone(), job.map(|job| job_processes(job)));
            }
            let live_processes = processes.get(name).and_then(Option::as_ref);
            if live_processes.is_some_and(|live_processes| live_processes.contains(process)) {
                return true;
            }
            let is_done = worlds
                .get(name)
                .is_some_and(|tracker| tracker.final_reports.contains_key(process));
            if is_done && !finished_keys.contains_key(name) {
                let job = replicated.job(name);
                let keys = job.map_or_default(|job| last_rank_keys(name, &job));
                finished_keys.insert(name.clone(), keys);
            }
            let keys = finished_keys.get(name).filter(|_| is_done);
            let message = match keys.and_then(|keys| keys.get(process)) {
                Some(key) => directive_message(key, Directive::Exit(v1::Exit {})),
                None => terminate_directive(name, *process, false),
            };
            send(session, vec![message], outputs);
            false
        });
    }
}

/// Drops the observations of an ended job once no worker needs further directives for that job.
fn prune_world_trackers(
    worlds: &mut BTreeMap<JobName, WorldTracker>,
    links: &Links,
    state: &ClusterState,
) {
    let is_open = |name: &JobName| state.jobs.get(name).is_some_and(|job| !job.has_ended());
    if worlds.keys().all(is_open) {
        return;
    }
    let sent = links.iter().flat_map(|(_, link)| link.sent.keys());
    let with_directives: BTreeSet<&JobName> = sent.map(|(job, _)| job).collect();
    worlds.retain(|name, _| with_directives.contains(name) || is_open(name));
}

/// Returns the processes of a job's ranks and standbys.
fn job_processes(job: &Job) -> BTreeSet<ProcessId> {
    let ranks = job.world.iter().flat_map(|world| &world.ranks);
    let ranks = ranks.map(|rank| rank.process);
    ranks.chain(job.standbys.keys().copied()).collect()
}

fn send(session: Session, messages: Vec<Message>, outputs: &mut Vec<Output>) {
    let to_worker = |message| Output::ToWorker { session, message };
    outputs.extend(messages.into_iter().map(to_worker));
}

/// Returns the rank key that each process had in the job's last world.
fn last_rank_keys(name: &JobName, job: &Job) -> BTreeMap<ProcessId, v1::RankKey> {
    let Some(last_world) = job.ledger.last() else {
        return BTreeMap::new();
    };
    let key = |(rank, placement): (u32, &Placement)| {
        let key = v1::RankKey {
            job: name.to_string(),
            history: last_world.history.0,
            generation: last_world.generation.0,
            rank,
            process: placement.process.0,
        };
        (placement.process, key)
    };
    (0..).zip(&last_world.ranks).map(key).collect()
}

/// The inputs that determine the directives for one job's processes. The methods compare the
/// required directives with those already sent.
struct Reconciler<'a> {
    name: &'a JobName,
    job: &'a Job,
    world: &'a World,
    tracker: Option<&'a WorldTracker>,
    /// Whether the job's end has been proposed. Ranks then get no peer addresses, because any step
    /// that they ran would be lost.
    is_ending: bool,
    /// The files of a script that is starting again, unless it has to wait for them.
    current_move: Option<&'a Result<Move<'a>, String>>,
    /// The ranks' addresses, or `None` until all ranks are listening. Computed on first use.
    peers: OnceCell<Option<v1::Peers>>,
    /// The part of the assignment that all ranks share, and its size in bytes. Computed on first
    /// use.
    assignment: OnceCell<(v1::Assignment, usize)>,
    closing: Option<&'a CloseDirective>,
    /// Unresponsive processes that must be killed.
    unresponsive: BTreeSet<ProcessId>,
    /// The ranks whose processes have exited.
    exited_ranks: Vec<RankId>,
    cluster_id: &'a [u8; 16],
    ids: StorageIds,
    progress: Option<&'a JobProgress>,
    checkpoints: &'a str,
    collective_timeout_ms: u64,
    detect_ms: u64,
}

impl Reconciler<'_> {
    /// Appends a rank's missing directives to `messages` and marks them in `sent`.
    fn directives_to_rank(
        &self,
        rank: u32,
        placement: &Placement,
        sent: &mut SentDirectives,
        send_budget: &mut SendBudget,
        messages: &mut Vec<Message>,
    ) {
        let generation = self.world.generation;
        let key = rank_key(self.name, self.world, rank, placement.process);
        let is_new = |sent: &mut Option<Generation>| sent.replace(generation) != Some(generation);
        if sent.assigned != Some(generation) {
            let is_ending = matches!(self.job.phase, Phase::Stopping(_))
                || matches!(self.closing, Some(CloseDirective::Now(_)));
            if !is_ending && self.current_move.is_some_and(Result::is_err) {
                return;
            }
            let (assignment, num_bytes) = self.assignment.get_or_init(|| {
                let assignment = self.assignment(true);
                let num_bytes = assignment.num_bytes();
                (assignment, num_bytes)
            });
            if !send_budget.try_spend(*num_bytes) {
                // A process ignores directives for a world until it has been assigned to that
                // world.
                return;
            }
            sent.assigned = Some(generation);
            let earlier_outputs = self.current_move.map(|found| match found {
                Ok(found) => found.outputs_for(&placement.location.worker).into(),
                Err(_) => v1::EarlierOutputs {
                    is_pending: true,
                    ..v1::EarlierOutputs::default()
                },
            });
            send_budget.charge(
                earlier_outputs
                    .as_ref()
                    .map_or(0, v1::EarlierOutputs::num_bytes),
            );
            let rank = key.rank;
            let process = key.process;
            messages.push(Message::Assignment(v1::Assignment {
                rank,
                process,
                cuda: placement.location.device.cuda(),
                extra_gpus: placement.location.extra_gpus.clone(),
                earlier_outputs,
                ..assignment.clone()
            }));
        }
        if sent.peers != Some(generation)
            && !self.is_ending
            && let Some(peers) = self.peers.get_or_init(|| self.tracker?.peers(self.world))
            && send_budget.try_spend(peers.addresses.len())
        {
            sent.peers = Some(generation);
            messages.push(directive_message(&key, Directive::Peers(peers.clone())));
        }
        if let Phase::Stopping(reason) = self.job.phase
            && is_new(&mut sent.stop)
        {
            let reason = match self.job.queue.eviction {
                Some(_) => v1::StopReason::Evicted.into(),
                None => v1::StopReason::from(reason).into(),
            };
            messages.push(directive_message(
                &key,
                Directive::Stop(v1::StopDirective { reason }),
            ));
        }
        match self
            .closing
            .filter(|_| !self.exited_ranks.contains(&RankId(rank)))
        {
            Some(CloseDirective::Now(reason)) if is_new(&mut sent.close) => {
                let reason = reason.clone();
                messages.push(directive_message(
                    &key,
                    Directive::Close(v1::Close { reason }),
                ));
            }
            Some(CloseDirective::AfterStep(reason)) if is_new(&mut sent.pause) => {
                let reason = reason.clone();
                messages.push(directive_message(
                    &key,
                    Directive::Pause(v1::Pause { reason }),
                ));
            }
            _ => {}
        }
        if self.unresponsive.contains(&placement.process) && is_new(&mut sent.kill) {
            messages.push(terminate_directive(self.name, placement.process, true));
        }
        let committed = self.job.latest_manifest();
        // The ranks may be waiting for the commit of a checkpoint that the job has adopted.
        let committed = committed.filter(|manifest| {
            manifest.history == self.world.history || manifest.step > self.world.first_step
        });
        // The lowest-numbered surviving rank writes the checkpoint's metadata file.
        let writes_metadata =
            (0..rank).all(|lower_rank| self.exited_ranks.contains(&RankId(lower_rank)));
        if let Some(manifest) = committed
            && sent.committed < Some((manifest.step, writes_metadata))
        {
            sent.committed = Some((manifest.step, writes_metadata));
            let mut committed = committed_directive(self.job, manifest);
            if writes_metadata && !manifest.is_imported() {
                committed = with_metadata(committed, self.job, self.ids, self.progress);
                let replaced = &self.job.replaced_checkpoints;
                if sent.num_replaced != replaced.len() {
                    sent.num_replaced = replaced.len();
                    committed.replaced = replaced.iter().map(Into::into).collect();
                }
            }
            messages.push(directive_message(&key, Directive::Committed(committed)));
        }
    }

    /// Appends a standby's missing directives to `messages` and marks them in `sent`.
    fn directives_to_standby(
        &self,
        process: ProcessId,
        follow: Option<v1::Follow>,
        sent: &mut SentDirectives,
        messages: &mut Vec<Message>,
    ) {
        let key = v1::RankKey {
            job: self.name.to_string(),
            history: self.job.history.0,
            generation: 0,
            rank: 0,
            process: process.0,
        };
        if sent.assigned.replace(Generation(0)).is_none() {
            let location = self.job.standbys.get(&process);
            messages.push(Message::Assignment(v1::Assignment {
                process: process.0,
                cuda: location.and_then(|location| location.device.cuda()),
                extra_gpus: location.map_or_else(Vec::new, |location| location.extra_gpus.clone()),
                ..self.assignment(false)
            }));
        }
        let follow = follow.filter(|_| self.job.spec.standbys_replicate_steps());
        if let Some(follow) = follow
            && sent.follow.as_ref() != Some(&follow)
        {
            sent.follow = Some(follow.clone());
            messages.push(directive_message(&key, Directive::Follow(follow)));
        }
    }

    /// Builds the assignment for rank 0, or for a standby with process ID 0. The other assignments
    /// differ only in rank, process ID and device.
    fn assignment(&self, is_rank: bool) -> v1::Assignment {
        let Self {
            job,
            world,
            cluster_id,
            checkpoints,
            ..
        } = self;
        let shard_ranges: Vec<_> = match job.spec.groups() {
            // These ranks read only their number, which this layout encodes in one entry.
            Some(_) => (0..world.ranks.len() as u32)
                .map(|rank| IndexRange::new(rank, rank + 1))
                .collect(),
            None => world.ranks.iter().map(|rank| rank.shards).collect(),
        };
        let source = job.manifests.iter().find(|manifest| {
            world.recovery.is_none()
                && world.first_step != Step(0)
                && manifest.step == world.first_step
        });
        let folder = checkpoint_folder(job, self.ids, checkpoints);
        let source = source.map(|manifest| v1::Manifest {
            folder_now: folder_now(job, manifest, &folder),
            ..manifest.into()
        });
        let class = job.ledger.last().and_then(|entry| entry.class.as_ref());
        let history = if is_rank { world.history } else { job.history };
        let generation = if is_rank {
            world.generation
        } else {
            Generation(0)
        };
        let name = self.name.as_str();
        let key = job.secrets.key.as_ref().map_or(&cluster_id[..], |key| key);
        v1::Assignment {
            job: name.to_owned(),
            history: history.0,
            generation: generation.0,
            rank: 0,
            process: 0,
            cuda: None,
            extra_gpus: Vec::new(),
            layout: convert::encode_layout(if is_rank { &shard_ranges } else { &[] }),
            first_step: world.first_step.0,
            recovery: world.recovery.as_ref().filter(|_| is_rank).map(Into::into),
            source: source.filter(|_| is_rank),
            committed_step: job.committed_step().0,
            is_configurable: is_rank && job.is_configurable(),
            can_correct_kind: job.can_correct_kind(),
            earlier_outputs: None,
            branch_step: job.branches.last().map(|it| it.branch.from_step.0),
            job_spec: Some(convert::job_to_proto(&job.spec)),
            class: class.map(Into::into),
            checkpoint_folder: folder,
            world_token: derive_token(key, &generation.0.to_le_bytes(), name),
            replication_token: derive_token(key, b"feed", name),
            secrets: job.secrets.sealed.clone(),
            secrets_error: String::new(),
            trace: trace_id(cluster_id, name, job.submitted_ms),
            collective_timeout_ms: self.collective_timeout_ms,
            detect_ms: self.detect_ms,
            state_segments: if is_rank {
                world.segments.iter().map(Into::into).collect()
            } else {
                Vec::new()
            },
            suspect: job
                .suspect_shards
                .as_ref()
                .filter(|suspects| is_rank && suspects.num_worlds > 1)
                .map(Into::into),
        }
    }
}
