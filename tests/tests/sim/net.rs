//! The simulated clock and network: message delivery, timers, paused processes and partitions.
//! The simulated processes interpret the messages.

use std::collections::BTreeMap;

use muster_collective::frame::Frame;
use muster_proto::v1;
use muster_rank_engine::OutgoingPart;
use muster_rank_engine::applied_step::AppliedStep;
use muster_rank_engine::feed::FeedRequest;

use super::rng::Rng;

mod datagrams;

pub(crate) use datagrams::{Datagram, DatagramFaults, Payload, slot_host};

/// Microseconds since the start of the run.
pub(crate) type Time = u64;

pub(crate) const MS: Time = 1_000;
pub(crate) const SECOND: Time = 1_000 * MS;

/// The time without a message after which a rank considers a peer lost.
pub(crate) const SILENCE_TIMEOUT: Time = SECOND;

/// A simulated process. `incarnation` distinguishes restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Node {
    /// A control plane member, identified by its member id.
    Coordinator {
        id: u64,
        incarnation: u64,
    },
    Worker {
        host: u32,
        incarnation: u64,
    },
    Rank {
        pid: u32,
    },
    /// The simulator itself, which runs faults, clients and the operator.
    Simulator,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamId(pub(crate) u64);

#[derive(Clone, Debug)]
pub(crate) enum Event {
    Message {
        stream: StreamId,
        message: Message,
    },
    /// The other end of the stream closed it or exited.
    StreamClosed {
        stream: StreamId,
    },
    /// A datagram from another coordinator.
    Datagram(Box<Datagram>),
    Timer(Timer),
}

#[derive(Clone, Debug)]
pub(crate) enum Message {
    FromWorker(v1::from_worker::Message),
    ToWorker(v1::to_worker::Message),
    /// A worker opens its bulk stream, which carries step records.
    Subscribe,
    /// The final message from a coordinator that is not the leader, with the leader's slot
    /// (machine number) if known.
    NotLeader(Option<u32>),
    Record(v1::StepRecord),
    Ack(v1::RecordAck),
    /// A rank process connects to its worker.
    RankHello {
        key: v1::RankKey,
        is_bulk: bool,
    },
    FromRank(v1::RankReport),
    ToRank(v1::to_rank::Message),
    /// A rank connects to another rank of its job.
    Dial {
        history: u64,
        generation: u64,
        from: u32,
    },
    Welcome,
    Refused,
    Frame(Frame),
    /// A standby connects to a rank in order to replicate its state.
    FeedHello,
    FeedWelcome,
    FeedRequested(FeedRequest),
    FeedPart(OutgoingPart),
    FeedStep(AppliedStep),
    FeedCaughtUp {
        step: u64,
    },
    FeedRefused(FeedRequest),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Timer {
    // Coordinator timers.
    Tick,
    StoreSynced,
    SnapshotWritten,
    SnapshotStored,
    SnapshotTimeout(u64),
    // Worker timers.
    Heartbeat,
    Connect,
    Spawned(v1::RankKey),
    ProcessExited { key: v1::RankKey, reason: String },
    // Rank timers.
    Boot,
    TaskWakeup(u64),
    Dial { generation: u64, rank: u32 },
    ReconnectFeed(u64),
    StepReceived,
    Silence(StreamId),
    Program,
    Leave,
    // Simulator timers.
    InjectFault,
    StopFaults,
    Resume(Node),
    Restart(Node),
    SendRequest(u64),
    Kill(Node),
    FollowUp(FollowUp),
    PollQueue,
    // Control plane timers.
    InjectGroupFault,
    OperatorStep,
    Read,
}

/// A follow-up request, sent some time after an earlier one.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum FollowUp {
    Submit,
    Undrain(u32),
    Rescale,
}

/// The message latency of a stream in microseconds, as a usual range and a rare, slower range.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Latency {
    pub(crate) typical: (Time, Time),
    pub(crate) tail: (Time, Time),
}

