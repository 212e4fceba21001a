//! The leader's observations of each job's latest world: which ranks are running, listening or
//! done, and which checkpoint files they wrote.
//!
//! This state is not replicated. A new leader rebuilds it from the workers' hello messages.
//!
//! Ranks identify their state by hashes: `arena_hash` covers the parameters, `trace` covers the
//! samples read so far, and each segment (fixed slice) of the optimizer state has a digest.

use std::collections::BTreeMap;

use muster_cluster::ids::{Generation, History, ProcessId, RankId, Step, WorkerName};
use muster_cluster::segments::{NUM_SEGMENTS, optimizer_hash};
use muster_cluster::state::{FileRef, FoundCheckpoints, Job, Manifest, ProgramFailure, World};
use muster_cluster::tree::IndexRange;
use muster_planner::{CloseReport, ObservedWorld, Standby};
use muster_proto::convert::{self, BadMessage};
use muster_proto::v1;

use crate::job_progress::JobProgress;
use crate::stall::{self, BusyReports};
use crate::timings::TimingTracker;

/// Two failures on one machine are considered unrelated if at least this many steps separate them.
const UNRELATED_AFTER_STEPS: u64 = 100;

/// The leader's observations of one world.
#[derive(Clone, Debug, Default)]
pub struct WorldTracker {
    /// The observations that the planner uses.
    pub observed: ObservedWorld,
    /// The OS process ID of each process.
    pub pids: BTreeMap<ProcessId, u32>,
    /// The two listen addresses of each process. Peer ranks connect to the first. Standbys
    /// (processes that replicate the state before joining) connect to the second.
    pub addresses: BTreeMap<ProcessId, v1::Ready>,
    /// The requests of the ranks whose programs do not have the job's settings.
    pub settings_requests: BTreeMap<ProcessId, v1::SettingsRequest>,
    /// The first report that the program is of another kind than the job.
    pub wrong_kind_reason: Option<String>,
    /// The progress that each standby last reported.
    pub standby_progress: BTreeMap<ProcessId, v1::Following>,
    /// The durable files of incomplete checkpoints, by step and number of files.
    pub checkpoint_parts: BTreeMap<(Step, u32), Vec<v1::CheckpointPart>>,
    /// The final report of each rank that has finished the job.
    pub final_reports: BTreeMap<ProcessId, v1::Done>,
    /// The reason that the job cannot continue on any machine, if a rank reported one.
    pub failure_reason: Option<String>,
    /// The rank and exit code, if `failure_reason` describes a failure of the user's program.
    pub program_failure: Option<ProgramFailure>,
    /// The failures that wait for the health checks of their workers.
    pub unchecked_failures: Vec<RankFailure>,
    /// The damaged checkpoint that the world tried to load, and a description of the damage.
    pub damaged_checkpoint: Option<(History, Step, String)>,
    /// Newer checkpoints that a rank has found, whose commits the log has lost.
    pub lost_checkpoints: Option<Box<FoundCheckpoints>>,
    /// Whether the job got further than this world in log entries that are lost.
    pub is_outdated: bool,
    /// The time since which all ranks are known to be able to compute, on the monotonic clock.
    pub ready_since_ms: Option<u64>,
    /// The recent step timings of the ranks.
    pub timings: TimingTracker,
    /// The data that each rank's program has recently sent to other machines.
    pub link_usage: BTreeMap<RankId, v1::LinkUsage>,
    /// The long-running activities that the ranks reported.
    pub busy_reports: BusyReports,
    /// The time at which each process last reported that it is pulling the job's image.
    pub pulling_ms: BTreeMap<ProcessId, u64>,
    /// The time at which the ranks were last told to keep waiting for one that skips used data.
    pub keep_waiting_ms: Option<u64>,
    /// The duration of the stall in this world's latest `stalled` event; 0 if there is none.
    pub published_stall_ms: u64,
    /// The latest report of a script's hang, and its arrival time on the monotonic clock.
    pub script_hang: Option<(v1::ScriptHang, u64)>,
    /// The parallel layout, if the model is partitioned. Each of its `fields` is one rank's work.
    pub arrangement: Option<v1::Arrangement>,
    /// Hosts with a failure that may be transient, because the world had already run steps. The
    /// value is the generation and step of the failure.
    pub suspect_hosts: BTreeMap<String, (Generation, Step)>,
}

