//! The handshake with an attached program, which gives it the shared memory and the job's settings
//! when it starts or restarts.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use muster_cluster::job::{JobSpec, keys, source};
use muster_training::resident::ResidentState as _;
use muster_training::spike::SkipPolicy;
use muster_training::{Error, Progress, Step, log_warning};

use super::audit::Audit;
use super::commands::ShardPlan;
use super::copy_policy::CopyPolicy;
use super::memory::Memory;
use super::resident::{Resident, lost_state};
use super::restarts::RestartGuard;
use super::undo::UndoCopy;
use super::wire::{self, OwnPayloads, Welcome};
use super::{Position, ProgramTrainer, StartedProgram, extra, invalid_message, unavailable};

impl ProgramTrainer {
    /// Gives a program the job's settings and the memory for its state. `host` is this machine's
    /// address.
    ///
    /// # Errors
    /// Returns an error if the program fails, or cannot train with these settings.
    pub fn new(started: StartedProgram, spec: &JobSpec, host: IpAddr) -> Result<Self, Error> {
        let StartedProgram {
            process,
            hello,
            is_rank_zero,
        } = started.with_settings_of(spec)?;
        let extra_len = hello
            .tensors
            .last()
            .map_or(0, |(_, shape)| shape.iter().product());
        if extra_len < extra::END_OFFSET + extra::END_LEN {
            return Err(invalid_message(&io::Error::other(
                "its state has no header",
            )));
        }
        let layout = hello.layout();
        let memory = Memory::new(hello.num_elements() + layout.len()).map_err(unavailable)?;
        let setting = spec.work.table.get(keys::program::COPY_STATE);
        let tables = hello.table_ranges();
        let table_bytes = tables.map(|table| table.len() * size_of::<f32>()).sum();
        let mut attached = Self {
            copy_policy: CopyPolicy::new(setting, layout.len() * size_of::<f32>(), table_bytes),
            audit: Audit::new(spec),
            next_shard: ShardPlan::default(),
            has_changed_early_parts: false,
            own_payloads: OwnPayloads::default(),
            process,
            memory,
            resident: Resident::new(spec, &hello, host)?,
            skip_policy: SkipPolicy::from_table(spec.table())
                .map_err(|error| Error::Incompatible(error.to_string()))?,
            layout,
            num_reduced_values: hello.num_elements(),
            undo: UndoCopy::new(hello.table_ranges()),
            hello,
            identity: spec.work.identity.clone(),
            num_shards: spec.num_shards,
            progress: Progress::start(),
            not_finite: spec
                .work
                .table
                .get(keys::train::NOT_FINITE)
                .map(str::to_owned),
            is_undo_current: false,
            revertible: None,
            is_state_intact: false,
            world_size: 0,
            initial_hash: String::new(),
            min_ranks: spec.workers.min.max(1),
            is_rank_zero,
            position: Position::BetweenSteps,
            was_rank_zero: is_rank_zero,
            has_left_loop: spec.table().source_value(source::LEFT_LOOP).is_some(),
            requested_end: None,
            agreed_end: None,
            has_requested_stop: false,
            vote: None,
            is_exhausted: false,
            is_evaluation_requested: false,
            precedes_checkpoint: false,
            last_batch_size: 0,
            is_interrupted: false,
            compute_time: Duration::ZERO,
            last_compute_time: Duration::ZERO,
        };
        if attached.resident.is_none() {
            attached.allocate_memory()?;
        }
        attached.send_welcome(None)?;
        attached.locate_segments()?;
        Ok(attached)
    }

    /// Allocates the shared memory. A program frees its own memory for a table on the host while it
    /// moves the table there, so that one is left out.
    pub(super) fn allocate_memory(&self) -> Result<(), Error> {
        let skipped = self
            .hello
            .table_ranges()
            .filter(|_| !self.hello.is_on_device);
        let mut start = 0;
        let mut ranges = Vec::new();
        for table in skipped.map(|table| self.state_range(table)) {
            ranges.push(start..table.start);
            start = table.end;
        }
        ranges.push(start..self.memory.len());
        let mut ranges = ranges.into_iter();
        let allocated = ranges.try_for_each(|range| self.memory.allocate(range));
        allocated.map_err(|error| {
            let mebibytes = ((self.state_start() + self.layout.len()) * size_of::<f32>()) >> 20;
            unavailable(format!(
                "cannot allocate {mebibytes} MiB on this machine for the program's state: {error}"
            ))
        })
    }

    /// Restarts the program with the state in shared memory.
    pub(super) fn restart(&mut self) -> Result<(), Error> {
        if self.resident.as_ref().is_some_and(|own| !own.is_on_host) {
            return Err(lost_state());
        }
        let next_step = self.progress.step.0 + 1;
        let place = if next_step > self.hello.total_steps {
            "after its last step".to_owned()
        } else {
            format!("at step {next_step}")
        };
        match self.process.last_signal {
            Some(signal) => log_warning!(
                Speed,
                target: crate::failure::RESTART_LOG_TARGET,
                "the program {}; restarting it {place}",
                crate::failure::describe_kill(signal)
            ),
            None => log_warning!(Speed, "restarting the program {place}"),
        }
        let _restart = RestartGuard::begin();
        let result = self.relaunch();
        if result.is_err() {
            // The program has made no step, so the job can still save the one that it has reached.
            let resident = self.resident.as_ref();
            self.is_state_intact = resident.is_none_or(Resident::is_complete_on_host);
        }
        result
    }

    /// Ends a program that has become the first rank, but may remember being another one. The next
    /// call starts it again.
    pub(super) fn end_if_promoted(&mut self) -> Result<(), Error> {
        let is_waiting = matches!(self.position, Position::BetweenSteps | Position::InStep);
        if !(self.is_rank_zero && self.hello.keeps_rank && is_waiting) {
            return Ok(());
        }
        tracing::info!("the program has read its rank, so it starts again as the first one");
        self.copy_to_host()?;
        self.position = Position::Exited;
        if let Some(resident) = &mut self.resident {
            resident.on_exit(true);
        }
        self.process.kill()
    }

    fn relaunch(&mut self) -> Result<(), Error> {
        let hello = self.process.relaunch(self.is_rank_zero)?;
        if hello.tensors != self.hello.tensors || hello.tables != self.hello.tables {
            return Err(Error::Incompatible(
                "the program's model or optimizer has different tensors after a restart: \
                 both must be the same on every start"
                    .to_owned(),
            ));
        }
        self.hello = hello;
        self.reclaim_state();
        self.send_welcome(Some(self.progress.step))
    }

    /// Replies to the program's first message. Then waits until the program has written its initial
    /// state to shared memory or, if `step` is given, loaded the state from there.
    fn send_welcome(&mut self, step: Option<Step>) -> Result<(), Error> {
        self.own_payloads.clear();
        let welcome = Welcome {
            version: wire::VERSION,
            can_gather: true,
            not_finite: self.not_finite.clone(),
            skip_policy: self.skip_policy.clone(),
            memory: self.memory.path(),
            num_shards: self.num_shards,
            step: step.map(|step| step.0),
            resident: self.resident.as_mut().map(Resident::on_start),
        };
        let sent = welcome.write(self.process.stream());
        match sent.and_then(|()| self.read_request(None)) {
            Ok(request) => {
                self.position = Position::BetweenSteps;
                self.record_requests(&request);
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                Err(invalid_message(&error))
            }
            Err(_) => Err(self.process.exit_error()),
        }
    }
}
