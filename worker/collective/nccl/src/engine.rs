//! The NCCL transfer engine: a communicator, a dedicated stream, and an event after each transfer.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use muster_cluster::RankId;
use muster_collective::device::communicator_thread::{PollBackoff, StopFlag, TransferEngine};
use muster_collective::device::{DeviceTransportError, Transfer};

use super::communicator::Communicator;
use super::driver::{Context, Event, Stream};
use super::library::{Library, UniqueId};
use super::ordering::{self, Ordering};

/// The time that a stream may take to become idle after an abort. Collective kernels check the
/// abort flag continuously, and only the tail of a transfer is queued after them.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The engine state. Fields are dropped in declaration order, so the context must come after all
/// resources created in it.
pub(super) struct NcclEngine {
    communicator: Communicator,
    ordering: Box<dyn Ordering>,
    /// The events recorded after the incomplete transfers, oldest first.
    in_flight: VecDeque<Event>,
    spare_events: Vec<Event>,
    stream: Stream,
    num_completed: u64,
    _context: Context,
}

impl NcclEngine {
    /// Starts connecting to the other ranks, on the calling thread.
    pub(super) fn begin(
        library: &Library,
        id: UniqueId,
        rank: RankId,
        size: u32,
        ordinal: u32,
    ) -> Result<Self, DeviceTransportError> {
        let context = Context::new(ordinal)?;
        let stream = Stream::new()?;
        let ordering = ordering::for_context(&context)?;
        Ok(Self {
            communicator: Communicator::begin(library, id, rank, size)?,
            ordering,
            in_flight: VecDeque::new(),
            spare_events: Vec::new(),
            stream,
            num_completed: 0,
            _context: context,
        })
    }

    /// Counts the transfers whose events have completed, and keeps those events for reuse.
    fn reap_completed(&mut self) -> Result<(), DeviceTransportError> {
        while let Some(event) = self.in_flight.pop_front() {
            if !event.is_complete()? {
                self.in_flight.push_front(event);
                break;
            }
            self.spare_events.push(event);
            self.num_completed += 1;
        }
        Ok(())
    }

    /// Polls until `is_done` returns `true` or `stop` is set. Returns `false` if it was stopped.
    fn poll(
        &mut self,
        stop: &StopFlag,
        mut is_done: impl FnMut(&mut Self) -> Result<bool, DeviceTransportError>,
    ) -> Result<bool, DeviceTransportError> {
        let mut backoff = PollBackoff::default();
        while !is_done(self)? {
            if stop.is_set() {
                return Ok(false);
            }
            backoff.wait();
        }
        Ok(true)
    }
}

impl TransferEngine for NcclEngine {
    fn is_connected(&mut self) -> Result<bool, DeviceTransportError> {
        self.communicator.is_settled()
    }

    fn begin(&mut self, transfer: &Transfer, stop: &StopFlag) -> Result<(), DeviceTransportError> {
        if self.ordering.needs_idle() {
            let is_idle = self.poll(stop, |engine| {
                engine.communicator.is_settled()?;
                engine.reap_completed()?;
                Ok(engine.in_flight.is_empty())
            })?;
            if !is_idle {
                return Ok(());
            }
        }
        self.ordering.order(&self.stream)?;
        self.communicator.enqueue(transfer, self.stream.raw())?;
        // NCCL may still be connecting the two ends on a background thread, and enqueues its
        // kernels only afterwards.
        if self.poll(stop, |engine| engine.communicator.is_settled())? {
            let event = self.spare_events.pop().map_or_else(Event::new, Ok)?;
            event.record(&self.stream)?;
            self.in_flight.push_back(event);
        }
        Ok(())
    }

    fn num_completed(&mut self) -> Result<u64, DeviceTransportError> {
        self.communicator.is_settled()?;
        self.reap_completed()?;
        Ok(self.num_completed)
    }

    fn abort(self) -> bool {
        let Self {
            communicator,
            stream,
            in_flight,
            spare_events,
            ordering,
            _context: context,
            ..
        } = self;
        // If the abort fails, the stream never becomes idle, which the loop below detects.
        let _ = communicator.abort();
        let deadline = Instant::now() + IDLE_TIMEOUT;
        let mut backoff = PollBackoff::default();
        while !stream.is_idle() {
            if Instant::now() >= deadline {
                // Freeing these would block on the stream, and the process is about to exit anyway.
                std::mem::forget((stream, in_flight, spare_events, ordering, context));
                return false;
            }
            backoff.wait();
        }
        true
    }

    fn close(mut self, stop: &StopFlag, deadline: Instant) -> bool {
        let result = self.communicator.finalize();
        let is_done = result.and_then(|()| {
            let mut has_time = true;
            let is_settled = self.poll(stop, |engine| {
                has_time = Instant::now() < deadline;
                Ok(engine.communicator.is_settled()? || !has_time)
            })?;
            Ok(is_settled && has_time)
        });
        if is_done == Ok(true) {
            // All transfers have completed, so the result of this call does not matter.
            let _ = self.communicator.destroy();
            true
        } else {
            self.abort()
        }
    }
}
