//! The steps and the process group of programs that keep their state on their devices (ADR 34).
//!
//! The programs all-reduce their gradients among themselves, and the ranks then exchange only the
//! step's metadata. That exchange commits the step: a rank enters it after its program has the
//! complete result, so a rank that misses the commit can still apply the step in the next world.

use std::time::Duration;

use muster_cluster::ids::ShardId;
use muster_cluster::tree::IndexRange;
use muster_collective::Error;
use muster_trainer::log_warning;
use muster_trainer::resident::{GroupOperation, GroupOutcome, Holdings, ResidentState};

use super::assignment::WorldPlan;
use super::mode::StepMode;
use super::step::{Computed, Reduced};
use crate::audit::AuditHashes;
use crate::control::{ActivityKind, Collective, Revoker};
use crate::error::{RankError, rank_error};
use crate::machine::Cause;
use crate::partial_sums::PartialSums;
use crate::process::{Links as _, Process, wait_for};
use crate::training_loop::{GroupFailures, TrainingLoop};

/// The interval at which a rank checks its peers while its program runs an operation.
const WATCH_INTERVAL: Duration = Duration::from_millis(10);

/// The number of consecutive failures among the same processes after which they search for a bad
/// link. The group is given up unless that leads to other processes.
const MAX_FAILURES: u32 = 2;

/// The time limit for that search, in multiples of the limit for other operations. It forms several
/// groups in turn, each of which may time out.
const SEARCH_TIMEOUT_FACTOR: u32 = 4;

/// The time after an abort from which the job continues without the program, if it can.
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The time that a job waits for the repair of a dead link to a machine that it cannot do without.
const REPAIR_TIMEOUT: Duration = Duration::from_mins(10);

/// The first byte of a rank's message before connecting. The store's address or a reason follows.
const CONNECT: u8 = 0;
const REFUSE: u8 = 1;

impl<P: Process> TrainingLoop<P> {
    /// Has the program compute this rank's shards.
    pub(super) async fn compute_resident(
        &mut self,
        world: &WorldPlan,
    ) -> Result<Computed, RankError> {
        let step = self.trainer.step();
        // In a world's first step, some ranks have their shards already. They would join an overlap
        // only after the others have reported, which a program that waits for its GPU never does.
        let overlap = (step.0 > world.plan.first_step).then(|| self.holdings(world));
        self.contribute_resident(world.local_shards(step), overlap)
            .await?;
        Ok(Computed {
            audit_hashes: AuditHashes::default(),
            ended_at: self.process.now(),
        })
    }

    /// Has the programs all-reduce the step's gradients, and then commits the step.
    pub(super) async fn reduce_resident(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
        computed: &mut Computed,
    ) -> Result<Reduced, RankError> {
        let reduce = GroupOperation::Reduce(self.holdings(world));
        let payloads = self.run_group_operation(links, world, reduce)?;
        if payloads.len() != self.metadata.len() {
            return Err(RankError::Failed(format!(
                "the program computed {} shards, but reported the results of {}",
                self.metadata.len(),
                payloads.len()
            )));
        }
        self.adopt_device_time(computed);
        self.metadata.sort_by_key(|metadata| metadata.shard);
        for (metadata, payload) in self.metadata.iter_mut().zip(payloads) {
            metadata.payload = payload;
        }
        self.group_failures.count = 0;
        self.group_failures.num_searches = 0;
        self.group_failures.isolated.clear();
        self.group_failures.dead_link_since = None;
        self.confirm_sums(links, world, computed).await
    }

    /// Runs the rest of the programs' update, if their optimizer state is sharded.
    pub(super) async fn finish_resident(
        &mut self,
        links: &mut P::Links,
        world: &mut WorldPlan,
    ) -> Result<(), RankError> {
        let Some(plan) = world.segments.clone() else {
            return Ok(());
        };
        self.finish_update(links, world, false).await?;
        self.run_after_step(links, &plan).await
    }

    /// Has the program compute the missing contributions of these shards to the next step. With
    /// `overlap`, it starts that reduction during the last shard.
    pub(super) async fn contribute_resident(
        &mut self,
        assigned: &[IndexRange],
        mut overlap: Option<Holdings>,
    ) -> Result<(), RankError> {
        self.cancel_overlap()?;
        if !self.resident().has_partial_sums() {
            self.drop_contributions();
        }
        let missing = self.missing_shards(assigned);
        let start = self.process.now();
        for &shard in &missing {
            self.begin_shard(shard).await?;
            let is_first = self.metadata.is_empty();
            let overlap = overlap.take_if(|_| missing.last() == Some(&shard));
            self.resident().plan_contribution(is_first, overlap);
            self.add_contribution(ShardId(shard), None)?;
        }
        self.time_spent.contributing += self.process.now() - start;
        Ok(())
    }

    /// Ends a reduction that a program has started during a backward pass, if there is one.
    pub(super) fn cancel_overlap(&mut self) -> Result<(), RankError> {
        let canceled = self.as_resident().map(ResidentState::cancel_overlap);
        canceled
            .unwrap_or(Ok(()))
            .map_err(|error| rank_error(&error))
    }