pub(crate) const RANK_LATENCY: Latency = Latency {
    typical: (50, MS),
    tail: (MS, 60 * MS),
};
/// The latency of the few links between ranks that are slow.
pub(crate) const SLOW_RANK_LATENCY: Latency = Latency {
    typical: (MS, 25 * MS),
    tail: (20 * MS, 150 * MS),
};
pub(crate) const COORDINATOR_LATENCY: Latency = Latency {
    typical: (100, 5 * MS),
    tail: (5 * MS, 200 * MS),
};
pub(crate) const LOCAL_LATENCY: Latency = Latency {
    typical: (20, 2 * MS),
    tail: (2 * MS, 50 * MS),
};

#[derive(Debug)]
struct Stream {
    endpoints: [Node; 2],
    /// The hosts of the two ends, if a partition between them affects the stream.
    hosts: Option<[u32; 2]>,
    latency: Latency,
    /// Whether the stream connects two ranks, which monitor each other for timeouts.
    is_watched: bool,
    /// For each end, the arrival time of the last message that it sent.
    last_arrival: [Time; 2],
    /// For each end, whether it has closed the stream.
    is_closed: [bool; 2],
    /// The time at which one end's machine crashed. The other end is not notified.
    crashed_at: Option<Time>,
}

#[derive(Debug)]
struct Pause {
    since: Time,
    backlog: Vec<Event>,
}

#[derive(Clone, Copy, Debug)]
struct LinkPartition {
    since: Time,
    until: Time,
}

#[derive(Debug)]
pub(crate) struct Net {
    pub(crate) now: Time,
    pub(crate) rng: Rng,
    queue: BTreeMap<(Time, u64), (Node, Event)>,
    num_scheduled: u64,
    streams: BTreeMap<StreamId, Stream>,
    num_streams: u64,
    paused: BTreeMap<Node, Pause>,
    /// Partitioned links, keyed by sending host and receiving host.
    partitions: BTreeMap<[u32; 2], LinkPartition>,
    pub(crate) datagram_faults: DatagramFaults,
}

