//! The [`ResidentState`] interface of a program that keeps its state and gradients on its device.
//!
//! The shared memory then has the current state only on request, so the state is lost if the
//! program is killed.

use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

use muster_cluster::job::{JobSpec, Reduction, StateLocation, keys};
use muster_training::resident::{AllGather, GroupOperation, GroupOutcome, Holdings, ResidentState};
use muster_training::{Error, Progress, SharedValues, log_warning};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::abort::AbortPipe;
use super::commands::{Command, ResidentSettings, split_payloads, to_pairs};
use super::memory::Memory;
use super::pieces::{CHUNK_LEN, PIECE_LEN, Upload};
use super::segments::Segments;
use super::snapshot_plan::{SnapshotPlan, allocation_error};
use super::wire::{Hello, Reply, Request};
use super::{CallError, Position, ProgramTrainer, invalid_message, unavailable};
use crate::store::Store;

/// The rank's knowledge of such a program.
#[derive(Debug)]
pub(super) struct Resident {
    host: IpAddr,
    is_fast: bool,
    abort: AbortPipe,
    generation: u64,
    store: Option<Store>,
    is_connected: bool,
    pub(super) has_partial_sums: bool,
    /// The number of shards in those sums.
    num_summed_shards: u32,
    /// The number of ranks for which the user has sized the job.
    max_ranks: u32,
    /// Whether the program may have started a reduction that no command has ended.
    may_be_reducing: bool,
    /// Whether the state is too large to pass through the shared memory whole.
    pub(super) moves_in_pieces: bool,
    /// Whether the shared memory has the current state.
    pub(super) is_on_host: bool,
    /// The target of snapshots. It is reused, because allocating and pinning it is slow.
    snapshot_memory: Option<Memory>,
    /// The received values that have not been moved to the device yet.
    upload: Upload,
    device_time_per_shard: Option<Duration>,
    /// `None` unless the optimizer state is sharded.
    pub(super) segments: Option<Segments>,
}

impl Resident {
    /// Returns `None` if the program uses the host copy. `host` is this machine's address.
    pub(super) fn new(spec: &JobSpec, hello: &Hello, host: IpAddr) -> Result<Option<Self>, Error> {
        let is_automatic = spec
            .table()
            .is(keys::program::STATE_LOCATION, StateLocation::Auto);
        if !spec.has_resident_state() || is_automatic && !hello.is_on_device {
            return Ok(None);
        }
        let is_sharded = spec.workers.redundancy.shards_optimizer_state();
        if let Some(problem) = &hello.resident_problem {
            if is_sharded {
                let message = format!("the optimizer state cannot be sharded: {problem}");
                return Err(Error::Incompatible(message));
            }
            log_warning!(
                Speed,
                "gradients and state are copied to the host in every step: {problem}"
            );
            return Ok(None);
        }
        let is_large = hello.layout().len() > PIECE_LEN;
        let moves_in_pieces = hello.is_on_device && is_large;
        Ok(Some(Self {
            host,
            is_fast: spec.table().is(keys::train::REDUCTION, Reduction::Fast),
            abort: AbortPipe::new().map_err(unavailable)?,
            generation: 0,
            store: None,
            is_connected: false,
            has_partial_sums: false,
            num_summed_shards: 0,
            max_ranks: spec.workers.max.max(1),
            may_be_reducing: false,
            moves_in_pieces,
            is_on_host: !moves_in_pieces,
            snapshot_memory: None,
            upload: Upload::default(),
            device_time_per_shard: None,
            segments: is_sharded.then(Segments::default),
        }))
    }

    /// Records a new start of the program, and returns its settings.
    pub(super) fn on_start(&mut self) -> ResidentSettings {
        self.is_connected = false;
        self.has_partial_sums = false;
        ResidentSettings {
            host: self.host.to_string(),
            is_fast: self.is_fast,
            abort_pipe: self.abort.path(),
            aborted: self.abort.generation(),
            segments: self.segments.as_mut().map(Segments::announce),
            moves_in_pieces: self.moves_in_pieces,
        }
    }

    /// Records the program's exit. A program copies its state before it reports leaving its loop.
    pub(super) fn on_exit(&mut self, has_reported: bool) {
        self.is_connected = false;
        self.has_partial_sums = false;
        self.may_be_reducing = false;
        self.is_on_host |= has_reported;
    }

    /// Whether the shared memory has all of the current state.
    pub(super) fn is_complete_on_host(&self) -> bool {
        self.is_on_host && self.segments.is_none()
    }
}

impl ProgramTrainer {
    pub(super) fn resident_mut(&mut self) -> &mut Resident {
        let resident = self.resident.as_mut();
        resident.expect("`Program::resident` offers this interface only to such programs")
    }