/// A failure that a rank expects to recur on any machine.
#[derive(Clone, Debug)]
pub struct RankFailure {
    /// The key of the rank's report.
    pub key: v1::RankKey,
    /// The rank's position in the job's latest world.
    pub rank: RankId,
    /// The rank's worker.
    pub worker: WorkerName,
    /// The cause, in one sentence.
    pub message: String,
    /// Whether the failure ends the job. For a script, the planner decides that once it knows that
    /// no machine was lost.
    pub is_final: bool,
    /// Set if the user's program has failed.
    pub program_failure: Option<ProgramFailure>,
}

impl WorldTracker {
    /// Creates a tracker with no observations.
    #[must_use]
    pub fn new(generation: Generation) -> Self {
        Self {
            observed: ObservedWorld {
                generation,
                ..ObservedWorld::default()
            },
            ..Self::default()
        }
    }

    /// Returns the observations to carry into the next world. If the next world continues from this
    /// world's state, the processes keep running. Their addresses, timings and checkpoint files are
    /// then kept.
    #[must_use]
    pub fn for_next_world(mut self, previous: Option<&World>, world: &World, now_ms: u64) -> Self {
        self.standby_progress
            .retain(|process, _| !world.has(*process));
        let observed = self.observed.for_next_world(previous, world, now_ms);
        if world.recovery.is_none() {
            // Processes continue in such a world only if their program has been configured.
            self.pids.retain(|process, _| world.has(*process));
            self.addresses.retain(|process, _| world.has(*process));
            return Self {
                observed,
                pids: self.pids,
                addresses: self.addresses,
                suspect_hosts: self.suspect_hosts,
                ..Self::default()
            };
        }
        Self {
            observed,
            pids: self.pids,
            addresses: self.addresses,
            standby_progress: self.standby_progress,
            checkpoint_parts: self.checkpoint_parts,
            failure_reason: self.failure_reason,
            program_failure: self.program_failure,
            unchecked_failures: self.unchecked_failures,
            timings: self.timings.for_next_world(world),
            suspect_hosts: self.suspect_hosts,
            ..Self::default()
        }
    }

    /// Records that a process exited or could not start because of a problem with its machine.
    ///
    /// The failure is treated as transient if the world had already run steps. A second failure on
    /// the same host is permanent, unless it occurs in the same world or much later.
    ///
    /// `is_repeat` means that the previous process failed in the same way, and that neither process
    /// ran a step. Such a second failure is always permanent.
    pub fn record_host_failure(&mut self, host: &str, reason: String, is_repeat: bool) {
        let generation = self.observed.generation;
        let step = self.observed.applied_steps.unwrap_or_default();
        let last_failure = self.suspect_hosts.get(host);
        let may_be_transient = last_failure.is_none_or(|(failed_generation, failed_step)| {
            let is_unrelated = step.0 >= failed_step.0.saturating_add(UNRELATED_AFTER_STEPS);
            !is_repeat && (*failed_generation == generation || is_unrelated)
        });
        if self.observed.progressed && may_be_transient {
            self.suspect_hosts
                .insert(host.to_owned(), (generation, step));
        } else {
            self.observed.unusable_hosts.insert(host.to_owned(), reason);
        }
    }

    /// Clears a host's failures after a worker restarts on it, because the user may have fixed the
    /// problem.
    pub fn clear_host_failures(&mut self, host: &str) {
        self.observed.unusable_hosts.remove(host);
        self.suspect_hosts.remove(host);
    }

    /// Whether any rank of the world has, or may have, the job's state.
    #[must_use]
    pub fn may_have_state(&self, world: &World) -> bool {
        let ranks = (0u32..).map(RankId).zip(&world.ranks);
        let mut ranks = ranks.filter(|(rank, _)| !self.observed.exits.contains_key(rank));
        ranks.any(|(rank, _)| {
            let report = self.observed.close_reports.get(&rank);
            report.is_none_or(|report| report.step.is_some())
        })
    }