    /// Makes the state readable, if a program keeps it on its device.
    pub(crate) fn copy_state_to_host(&mut self) -> Result<(), RankError> {
        let copied = self.as_resident().map(ResidentState::copy_to_host);
        copied.unwrap_or(Ok(())).map_err(|error| rank_error(&error))
    }

    /// Extends a world's `revoker`, so that it aborts the program's process group too.
    pub(super) fn with_group_abort(&mut self, revoker: Revoker, generation: u64) -> Revoker {
        let Some(program) = self.as_resident() else {
            return revoker;
        };
        let Revoker(revoke) = revoker;
        let abort = program.begin_generation(generation);
        Revoker(Box::new(move || {
            revoke();
            abort();
        }))
    }

    /// Forms the process group if some program is not in it, or makes all programs use the host
    /// copy instead. `is_in_update` means that the programs have paused an update.
    pub(super) async fn connect_group(
        &mut self,
        links: &mut P::Links,
        world: &mut WorldPlan,
        is_in_update: bool,
    ) -> Result<(), RankError> {
        if !std::mem::take(&mut world.needs_group) {
            return Ok(());
        }
        self.begin(ActivityKind::Connecting);
        let should_search = self.agree_on_failures(links).await?;
        let dead_link = links.find_dead_link(world.plan.size);
        if let Some(cause) = dead_link.map_err(|error| self.close_on_error(&error))? {
            self.on_dead_link(world, cause)?;
        } else if should_search {
            self.isolate_bad_link(links, world).await?;
        }
        let rank = world.plan.rank;
        let size = world.plan.size;
        let count = self.group_failures.count;
        let reason = self.group_failures.reason.clone();
        let (kind, text) = match self.as_resident() {
            None => (REFUSE, format!("rank {rank} does not use it")),
            Some(_) if count >= MAX_FAILURES => (REFUSE, format!("on rank {rank}: {reason}")),
            Some(program) if rank == 0 => {
                let address = program.open_store();
                (CONNECT, address.map_err(|error| rank_error(&error))?)
            }
            Some(_) => (CONNECT, String::new()),
        };
        let messages = links.all_gather([&[kind], text.as_bytes()].concat()).await;
        let messages = messages.map_err(|error| self.close_on_error(&error))?;
        let first_text = |kind| {
            let mut texts = messages
                .iter()
                .filter_map(|bytes| bytes.strip_prefix(&[kind]));
            Some(String::from_utf8_lossy(texts.next()?).into_owned())
        };
        if let Some(reason) = first_text(REFUSE) {
            let problem = format!("the programs cannot use a torch.distributed group ({reason})");
            if !self.settings.is_optimizer_sharded {
                world.mode = StepMode::Replicated;
                return self.use_host_copy(&problem);
            }
            if !is_in_update && self.trainer.step().0 > 0 {
                self.checkpoint(links, world, true).await?;
                wait_for(&self.process, |control| {
                    let is_saved = control.machine().is_state_committed();
                    is_saved.then_some(Ok(())).or(control.poll_closed())
                })
                .await?;
            }
            return Err(RankError::Failed(format!(
                "{problem}, which a sharded optimizer needs; check the network between the ranks \
                 and NCCL_SOCKET_IFNAME, or run without sharding"
            )));
        }
        let store = first_text(CONNECT).unwrap_or_default();
        let connect = GroupOperation::Connect { rank, size, store };
        self.run_group_operation(links, world, connect).map(drop)
    }

    /// Shares the ranks' counts of failures. Returns whether to search for a bad link.
    async fn agree_on_failures(&mut self, links: &mut P::Links) -> Result<bool, RankError> {
        let process = self.process.update(|control| control.key().process);
        let processes = self.all_gather_words(links, &[process]).await?.concat();
        if processes != self.group_failures.processes {
            // The loss of a process explains the earlier failures.
            self.group_failures = GroupFailures {
                processes,
                ..GroupFailures::default()
            };
        }
        // The same processes form one more world if some must hand over their segments.
        let max_searches = 1 + u32::from(self.settings.is_optimizer_sharded);
        let may_search =
            self.as_resident().is_some() && self.group_failures.num_searches < max_searches;
        let words = [self.group_failures.count.into(), may_search.into()];
        let gathered = self.all_gather_words(links, &words).await?;
        let counts = gathered.iter().filter_map(|words| words.first().copied());
        let highest = counts.max().unwrap_or_default();
        if highest > 0 {
            // The first rank to see a failure aborts the others, and may not be the first again.
            self.group_failures.count = self.group_failures.count.max(1);
        }
        let may_all_search = gathered.iter().all(|words| words.get(1) == Some(&1));
        Ok(highest >= u64::from(MAX_FAILURES) && may_all_search)
    }

    /// Closes the world, so that the planner can drop a machine. If the job keeps that machine and
    /// its link stays dead, gives up the process group instead.
    fn on_dead_link(&mut self, world: &WorldPlan, cause: Cause) -> Result<(), RankError> {
        let now = self.process.now();
        let since = *self.group_failures.dead_link_since.get_or_insert(now);
        if now < since + REPAIR_TIMEOUT {
            self.machine(|machine| machine.close(world.plan.generation, cause));
            return Err(RankError::Closed);
        }
        self.group_failures.count = MAX_FAILURES;
        self.group_failures.reason = cause.reason;
        Ok(())
    }