    pub(super) fn segments(&self) -> Option<&Segments> {
        self.resident.as_ref()?.segments.as_ref()
    }

    pub(super) fn segments_mut(&mut self) -> Option<&mut Segments> {
        self.resident.as_mut()?.segments.as_mut()
    }

    /// Asks a program with a sharded optimizer where its segments are in the state.
    pub(super) fn locate_segments(&mut self) -> Result<(), Error> {
        if self.segments().is_none() {
            return Ok(());
        }
        let ranges = self.run_command(&Command::LocateSegments)?.status.segments;
        let segments = Segments::new(ranges, self.layout.len());
        let invalid = || invalid_message(&io::Error::other("its segments do not fit its state"));
        self.resident_mut().segments = Some(segments.ok_or_else(invalid)?);
        Ok(())
    }

    /// Tells the program which segments it holds, if they have changed.
    pub(super) fn announce_segments(&mut self) -> Result<(), Error> {
        match self.segments_mut().filter(|held| !held.is_announced()) {
            Some(segments) => {
                let segments = segments.announce();
                self.run_command(&Command::Hold { segments }).map(drop)
            }
            None => Ok(()),
        }
    }

    /// Has the program take a snapshot of a state that is only on its device. Returns `None` if the
    /// host copy must be read instead.
    pub(super) fn copy_from_device(
        &mut self,
        plan: &SnapshotPlan,
    ) -> Result<Option<SharedValues>, Error> {
        if !self.hello.is_on_device || self.resident.as_ref().is_none_or(|own| own.is_on_host) {
            return Ok(None);
        }
        let len = plan.num_values();
        let previous = self.resident_mut().snapshot_memory.take();
        let memory = match previous.filter(|memory| memory.len() == len) {
            Some(memory) => memory,
            None => Memory::new(len).map_err(|error| allocation_error(&error))?,
        };
        memory.reclaim(0..len);
        let response = self.run_command(&Command::Snapshot {
            memory: memory.path(),
            plan: plan.clone(),
        })?;
        let memory = self.resident_mut().snapshot_memory.insert(memory);
        Ok(response
            .status
            .has_snapshot
            .then(|| memory.borrow_range(0..len)))
    }

    fn send_command(&mut self, command: &Command) -> Result<(), Error> {
        if self.position == Position::Exited {
            self.restart()?;
        }
        self.announce_segments()?;
        self.reclaim_state();
        // If the program has exited, reading its response reports why.
        let _ = self.send(Reply::Command(command));
        Ok(())
    }

    fn read_response(&mut self) -> Result<Request, Error> {
        let response = self.next_request(Ok(()), false, None);
        let response = response.map_err(|error| match error {
            CallError::Other(error) => error,
            CallError::Killed | CallError::Left(_) => lost_state(),
        })?;
        if response.status.is_stuck {
            log_warning!(Service, "an NCCL call did not end when it was aborted");
            self.position = Position::Exited;
            self.resident_mut().on_exit(true);
            self.process.kill()?;
        }
        Ok(response)
    }

    pub(super) fn run_command(&mut self, command: &Command) -> Result<Request, Error> {
        self.send_command(command)?;
        self.read_response()
    }
}

/// The error for a program that took its state with it.
pub(super) fn lost_state() -> Error {
    unavailable("the program was killed, and the state on its device is lost")
}

impl ResidentState for ProgramTrainer {
    fn begin_generation(&mut self, generation: u64) -> Box<dyn Fn() + Send> {
        let resident = self.resident_mut();
        resident.generation = generation;
        resident.is_connected = false;
        let pipe = resident.abort.clone();
        Box::new(move || pipe.abort(generation))
    }

    fn is_connected(&self) -> bool {
        self.resident.as_ref().is_some_and(|own| own.is_connected)
    }

    fn open_store(&mut self) -> Result<String, Error> {
        let resident = self.resident_mut();
        let store = Store::start(resident.host)
            .map_err(|error| unavailable(format!("cannot listen on {}: {error}", resident.host)))?;
        Ok(resident.store.insert(store).address().to_string())
    }

    fn start_operation(&mut self, operation: GroupOperation) -> Result<(), Error> {
        let command = match operation {
            GroupOperation::Connect { rank, size, store } => Command::Connect {
                generation: self.resident_mut().generation,
                rank,
                size,
                store,
            },
            GroupOperation::FindBadLink { rank, size, store } => Command::FindBadLink {
                generation: self.resident_mut().generation,
                rank,
                size,
                store,
            },
            GroupOperation::Reduce(holdings) => Command::Reduce {
                holdings: to_pairs(&holdings),
            },
            GroupOperation::GatherParameters(segments) => Command::Gather { segments },
        };
        self.resident_mut().may_be_reducing = false;
        self.send_command(&command)
    }

