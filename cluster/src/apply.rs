//! Applies commands to the replicated state.
//!
//! The same commands in the same order produce the same state on every replica. An invalid command
//! returns a refusal and never panics.
//!
//! Most commands concern a job's world, which is its current process group. Each world has a
//! generation number and a history id, which increases at each rollback or resubmission. Stale
//! commands are detected by these two numbers.

mod actors;
mod admission;
mod configure;
mod drain;
mod ending;
mod outputs;
mod queue;
mod recovery;
mod removal;
mod stored_text;
mod submit;

use std::collections::BTreeMap;
use std::sync::Arc;

use self::stored_text::{joined, with_changes};
use crate::access::{AccessCommand, Actor};
use crate::command::{Command, StampedCommand};
use crate::device::{Device, NumericsClass};
use crate::ids::{Generation, JobName, ProcessId, RequestId, WorkerName};
use crate::state::{
    ClusterState, DeviceLocation, Job, LedgerEntry, Manifest, Phase, Shift, SuspectShards, World,
};

pub use crate::response::{CommandResult, Effect, Refusal};

impl ClusterState {
    /// Applies one command. If its request was already answered, returns the same response and
    /// changes nothing.
    pub fn apply(&mut self, stamped: StampedCommand) -> CommandResult {
        self.advance_clock(stamped.stamp_ms);
        if let Some(request) = stamped.request
            && let Some(response) = self.response_to(request)
        {
            return response;
        }
        let entry_ms = self.wall_clock.to_wall_ms(stamped.stamp_ms);
        let response = match stamped.actor {
            Some(actor) => self.apply_as(actor, stamped.command, entry_ms),
            None => self.apply_command(None, stamped.command, entry_ms),
        };
        if let Some(request) = stamped.request {
            self.responses.insert(request, &response, self.stamp_ms);
        }
        response
    }

    /// Advances the state's clock to the timestamp of a log entry. The clock never moves backwards.
    pub fn advance_clock(&mut self, stamp_ms: u64) {
        self.stamp_ms = self.stamp_ms.max(stamp_ms);
    }

    /// Returns the cached response to a request, if any.
    #[must_use]
    pub fn response_to(&self, request: RequestId) -> Option<CommandResult> {
        self.responses.response_to(request)
    }

    /// Iterates over the jobs that have not ended, ordered by name.
    pub fn open_jobs(&self) -> impl Iterator<Item = (&JobName, &Arc<Job>)> {
        // Both collections are sorted and few ended jobs are kept, so a merge beats lookups.
        let mut open = self.open.iter().peekable();
        let are_all_open = self.open.len() == self.jobs.len();
        self.jobs.iter().filter(move |(name, _)| {
            if are_all_open {
                return true;
            }
            while open.next_if(|other| other < name).is_some() {}
            open.next_if_eq(name).is_some()
        })
    }

    /// Returns the number of jobs that have not ended.
    #[must_use]
    pub fn num_open_jobs(&self) -> usize {
        self.open.len()
    }

    /// Inserts a job as is, for example when restoring a snapshot. Restore the policy and the usage
    /// first.
    pub fn restore_job(&mut self, name: JobName, job: Job) {
        if let Some(charge) = self.charge(&job) {
            self.usage.add(charge, self.stamp_ms);
        }
        self.insert_job(name, job);
    }

    fn insert_job(&mut self, name: JobName, job: Job) {
        if !job.has_ended() {
            self.open.insert(name.clone());
            if !job.queue.pending.is_empty() {
                self.dependents.insert(name.clone());
            }
        }
        self.jobs.insert(name, Arc::new(job));
    }

    /// Removes a job that has ended. Returns `None` if the job is still active or does not exist.
    pub fn remove_ended(&mut self, name: &JobName) -> Option<Arc<Job>> {
        if self.jobs.get(name)?.has_ended() {
            self.jobs.remove(name)
        } else {
            None
        }
    }

    fn apply_command(
        &mut self,
        actor: Option<&Actor>,
        command: Command,
        entry_ms: u64,
    ) -> CommandResult {
        let name = command.job();
        let charge = name
            .as_ref()
            .and_then(|name| self.charge(self.jobs.get(name)?));
        let response = self.dispatch(actor, command, entry_ms);
        if let Some(name) = name {
            self.record_change(&name, charge);
        }
        response
    }