impl Net {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            now: 0,
            rng: Rng::new(seed),
            queue: BTreeMap::new(),
            num_scheduled: 0,
            streams: BTreeMap::new(),
            num_streams: 0,
            paused: BTreeMap::new(),
            partitions: BTreeMap::new(),
            datagram_faults: DatagramFaults::default(),
        }
    }

    fn schedule(&mut self, time: Time, node: Node, event: Event) {
        self.num_scheduled += 1;
        self.queue.insert((time, self.num_scheduled), (node, event));
    }

    pub(crate) fn set_timer(&mut self, node: Node, delay: Time, timer: Timer) {
        self.schedule(self.now + delay, node, Event::Timer(timer));
    }

    /// Schedules a timer after a random delay in `range`.
    pub(crate) fn set_random_timer(&mut self, node: Node, range: (Time, Time), timer: Timer) {
        let delay = self.rng.between(range.0, range.1);
        self.set_timer(node, delay, timer);
    }

    /// Returns the next event and its target process. Events for paused processes are set aside.
    pub(crate) fn next_event(&mut self) -> Option<(Node, Event)> {
        loop {
            let ((time, _), (node, event)) = self.queue.pop_first()?;
            self.now = time;
            match self.paused.get_mut(&node) {
                Some(pause) => pause.backlog.push(event),
                None => return Some((node, event)),
            }
        }
    }

    /// Opens a stream between two processes.
    pub(crate) fn open(
        &mut self,
        endpoints: [Node; 2],
        hosts: Option<[u32; 2]>,
        latency: Latency,
    ) -> StreamId {
        self.num_streams += 1;
        let id = StreamId(self.num_streams);
        let stream = Stream {
            endpoints,
            hosts: hosts.filter(|[first, second]| first != second).map(sorted),
            is_watched: matches!(endpoints, [Node::Rank { .. }, Node::Rank { .. }]),
            latency,
            last_arrival: [self.now; 2],
            is_closed: [false; 2],
            crashed_at: None,
        };
        self.streams.insert(id, stream);
        id
    }

    fn sample_delay(&mut self, latency: Latency) -> Time {
        let is_tail = self.rng.chance(3);
        let (low, high) = if is_tail {
            latency.tail
        } else {
            latency.typical
        };
        self.rng.between(low, high)
    }

    fn transmit(&mut self, from: Node, id: StreamId, event: Event) {
        let Some(stream) = self.streams.get(&id) else {
            return;
        };
        let side = usize::from(stream.endpoints[1] == from);
        if stream.is_closed[side] {
            return;
        }
        let to = stream.endpoints[1 - side];
        let latency = stream.latency;
        let last_arrival = stream.last_arrival[side];
        let partition = stream.hosts.and_then(|hosts| self.active_partition(hosts));
        let base = partition.map_or(self.now, |partition| partition.until);
        let time = (base + self.sample_delay(latency)).max(last_arrival + 1);
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.last_arrival[side] = time;
            stream.is_closed[side] = matches!(event, Event::StreamClosed { .. });
            if stream.is_closed == [true; 2] {
                self.streams.remove(&id);
            }
        }
        self.schedule(time, to, event);
    }

    pub(crate) fn send(&mut self, from: Node, stream: StreamId, message: Message) {
        self.transmit(from, stream, Event::Message { stream, message });
    }

    /// Closes one end of a stream.
    pub(crate) fn close(&mut self, from: Node, stream: StreamId) {
        self.transmit(from, stream, Event::StreamClosed { stream });
    }

    /// Handles a process exit. Its streams close, and its last messages may be lost.
    pub(crate) fn on_process_exit(&mut self, node: Node) {
        self.paused.remove(&node);
        for id in self.streams_of(node) {
            self.drop_last_messages(id, node);
            self.close(node, id);
            self.streams.remove(&id);
        }
    }

    /// Handles the crash of a process's machine. The other ends of its streams are not notified.
    pub(crate) fn on_machine_crash(&mut self, node: Node) {
        self.paused.remove(&node);
        let now = self.now;
        for id in self.streams_of(node) {
            self.drop_last_messages(id, node);
            if let Some(stream) = self.streams.get_mut(&id) {
                stream.crashed_at.get_or_insert(now);
            }
            self.watch_for_silence(id);
        }
    }

    /// Breaks a stream. Messages in flight may be lost, and both ends are notified.
    pub(crate) fn break_stream(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get(&id) else {
            return;
        };
        for endpoint in stream.endpoints {
            self.drop_last_messages(id, endpoint);
            self.close(endpoint, id);
        }
        self.streams.remove(&id);
    }

    fn streams_of(&self, node: Node) -> Vec<StreamId> {
        let streams = self.streams.iter();
        let attached = streams.filter(|(_, stream)| stream.endpoints.contains(&node));
        attached.map(|(id, _)| *id).collect()
    }

    /// Drops a random suffix of the messages that `from` has in flight.
    fn drop_last_messages(&mut self, id: StreamId, from: Node) {
        let in_flight = self.queue.iter().filter(|(_, (to, event))| {
            let is_on_stream = matches!(event, Event::Message { stream, .. } if *stream == id);
            is_on_stream && *to != from
        });
        let in_flight: Vec<(Time, u64)> = in_flight.map(|(key, _)| *key).collect();
        let num_delivered = self.rng.below(in_flight.len() as u64 + 1);
        for key in in_flight
            .iter()
            .skip(usize::try_from(num_delivered).unwrap_or_default())
        {
            self.queue.remove(key);
        }
    }

    /// Pauses a process. The caller must handle [`Timer::Resume`].
    pub(crate) fn pause(&mut self, node: Node, duration: Time) {
        if self.paused.contains_key(&node) {
            return;
        }
        let since = self.now;
        let backlog = Vec::new();
        self.paused.insert(node, Pause { since, backlog });
        self.set_timer(Node::Simulator, duration, Timer::Resume(node));
        for id in self.streams_of(node) {
            self.watch_for_silence(id);
        }
    }

    /// Resumes a process and delivers the events that arrived while it was paused.
    pub(crate) fn resume(&mut self, node: Node) {
        let Some(pause) = self.paused.remove(&node) else {
            return;
        };
        // A process that was itself paused does not time out its peers. A coordinator handles disk
        // and clock events before stream messages.
        let priority = |event: &Event| match event {
            Event::Timer(Timer::StoreSynced | Timer::SnapshotWritten) => 0,
            Event::Datagram(_) => 1,
            Event::Timer(Timer::Tick) => 2,
            _ => 3,
        };
        let mut backlog = pause.backlog;
        backlog.retain(|event| !matches!(event, Event::Timer(Timer::Silence(_))));
        backlog.sort_by_key(priority);
        // The backlog is older, so it precedes all other events at the current time.
        let later = self.queue.split_off(&(self.now + 1, 0));
        let due_now = std::mem::replace(&mut self.queue, later);
        for event in backlog {
            self.schedule(self.now, node, event);
        }
        for (to, event) in due_now.into_values() {
            self.schedule(self.now, to, event);
        }
        for id in self.streams_of(node) {
            self.watch_for_silence(id);
        }
    }

    pub(crate) fn is_paused(&self, node: Node) -> bool {
        self.paused.contains_key(&node)
    }

    /// Blocks traffic between two hosts in both directions for `duration`.
    pub(crate) fn partition_link(&mut self, hosts: [u32; 2], duration: Time) {
        let hosts = sorted(hosts);
        let [first, second] = hosts;
        self.partition_one_way([first, second], duration);
        self.partition_one_way([second, first], duration);
        let streams = self.streams.iter();
        let affected = streams.filter(|(_, stream)| stream.hosts == Some(hosts));
        for id in affected.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.watch_for_silence(id);
        }
    }

    /// Blocks traffic from the first host to the second for `duration`.
    pub(crate) fn partition_one_way(&mut self, link: [u32; 2], duration: Time) {
        let partition = LinkPartition {
            since: self.now,
            until: self.now + duration,
        };
        self.partitions.insert(link, partition);
    }

    /// Returns the active partition between two hosts. A partition in either direction blocks a
    /// stream.
    fn active_partition(&self, [first, second]: [u32; 2]) -> Option<LinkPartition> {
        let links = [[first, second], [second, first]];
        let partitions = links
            .into_iter()
            .filter_map(|link| self.partitions.get(&link));
        partitions
            .filter(|partition| partition.until > self.now)
            .max_by_key(|partition| partition.until)
            .copied()
    }

    /// Whether two hosts are partitioned, so that no connection can be opened.
    pub(crate) fn is_partitioned(&self, hosts: [u32; 2]) -> bool {
        self.active_partition(hosts).is_some()
    }

    /// Returns how long `listener` has received nothing from the other end of a stream.
    pub(crate) fn silence_duration(&self, id: StreamId, listener: Node) -> Time {
        let Some(stream) = self.streams.get(&id) else {
            return 0;
        };
        let peer = stream.endpoints[usize::from(stream.endpoints[0] == listener)];
        let paused = self.paused.get(&peer).map(|pause| pause.since);
        let partition = stream.hosts.and_then(|hosts| self.active_partition(hosts));
        let since = [
            paused,
            partition.map(|partition| partition.since),
            stream.crashed_at,
        ];
        let first = since.into_iter().flatten().min();
        first.map_or(0, |first| self.now - first)
    }

    /// Schedules a timeout check at both ends of a stream between ranks, if the stream is blocked.
    pub(crate) fn watch_for_silence(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get(&id).filter(|stream| stream.is_watched) else {
            return;
        };
        let is_partitioned = stream
            .hosts
            .and_then(|hosts| self.active_partition(hosts))
            .is_some();
        let is_paused = stream
            .endpoints
            .iter()
            .any(|endpoint| self.paused.contains_key(endpoint));
        if is_partitioned || is_paused || stream.crashed_at.is_some() {
            for endpoint in stream.endpoints {
                self.set_random_timer(
                    endpoint,
                    (SILENCE_TIMEOUT, SILENCE_TIMEOUT + SILENCE_TIMEOUT / 4),
                    Timer::Silence(id),
                );
            }
        }
    }
}

fn sorted([first, second]: [u32; 2]) -> [u32; 2] {
    [first.min(second), first.max(second)]
}