    fn wait_for_operation(&mut self, timeout: Duration) -> bool {
        let timeout = Timespec::try_from(timeout).ok();
        let mut sockets = [PollFd::new(self.process.stream(), PollFlags::IN)];
        loop {
            match poll(&mut sockets, timeout.as_ref()) {
                Err(rustix::io::Errno::INTR) => {}
                ready => return ready != Ok(0),
            }
        }
    }

    fn finish_operation(&mut self) -> Result<GroupOutcome, Error> {
        if !self.wait_for_operation(Duration::ZERO) {
            self.position = Position::Exited;
            self.process.kill()?;
            return Err(unavailable(
                "the program did not leave its process group within the hang limit, so it was killed",
            ));
        }
        let response = self.read_response()?;
        let shard_ms = response.metrics.get("shard_ms");
        self.resident_mut().device_time_per_shard =
            shard_ms.and_then(|ms| Duration::try_from_secs_f64(ms / 1000.0).ok());
        self.resident_mut().is_connected = response.status.error.is_none();
        match response.status.error {
            Some(reason) => Ok(GroupOutcome::Failed(reason)),
            None => split_payloads(&response.payload)
                .map(GroupOutcome::Done)
                .map_err(|error| invalid_message(&error)),
        }
    }

    fn has_partial_sums(&self) -> bool {
        let resident = self.resident.as_ref();
        resident.is_some_and(|own| own.has_partial_sums)
    }

    fn cancel_overlap(&mut self) -> Result<(), Error> {
        if std::mem::take(&mut self.resident_mut().may_be_reducing) {
            self.run_command(&Command::Cancel)?;
        }
        Ok(())
    }

    fn plan_contribution(&mut self, is_first: bool, overlap: Option<Holdings>) {
        let num_shards = self.num_shards;
        let world_size = self.world_size;
        let resident = self.resident_mut();
        if is_first {
            resident.num_summed_shards = 0;
        }
        resident.num_summed_shards += 1;
        resident.may_be_reducing = overlap.is_some();
        let usual_num_shards = num_shards.div_ceil(resident.max_ranks);
        let has_extra_shards =
            world_size < resident.max_ranks || resident.num_summed_shards > usual_num_shards;
        self.next_shard.has_extra_shards = has_extra_shards;
        self.next_shard.is_first = is_first;
        self.next_shard.overlap = overlap.as_ref().map(to_pairs);
    }

    fn device_time_per_shard(&self) -> Option<Duration> {
        self.resident.as_ref()?.device_time_per_shard
    }

    fn copy_to_host(&mut self) -> Result<(), Error> {
        if self.resident.as_ref().is_none_or(|own| own.is_on_host) {
            return Ok(());
        }
        if self.position == Position::Exited {
            return Err(lost_state());
        }
        self.run_command(&Command::CopyToHost)?;
        self.resident_mut().is_on_host = true;
        Ok(())
    }

    fn read_values(&mut self, range: Range<usize>) -> Result<Vec<Vec<f32>>, Error> {
        let piece = range.start..range.end.min(range.start + PIECE_LEN);
        let mut chunks = Vec::new();
        self.read_in_pieces(&[piece], |values| {
            chunks.extend(values.chunks(CHUNK_LEN).map(<[f32]>::to_vec));
        })?;
        Ok(chunks)
    }

    fn write_values(&mut self, offset: usize, values: &[f32]) -> Result<(), Error> {
        let mut upload = std::mem::take(&mut self.resident_mut().upload);
        if offset == 0 {
            self.begin_load();
            upload = Upload::default();
        }
        self.upload(&mut upload, offset, values)?;
        self.resident_mut().upload = upload;
        Ok(())
    }

    fn load_written_state(&mut self, progress: Progress) -> Result<(), Error> {
        let upload = std::mem::take(&mut self.resident_mut().upload);
        self.finish_upload(upload)?;
        self.adopt_state(progress)
    }

    fn use_host_copy(&mut self) -> Result<(), Error> {
        self.allocate_memory()?;
        self.run_command(&Command::UseHostCopy)?;
        self.resident = None;
        Ok(())
    }

    fn pause(&self) -> Option<u32> {
        match self.position {
            Position::Paused(number) => Some(number),
            _ => None,
        }
    }

    fn continue_update(&mut self, all_gather: AllGather<'_>) -> Result<(), Error> {
        match self.update(Reply::Continue, all_gather)? {
            Some(request) => self.check_step(&request, self.progress.step),
            None => Err(lost_state()),
        }
    }

    fn num_replicated_values(&self) -> usize {
        self.part_len(None)
    }

    fn replicated_values(&mut self) -> Result<Vec<f32>, Error> {
        self.copy_to_host()?;
        Ok(self.read_part(None))
    }
}