    /// Tokens expire by `entry_ms`, the entry's wall-clock time, which includes long outages.
    fn dispatch(
        &mut self,
        actor: Option<&Actor>,
        command: Command,
        entry_ms: u64,
    ) -> CommandResult {
        match command {
            Command::Submit { submission, spec } => self.submit(actor, submission, spec),
            Command::Queue(command) => self.apply_queue_command(actor, command),
            Command::Recovery(command) => self.apply_recovery_command(command),
            Command::Stop { job, reason } => self.stop(&job, reason),
            Command::RegisterWorker { worker, node } => {
                // The incarnation number increases each time the worker daemon restarts.
                let registered = self.nodes.get(&worker);
                if registered.is_some_and(|registered| registered.incarnation > node.incarnation) {
                    return Err(Refusal::OlderIncarnation {
                        worker: worker.to_string(),
                    });
                }
                self.nodes.insert(worker, node);
                Ok(Effect::Registered)
            }
            Command::StartWorld {
                job,
                world,
                reason,
                predecessor_progressed,
                suspect_shards,
                digests_variables,
            } => self.start_world(
                &job,
                world,
                reason,
                predecessor_progressed,
                suspect_shards,
                digests_variables,
            ),
            Command::StartStandby {
                job,
                process,
                location,
            } => self.start_standby(&job, process, location),
            Command::EndStandby { job, process, .. } => {
                self.job_mut(&job)?.standbys.remove(&process);
                Ok(Effect::StandbyEnded)
            }
            Command::Scale { job, max } => self.scale(job, max),
            Command::Drain {
                worker,
                is_draining,
                reason,
            } => self.drain(worker, is_draining, reason),
            Command::DrainIfIdle { worker, reason } => self.drain_if_idle(worker, reason),
            Command::AutoDrain { worker, drain } => self.auto_drain(worker, drain),
            Command::SetClock(step) => {
                if let Some(Shift { since_ms, by_ms }) = self.wall_clock.shift(step) {
                    Arc::make_mut(&mut self.access).shift_tokens(since_ms, by_ms);
                }
                self.wall_clock.record(self.stamp_ms, step);
                Ok(Effect::Registered)
            }
            Command::ExcludeWorker {
                job,
                generation,
                worker,
                reason,
            } => self.exclude_worker(job, generation, worker, reason),
            Command::AbandonState { job } => {
                let job_state = self.job_mut(&job)?;
                if !job_state.has_world() {
                    return Err(Refusal::NothingToAbandon(job));
                }
                job_state.abandoned = Some(job_state.generation);
                Ok(Effect::StateAbandoned { job })
            }
            Command::CommitManifest {
                job,
                manifest,
                keeps_previous,
            } => self.commit_manifest(&job, manifest, keeps_previous),
            Command::RejectManifest {
                job, history, step, ..
            } => {
                let job_state = self.job_mut(&job)?;
                let is_rejected =
                    |manifest: &Manifest| (manifest.history, manifest.step) == (history, step);
                // Without this checkpoint the job would start over, which the user did not request.
                if matches!(&job_state.manifests[..], [only] if is_rejected(only)) {
                    return Err(Refusal::OnlyCheckpoint { job, step });
                }
                job_state
                    .manifests
                    .retain(|manifest| !is_rejected(manifest));
                Ok(Effect::ManifestRejected { job, step })
            }
            Command::RecordOutputs { job, record } => self.record_outputs(&job, record),
            Command::RecordWorkerOutputs { job, record } => {
                self.record_worker_outputs(&job, *record)
            }
            Command::EndBeforeStoring { job, generation } => {
                self.end_before_storing(&job, generation)
            }
            Command::ConfigureProgram {
                job,
                generation,
                settings,
            } => self.configure_program(&job, generation, settings),
            Command::CorrectKind {
                job,
                generation,
                reason,
            } => self.correct_kind(job, generation, reason),
            Command::RecordHolders { job, holders } => {
                self.job_mut(&job)?.record_holders(&holders);
                Ok(Effect::Registered)
            }
            Command::Finish {
                job,
                generation,
                outcome,
            } => self.finish(&job, generation, outcome),
            Command::Access(AccessCommand::Record { .. }) => Ok(Effect::Registered),
            Command::Access(command) => Arc::make_mut(&mut self.access)
                .apply(command, entry_ms)
                .map(|()| Effect::Registered)
                .map_err(Refusal::Access),
        }
    }