    /// Returns the user-facing name of a rank's state.
    #[must_use]
    pub fn rank_state_name(&self, rank: RankId, process: ProcessId) -> &'static str {
        if self.observed.exits.contains_key(&rank) {
            "gone"
        } else if self.final_reports.contains_key(&process) {
            "done"
        } else if self.observed.close_reports.contains_key(&rank) {
            "closed"
        } else if self.observed.progressed {
            "running"
        } else if self.addresses.contains_key(&process) {
            "ready"
        } else if self.pids.contains_key(&process) {
            "starting"
        } else {
            "assigned"
        }
    }

    /// Returns the user-facing name of a standby's state.
    #[must_use]
    pub fn standby_state_name(&self, process: ProcessId) -> &'static str {
        let following = self.standby_progress.get(&process);
        match self.observed.standbys.get(&process) {
            Some(Standby::Gone(_)) => "gone",
            Some(Standby::Following { .. }) => "follows",
            _ if following.is_some_and(|following| following.bytes_total > 0) => "takes the state",
            Some(Standby::Ready) => "ready",
            None if self.pids.contains_key(&process) => "starting",
            None => "assigned",
        }
    }

    /// Explains why a job with running ranks is stalled. Returns `None` if the job is not stalled.
    pub(crate) fn stall_reason(
        &self,
        job: &Job,
        progress: &JobProgress,
        now_ms: u64,
    ) -> Option<String> {
        if let Some((hang, received_ms)) = &self.script_hang {
            return stall::explain_hang(hang, now_ms.saturating_sub(*received_ms));
        }
        let step = progress.applied_steps(job);
        let now = (step, self.observed.speed.step_us, now_ms);
        stall::explain(job.world.as_ref()?, &self.busy_reports, now)
    }

    /// Returns the addresses of a world's ranks in rank order, or `None` until all are listening.
    #[must_use]
    pub fn peers(&self, world: &World) -> Option<v1::Peers> {
        let ranks = world.ranks.iter();
        let ready = ranks.map(|rank| self.addresses.get(&rank.process));
        let addresses: Option<Vec<&str>> = ready
            .map(|ready| ready.filter(|it| !is_preparing(it, world)))
            .map(|ready| ready.map(|ready| ready.address.as_str()))
            .collect();
        addresses.map(convert::peers)
    }

    /// Whether every rank has reported that it has the files for this world.
    #[must_use]
    pub fn is_prepared(&self, world: &World) -> bool {
        world.ranks.iter().all(|rank| {
            let ready = self.addresses.get(&rank.process);
            ready.is_some_and(|it| it.generation == Some(world.generation.0))
        })
    }

    /// Returns true if the world consists of new processes and cannot have run a step yet. This
    /// holds as long as some rank has started but is not ready, because peer addresses are sent
    /// only when all ranks are ready. It also holds while a script's rank is getting its files.
    #[must_use]
    pub fn cannot_have_started(&self, world: &World) -> bool {
        let mut processes = world.ranks.iter().map(|rank| rank.process);
        let is_starting =
            |process| self.pids.contains_key(&process) && !self.addresses.contains_key(&process);
        let mut ready = world
            .ranks
            .iter()
            .filter_map(|it| self.addresses.get(&it.process));
        world.recovery.is_none() && processes.any(is_starting)
            || ready.any(|it| is_preparing(it, world))
    }

    /// Returns the processes that a standby must connect to: the world's ranks, and the standbys
    /// with lower IDs. Each standby with a higher ID opens its own connection. Returns `None` until
    /// all ranks are listening.
    #[must_use]
    pub fn follow_targets(
        &self,
        process: ProcessId,
        job: &Job,
        world: &World,
    ) -> Option<v1::Follow> {
        let endpoint = |process: &ProcessId| {
            let ready = self.addresses.get(process)?;
            Some(v1::ReplicationEndpoint {
                process: process.0,
                address: ready.replication_address.clone(),
            })
        };
        let ranks = world.ranks.iter().map(|rank| endpoint(&rank.process));
        let others = job.standbys.keys().filter(|other| **other < process);
        Some(v1::Follow {
            ranks: ranks.collect::<Option<_>>()?,
            others: others.filter_map(endpoint).collect(),
        })
    }

    /// Records that a process is ready, along with its listen addresses.
    pub fn record_ready(&mut self, process: ProcessId, ready: v1::Ready, is_standby: bool) {
        self.addresses.insert(process, ready);
        if is_standby {
            let standbys = &mut self.observed.standbys;
            standbys.entry(process).or_insert(Standby::Ready);
        }
    }

    /// Records a standby's progress report.
    pub fn record_following(&mut self, process: ProcessId, following: v1::Following) {
        let standby = match following.step {
            None => Standby::Ready,
            Some(_) => Standby::Following {
                reached: following.reached.iter().copied().map(ProcessId).collect(),
            },
        };
        let current = self.observed.standbys.get(&process);
        if !matches!(current, Some(Standby::Gone(_))) {
            self.observed.standbys.insert(process, standby);
            self.standby_progress.insert(process, following);
        }
    }

    /// Records that a rank has stopped working in the world, and which parts of the job's state it
    /// holds (its `holdings`).
    ///
    /// # Errors
    /// Returns an error if the report is malformed. Nothing is recorded in that case.
    pub fn record_closed(
        &mut self,
        rank: RankId,
        worker: &WorkerName,
        closed: v1::Closed,
        now_ms: u64,
    ) -> Result<(), BadMessage> {
        let holdings = closed.holdings.unwrap_or_default();
        let program_exit_code = closed.program_exit_code;
        let reason = match (closed.paused, program_exit_code) {
            // The reason for a pause applies to the whole world, so it does not name the rank.
            (true, _) => closed.reason,
            (false, 0) => format!("rank {rank}: {}", closed.reason),
            // The program may have failed because of a file that only this machine lacks.
            (false, _) => format!("rank {rank} on {worker}: {}", closed.reason),
        };
        let report = CloseReport {
            reason,
            paused: closed.paused,
            failed_at_start: closed.failed_at_start,
            lost: closed.lost.into_iter().map(RankId).collect(),
            suspects: closed.suspects.into_iter().map(RankId).collect(),
            isolated: closed.isolated.into_iter().map(RankId).collect(),
            step: holdings.step.map(Step),
            shards: convert::ranges_from_proto(holdings.shards)?,
            has_reduced: holdings.reduced,
            evaluated: holdings.evaluated,
            segments: convert::ranges_from_proto(holdings.segments)?,
            has_current_parameters: !holdings.partial,
            group: holdings.group.unwrap_or_default().into(),
        };
        self.observed.record_program_exit(rank, program_exit_code);
        self.observed.closing_since_ms.get_or_insert(now_ms);
        self.observed.close_reports.insert(rank, report);
        Ok(())
    }

    /// Records the parallel layout that the ranks of a partitioned model agreed on. Returns whether
    /// the layout changed.
    pub fn record_arrangement(&mut self, arrangement: &v1::Arrangement) -> bool {
        // Each entry of `fields` is one rank's workload, which includes its range of logical shards
        // (fixed slices of the global batch).
        let shards = |workload: &v1::Field| {
            IndexRange::new(
                workload.shards_start.min(workload.shards_end),
                workload.shards_end,
            )
        };
        self.observed.required_ranks = arrangement.fewest_ranks;
        if arrangement.fields.is_empty() {
            return false;
        }
        self.observed.shards = arrangement.fields.iter().map(shards).collect();
        self.arrangement.replace(arrangement.clone()).as_ref() != Some(arrangement)
    }

    /// Forgets a process that has left the job.
    pub fn remove_process(&mut self, process: ProcessId) {
        self.observed.standbys.remove(&process);
        self.addresses.remove(&process);
        self.standby_progress.remove(&process);
        self.pids.remove(&process);
    }

    /// Records a durable checkpoint file. Duplicate reports are ignored.
    ///
    /// # Errors
    /// Returns an error if ranks disagree on the state that they wrote. This indicates silent
    /// corruption, or machines that were wrongly assumed to produce bitwise-identical results.
    pub fn record_part(&mut self, part: v1::CheckpointPart) -> Result<(), String> {
        let step = Step(part.step);
        // A program's state may be saved both in slices and whole. Those files must not be mixed.
        let parts = self
            .checkpoint_parts
            .entry((step, part.num_files))
            .or_default();
        let disagree = |subject: &str, left: &str, right: &str| {
            Err(format!(
                "the ranks disagree on the state after step {step}: {subject} {left} and {right}"
            ))
        };
        for existing in parts.iter() {
            // The hash is empty if the rank did not copy any parameters.
            let hashes = [&existing.arena_hash, &part.arena_hash];
            if hashes.iter().all(|hash| !hash.is_empty()) && hashes[0] != hashes[1] {
                return disagree("parameter hashes", hashes[0], hashes[1]);
            }
            if existing.trace != part.trace {
                return disagree("trace", &existing.trace, &part.trace);
            }
            for (segment, digest) in &part.segment_digests {
                let other = existing.segment_digests.get(segment);
                if other.is_some_and(|other| other != digest) {
                    let subject = format!("segment {segment} of the optimizer state in");
                    return disagree(&subject, &existing.folder, &part.folder);
                }
            }
        }
        // If two ranks save the same state and only one has evaluated it, their files differ.
        // Either file is sufficient.
        if part.file.is_some()
            && parts
                .iter()
                .all(|existing| file_stem(existing) != file_stem(&part))
        {
            parts.push(part);
        }
        Ok(())
    }

    /// Returns the manifest of the first complete checkpoint after step `committed`. A checkpoint
    /// is complete once all of its files are durable. Drops the file reports for steps up to
    /// `committed`.
    pub fn manifest(&mut self, job: &Job, committed: Option<Step>) -> Option<Manifest> {
        // Ranks that write the shadow copies of a replica group have no program to hash the state.
        let no_hash = || job.spec.groups().map(|_| String::new());
        self.checkpoint_parts
            .retain(|(step, _), _| committed.is_none_or(|committed| *step > committed));
        let is_complete = |parts: &Vec<v1::CheckpointPart>| {
            let first = parts.first();
            first.is_some_and(|first| parts.len() >= first.num_files as usize)
        };
        let mut complete = self
            .checkpoint_parts
            .values()
            .filter(|parts| is_complete(parts));
        let (parts, optimizer_hash) = complete
            .find_map(|parts| Some((parts, optimizer_hash_from_parts(parts).or_else(no_hash)?)))?;
        let first = parts.first()?;
        let mut arena_hashes = parts.iter().map(|part| &part.arena_hash);
        let arena_hash = arena_hashes.find(|hash| !hash.is_empty());
        let arena_hash = arena_hash.cloned().or_else(no_hash)?;
        let mut files: Vec<FileRef> = parts
            .iter()
            .filter_map(|part| part.file.clone())
            .map(Into::into)
            .collect();
        files.sort_by(|a, b| a.name.cmp(&b.name));
        Some(Manifest {
            history: job.history,
            generation: self.observed.generation,
            step: Step(first.step),
            folder: first.folder.clone(),
            files,
            arena_hash,
            optimizer_hash,
            trace: first.trace.clone(),
            identity: String::new(),
        })
    }

    /// Whether the checkpoint of `step` is written because a rank is about to fail or to leave.
    #[must_use]
    pub fn is_checkpoint_before_exit(&self, step: Step) -> bool {
        let mut parts = self.checkpoint_parts.values().flatten();
        parts.any(|part| part.step == step.0 && part.is_before_exit)
    }

    /// Returns the peak memory of each rank in rank order, with 0 for ranks that did not report it.
    #[must_use]
    pub fn peak_memory_bytes(&self, world: &World) -> Vec<u64> {
        let peak = |process| {
            self.final_reports
                .get(process)
                .map(|done| done.peak_memory_bytes)
        };
        let ranks = world.ranks.iter();
        ranks
            .map(|rank| peak(&rank.process).unwrap_or_default())
            .collect()
    }

    /// Returns the final report that all `size` ranks agree on, or `None` until all have finished.
    ///
    /// # Errors
    /// Returns an error if the ranks finished in different states.
    pub fn final_report(&self, size: usize) -> Option<Result<v1::Done, String>> {
        if self.final_reports.len() != size {
            return None;
        }
        let mut reports = self.final_reports.iter();
        let (_, first) = reports.next()?;
        for (process, done) in reports {
            if (
                done.step,
                &done.arena_hash,
                &done.optimizer_hash,
                &done.trace,
            ) != (
                first.step,
                &first.arena_hash,
                &first.optimizer_hash,
                &first.trace,
            ) {
                return Some(Err(format!(
                    "process {process} finished at step {} with parameter hash {}, but \
                     another process finished at step {} with {}",
                    done.step, done.arena_hash, first.step, first.arena_hash
                )));
            }
        }
        Some(Ok(first.clone()))
    }
}

/// Returns the name of a checkpoint file without its hash suffix.
fn file_stem(part: &v1::CheckpointPart) -> Option<&str> {
    let name = &part.file.as_ref()?.name;
    let hashed = name
        .strip_suffix(".safetensors")
        .and_then(|name| name.rsplit_once('-'));
    Some(hashed.map_or(name, |(content, _)| content))
}

/// Computes the optimizer state hash from the segment digests in the file reports. Returns `None`
/// if a digest is missing.
fn optimizer_hash_from_parts(parts: &[v1::CheckpointPart]) -> Option<String> {
    let digest = |segment: u32| {
        let mut parts = parts.iter();
        let digest = parts.find_map(|part| part.segment_digests.get(&segment))?;
        digest.as_slice().try_into().ok()
    };
    let digests: Option<Vec<[u8; 32]>> = (0..NUM_SEGMENTS).map(digest).collect();
    Some(optimizer_hash(&digests?))
}

/// Whether a process has yet to prepare its files for a world.
fn is_preparing(ready: &v1::Ready, world: &World) -> bool {
    ready.generation.is_some_and(|it| it != world.generation.0)
}