    /// Has the programs search for a machine with a bad link. If there is one, closes the world so
    /// that the planner can drop it.
    async fn isolate_bad_link(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<(), RankError> {
        let rank = world.plan.rank;
        let size = world.plan.size;
        let address = (rank == 0).then(|| self.resident().open_store());
        let address = address.transpose().map_err(|error| rank_error(&error))?;
        let gathered = links.all_gather(address.unwrap_or_default().into()).await;
        let gathered = gathered.map_err(|error| self.close_on_error(&error))?;
        let store = String::from_utf8_lossy(&gathered.concat()).into_owned();
        self.group_failures.num_searches += 1;
        let search = GroupOperation::FindBadLink { rank, size, store };
        let payloads = self.run_group_operation(links, world, search)?.into_iter();
        let found: Vec<u32> = payloads
            .filter_map(|bytes| bytes.try_into().ok().map(u32::from_le_bytes))
            .collect();
        // The store must stay open until all programs have the result.
        self.all_gather_words(links, &[]).await?;
        // An intermittent link may pass the search that follows the hand-over of segments.
        if !found.is_empty() {
            self.group_failures.isolated = found;
        }
        let isolated = self.group_failures.isolated.clone();
        let Some(first) = isolated.first() else {
            return Ok(());
        };
        let cause = Cause {
            reason: format!(
                "the programs' process group works only without the machine of rank {first} \
                 (check its network and NCCL_SOCKET_IFNAME)"
            ),
            isolated,
            ..Cause::default()
        };
        self.machine(|machine| machine.close(world.plan.generation, cause));
        Err(RankError::Closed)
    }

    fn use_host_copy(&mut self, problem: &str) -> Result<(), RankError> {
        let Some(program) = self.as_resident() else {
            return Ok(());
        };
        log_warning!(
            Speed,
            "{problem}, so gradients and state are copied to the host in every step, which is \
             slower; check the network between the ranks and NCCL_SOCKET_IFNAME"
        );
        let switched = program.use_host_copy();
        switched.map_err(|error| rank_error(&error))?;
        self.drop_contributions();
        let num_shards = self.spec.num_shards;
        let num_elements = self.trainer.num_elements();
        self.partial_sums = PartialSums::new(num_shards, num_elements, self.pool.clone(), false);
        Ok(())
    }

    /// Runs an operation while watching the other ranks. A failure closes the world, which aborts
    /// the operation on every rank.
    pub(super) fn run_group_operation(
        &mut self,
        links: &mut P::Links,
        world: &WorldPlan,
        operation: GroupOperation,
    ) -> Result<Vec<Vec<u8>>, RankError> {
        let factor = match operation {
            GroupOperation::FindBadLink { .. } => SEARCH_TIMEOUT_FACTOR,
            _ => 1,
        };
        let timeout = world.collective_timeout * factor;
        let deadline = self.process.now() + timeout;
        let started = self.resident().start_operation(operation);
        started.map_err(|error| rank_error(&error))?;
        self.set_collective(Collective::Running);
        let mut interruption = None;
        while interruption.is_none() && !self.resident().wait_for_operation(WATCH_INTERVAL) {
            if let Err(error) = links.watch() {
                interruption = Some(self.close_on_error(&error));
            } else if self.process.now() >= deadline
                && !self.process.is_wait_excused(timeout)
                && !links.was_transferring(timeout)
            {
                let waiting_for = Vec::new();
                let reason = Error::TimedOut { waiting_for }.to_string();
                interruption = Some(self.on_group_failure(world, reason));
            }
        }
        if !self.resident().wait_for_operation(ABORT_TIMEOUT) {
            // The program may have the only copy of the state, which only the coordinator knows.
            self.set_collective(Collective::Stuck);
            self.resident().wait_for_operation(world.collective_timeout);
        }
        let outcome = self.resident().finish_operation();
        self.set_collective(Collective::Outside);
        match (outcome.map_err(|error| rank_error(&error))?, interruption) {
            (_, Some(error)) => Err(error),
            (GroupOutcome::Done(payloads), None) => Ok(payloads),
            (GroupOutcome::Failed(reason), None) => Err(self.on_group_failure(world, reason)),
        }
    }

    fn set_collective(&self, collective: Collective) {
        self.process
            .update(|control| control.set_collective(collective));
    }

    fn on_group_failure(&mut self, world: &WorldPlan, reason: String) -> RankError {
        // If the world was already closed, the failure is only the resulting abort.
        if let Err(error) = self.process.update(|control| control.check()) {
            return error;
        }
        let cause = Cause {
            reason: format!("the programs' process group failed: {reason}"),
            ..Cause::default()
        };
        self.group_failures.count += 1;
        self.group_failures.reason = reason;
        self.machine(|machine| machine.close(world.plan.generation, cause));
        RankError::Closed
    }
}