    fn job_mut(&mut self, name: &JobName) -> Result<&mut Job, Refusal> {
        self.jobs
            .get_mut(name)
            .map(Arc::make_mut)
            .ok_or_else(|| Refusal::UnknownJob(name.to_string()))
    }

    /// Starts a world and appends it to the ledger, the job's hash-chained list of worlds.
    fn start_world(
        &mut self,
        name: &JobName,
        world: World,
        reason: String,
        progressed: bool,
        suspect_shards: Option<SuspectShards>,
        digests_variables: bool,
    ) -> CommandResult {
        let stamp_ms = self.stamp_ms;
        let wall_ms = self.wall_clock.to_wall_ms(stamp_ms);
        let class = self.class_of(&world).cloned();
        let job = self.job_mut(name)?;
        // The state may have changed since the plan was made. Resubmitting a job advances its
        // history, and a stale plan must not undo that.
        let is_valid = if world.recovery.is_some() {
            job.is_valid_recovery(&world)
        } else {
            job.is_valid_restart(&world)
        };
        if !is_valid || world.generation != job.generation.next() || job.outcome().is_some() {
            return Err(Refusal::Stale {
                job: name.clone(),
                command: "a new world",
                actual: world.generation,
                current: job.generation,
            });
        }
        // A world that lost a rank does not count as a world without progress. `suspect_shards`
        // tracks repeated rank failures instead.
        let all_continue = job.world.as_ref().is_some_and(|old| {
            let mut ranks = old.ranks.iter();
            world.recovery.is_none() || ranks.all(|rank| world.has(rank.process))
        });
        if progressed || job.world.is_none() {
            job.num_worlds_without_progress = 0;
        } else if all_continue {
            job.num_worlds_without_progress = job.num_worlds_without_progress.saturating_add(1);
        }
        if world.recovery.is_none() {
            // A full restart discards the old world's standbys.
            job.standbys.clear();
        }
        job.suspect_shards = suspect_shards;
        job.history = world.history;
        job.generation = world.generation;
        for placement in &world.ranks {
            job.standbys.remove(&placement.process);
            job.newest_process = job.newest_process.max(placement.process);
        }
        if job.phase == Phase::Queued {
            job.phase = Phase::Running;
            job.queue.running_since_ms = Some(stamp_ms);
            job.queue.eviction = None;
        }
        job.queue.set_idle(false, stamp_ms);
        let reason = match job.previous_settings.take() {
            Some(previous) if digests_variables => {
                let current = job.spec.table().clone().with_digested_variables();
                with_changes(
                    reason,
                    &previous.with_digested_variables().changed(&current),
                )
            }
            Some(previous) => with_changes(reason, &previous.changed(job.spec.table())),
            None => reason,
        };
        let reason = match job.take_recovery_notice(&world) {
            Some(notice) => joined(&reason, &notice),
            None => reason,
        };
        let branches = job.unrecorded_branches();
        let reason = branches.fold(reason, |text, it| joined(&text, &it.ledger_text()));
        job.enter_world(world, class, reason, wall_ms);
        Ok(Effect::WorldStarted { job: name.clone() })
    }

    /// Adds a standby: a process that waits to join a later world.
    fn start_standby(
        &mut self,
        name: &JobName,
        process: ProcessId,
        location: DeviceLocation,
    ) -> CommandResult {
        let job = self.job_mut(name)?;
        if !job.has_world() || process != job.newest_process.next() {
            return Err(Refusal::Stale {
                job: name.clone(),
                command: "a new standby",
                actual: job.generation,
                current: job.generation,
            });
        }
        job.newest_process = process;
        job.standbys.insert(process, location);
        Ok(Effect::StandbyStarted)
    }

    fn scale(&mut self, name: JobName, max: u32) -> CommandResult {
        let job = self.job_mut(&name)?;
        let min = job.spec.workers.min;
        let shards = job.spec.num_shards;
        let limit = job.spec.max_ranks();
        if max < min || max > limit || job.spec.usable_ranks(max) != max {
            if let Some(groups) = job.spec.groups() {
                return Err(Refusal::BadGroupScale {
                    job: name,
                    max,
                    group_size: groups.size,
                    bounds: (min, limit),
                });
            }
            return Err(Refusal::BadScale {
                job: name,
                max,
                min,
                shards,
            });
        }
        job.spec.workers.max = max;
        Ok(Effect::Scaled { job: name, max })
    }

    fn exclude_worker(
        &mut self,
        name: JobName,
        generation: Generation,
        worker: WorkerName,
        reason: String,
    ) -> CommandResult {
        let job = self.job_mut(&name)?;
        if generation != job.generation || !job.has_world() {
            return Err(Refusal::Stale {
                job: name,
                command: "a worker exclusion",
                actual: generation,
                current: job.generation,
            });
        }
        job.excluded_workers.entry(worker.clone()).or_insert(reason);
        Ok(Effect::WorkerExcluded { job: name, worker })
    }

    fn commit_manifest(
        &mut self,
        name: &JobName,
        manifest: Manifest,
        keeps_previous: bool,
    ) -> CommandResult {
        let job = self.job_mut(name)?;
        let committed = job.committed_step();
        let is_first = job.manifests.is_empty();
        if manifest.history != job.history || (manifest.step <= committed && !is_first) {
            return Err(Refusal::StaleManifest {
                job: name.clone(),
                history: manifest.history,
                step: manifest.step,
                current: job.history,
                committed,
            });
        }
        let step = manifest.step;
        job.record_step(step);
        job.manifests.push(manifest);
        job.drop_excess_checkpoints();
        if !keeps_previous {
            job.retire_previous_checkpoints();
        }
        Ok(Effect::ManifestCommitted {
            job: name.clone(),
            step,
        })
    }

    /// Returns the number of job processes that occupy CPU slots on each worker.
    #[must_use]
    pub fn busy_slots(&self) -> BTreeMap<&WorkerName, u32> {
        let mut busy = BTreeMap::new();
        for (worker, device) in self.open_jobs().flat_map(|(_, job)| job.occupied_devices()) {
            if device == Device::Cpu {
                *busy.entry(worker).or_default() += 1;
            }
        }
        busy
    }

    /// Returns the job that occupies each busy GPU, keyed by worker and GPU index.
    #[must_use]
    pub fn busy_gpus(&self) -> BTreeMap<(&WorkerName, u32), &JobName> {
        let mut busy = BTreeMap::new();
        for (name, job) in self.open_jobs() {
            let gpus = job.occupied_devices();
            let gpus = gpus.filter_map(|(worker, device)| Some((worker, device.cuda()?)));
            busy.extend(gpus.map(|gpu| (gpu, name)));
        }
        busy
    }

    /// Returns the numerics class (the build and kind of hardware) that a world runs in.
    #[must_use]
    pub fn class_of(&self, world: &World) -> Option<&NumericsClass> {
        let first = world.ranks.first()?;
        let node = self.nodes.get(&first.location.worker)?;
        node.numerics_class(first.location.device)
    }
}

impl Job {
    /// Makes `world` the current one, and appends it to the ledger.
    fn enter_world(
        &mut self,
        world: World,
        class: Option<NumericsClass>,
        reason: String,
        wall_ms: u64,
    ) {
        let mut entry = LedgerEntry {
            history: world.history,
            generation: world.generation,
            first_step: world.first_step,
            ranks: world.ranks.clone(),
            class,
            reason,
            stamp_ms: wall_ms,
            hash: String::new(),
        };
        let previous = self.ledger.last().map_or("", |previous| &previous.hash);
        entry.hash = entry.chained_hash(previous);
        self.ledger.push(entry);
        self.world = Some(world);
    }
}

#[cfg(test)]
mod tests;
