//! The simulated clock and network: message delivery, timers, paused processes and cut links. The
//! simulated processes interpret the messages.

use std::collections::BTreeMap;

use muster_collective::frame::Frame;
use muster_proto::v1;
use muster_rank_engine::OutgoingPart;
use muster_rank_engine::applied_step::AppliedStep;
use muster_rank_engine::feed::Ask;

use super::rng::Rng;

mod datagrams;

pub(crate) use datagrams::{Datagram, DatagramFaults, Payload, seat_host};

/// Microseconds since the start of the run.
pub(crate) type Time = u64;

pub(crate) const MS: Time = 1_000;
pub(crate) const SECOND: Time = 1_000 * MS;

/// The silence after which a rank considers a peer lost.
pub(crate) const SILENCE_TIMEOUT: Time = SECOND;

/// One incarnation of a process. `life` distinguishes restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Node {
    /// A control plane member, identified by its member id.
    Coordinator {
        id: u64,
        life: u64,
    },
    Worker {
        host: u32,
        life: u64,
    },
    Rank {
        pid: u32,
    },
    /// The simulator itself, which runs faults, clients and the operator.
    Outside,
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
    End {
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
    /// A worker opens its bulk stream.
    Subscribe,
    /// The final message from a coordinator that is not the leader, with the leader's seat if
    /// known.
    NotLeading(Option<u32>),
    Record(v1::StepRecord),
    Ack(v1::RecordAck),
    /// A rank process connects to its worker.
    RankHello {
        key: v1::RankKey,
        is_bulk: bool,
    },
    FromRank(v1::RankReport),
    ToRank(v1::to_rank::Message),
    /// A rank connects to a peer in its world.
    Dial {
        history: u64,
        generation: u64,
        from: u32,
    },
    Welcome,
    Refused,
    Frame(Frame),
    /// A standby connects to a rank in order to follow its steps.
    FeedHello,
    FeedWelcome,
    FeedAsk(Ask),
    FeedPart(OutgoingPart),
    FeedStep(AppliedStep),
    FeedLevel {
        step: u64,
    },
    FeedRefused(Ask),
}

#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Timer {
    // Coordinator timers.
    Tick,
    StoreSynced,
    SnapshotWritten,
    SnapshotStored,
    SnapshotLate(u64),
    // Worker timers.
    Heartbeat,
    Connect,
    Spawned(v1::RankKey),
    Ended { key: v1::RankKey, reason: String },
    // Rank timers.
    Boot,
    Work(u64),
    Dial { generation: u64, rank: u32 },
    Call(u64),
    Arrived,
    Silence(StreamId),
    // Simulator timers.
    InjectFault,
    StopFaults,
    Resume(Node),
    Restart(Node),
    Ask(u64),
    Kill(Node),
    Later(Later),
    // Control plane timers.
    InjectGroupFault,
    Operate,
    Read,
}

/// A follow-up request, sent some time after an earlier one.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Later {
    Submit,
    Undrain(u32),
    Rescale,
}

/// The message latency of a stream in microseconds, as a usual range and a rare, slower range.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Latency {
    pub(crate) usual: (Time, Time),
    pub(crate) rare: (Time, Time),
}

pub(crate) const BETWEEN_RANKS: Latency = Latency {
    usual: (50, MS),
    rare: (MS, 60 * MS),
};
/// The latency of the few links between ranks that are slow.
pub(crate) const BETWEEN_RANKS_SLOW: Latency = Latency {
    usual: (MS, 25 * MS),
    rare: (20 * MS, 150 * MS),
};
pub(crate) const TO_COORDINATOR: Latency = Latency {
    usual: (100, 5 * MS),
    rare: (5 * MS, 200 * MS),
};
pub(crate) const WITHIN_HOST: Latency = Latency {
    usual: (20, 2 * MS),
    rare: (2 * MS, 50 * MS),
};

#[derive(Debug)]
struct Stream {
    ends: [Node; 2],
    /// The hosts of the two ends, if cutting the link between them affects the stream.
    hosts: Option<[u32; 2]>,
    latency: Latency,
    /// Whether the stream connects two ranks, which detect each other's silence.
    is_watched: bool,
    /// For each end, the arrival time of the last message that it sent.
    last: [Time; 2],
    /// For each end, whether it has closed the stream.
    has_ended: [bool; 2],
    /// The time at which one end's machine crashed. The other end is not notified.
    vanished: Option<Time>,
}

#[derive(Debug)]
struct Pause {
    since: Time,
    backlog: Vec<Event>,
}

#[derive(Clone, Copy, Debug)]
struct Cut {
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
    /// Cut links, keyed by sending host and receiving host.
    cuts: BTreeMap<[u32; 2], Cut>,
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
            cuts: BTreeMap::new(),
            datagram_faults: DatagramFaults::default(),
        }
    }

    fn put(&mut self, at: Time, node: Node, event: Event) {
        self.num_scheduled += 1;
        self.queue.insert((at, self.num_scheduled), (node, event));
    }

    pub(crate) fn timer(&mut self, node: Node, after: Time, timer: Timer) {
        self.put(self.now + after, node, Event::Timer(timer));
    }

    /// Schedules a timer after a random delay in `range`.
    pub(crate) fn timer_between(&mut self, node: Node, range: (Time, Time), timer: Timer) {
        let after = self.rng.between(range.0, range.1);
        self.timer(node, after, timer);
    }

    /// Returns the next event and its target process. Events for paused processes are set aside.
    pub(crate) fn next(&mut self) -> Option<(Node, Event)> {
        loop {
            let ((at, _), (node, event)) = self.queue.pop_first()?;
            self.now = at;
            match self.paused.get_mut(&node) {
                Some(pause) => pause.backlog.push(event),
                None => return Some((node, event)),
            }
        }
    }

    /// Opens a stream between two processes.
    pub(crate) fn open(
        &mut self,
        ends: [Node; 2],
        hosts: Option<[u32; 2]>,
        latency: Latency,
    ) -> StreamId {
        self.num_streams += 1;
        let id = StreamId(self.num_streams);
        let stream = Stream {
            ends,
            hosts: hosts.filter(|[one, other]| one != other).map(sorted),
            is_watched: matches!(ends, [Node::Rank { .. }, Node::Rank { .. }]),
            latency,
            last: [self.now; 2],
            has_ended: [false; 2],
            vanished: None,
        };
        self.streams.insert(id, stream);
        id
    }

    fn delay(&mut self, latency: Latency) -> Time {
        let is_rare = self.rng.chance(3);
        let (low, high) = if is_rare { latency.rare } else { latency.usual };
        self.rng.between(low, high)
    }

    fn transmit(&mut self, from: Node, id: StreamId, event: Event) {
        let Some(stream) = self.streams.get(&id) else {
            return;
        };
        let side = usize::from(stream.ends[1] == from);
        if stream.has_ended[side] {
            return;
        }
        let (to, latency, last) = (stream.ends[1 - side], stream.latency, stream.last[side]);
        let cut = stream.hosts.and_then(|hosts| self.cut(hosts));
        let base = cut.map_or(self.now, |cut| cut.until);
        let at = (base + self.delay(latency)).max(last + 1);
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.last[side] = at;
            stream.has_ended[side] = matches!(event, Event::End { .. });
            if stream.has_ended == [true; 2] {
                self.streams.remove(&id);
            }
        }
        self.put(at, to, event);
    }

    pub(crate) fn send(&mut self, from: Node, stream: StreamId, message: Message) {
        self.transmit(from, stream, Event::Message { stream, message });
    }

    /// Closes one end of a stream.
    pub(crate) fn close(&mut self, from: Node, stream: StreamId) {
        self.transmit(from, stream, Event::End { stream });
    }

    /// Handles a process exit. Its streams close, and its last messages may be lost.
    pub(crate) fn die(&mut self, node: Node) {
        self.paused.remove(&node);
        for id in self.streams_of(node) {
            self.drop_last_messages(id, node);
            self.close(node, id);
            self.streams.remove(&id);
        }
    }

    /// Handles the crash of a process's machine. The other ends of its streams are not notified.
    pub(crate) fn vanish(&mut self, node: Node) {
        self.paused.remove(&node);
        let now = self.now;
        for id in self.streams_of(node) {
            self.drop_last_messages(id, node);
            if let Some(stream) = self.streams.get_mut(&id) {
                stream.vanished.get_or_insert(now);
            }
            self.watch_for_silence(id);
        }
    }

    /// Breaks a stream. Messages in flight may be lost, and both ends are notified.
    pub(crate) fn break_stream(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get(&id) else {
            return;
        };
        for end in stream.ends {
            self.drop_last_messages(id, end);
            self.close(end, id);
        }
        self.streams.remove(&id);
    }

    fn streams_of(&self, node: Node) -> Vec<StreamId> {
        let all = self.streams.iter();
        let mine = all.filter(|(_, stream)| stream.ends.contains(&node));
        mine.map(|(id, _)| *id).collect()
    }

    /// Drops a random suffix of the messages that `from` has in flight.
    fn drop_last_messages(&mut self, id: StreamId, from: Node) {
        let in_flight = self.queue.iter().filter(|(_, (to, event))| {
            let is_on_stream = matches!(event, Event::Message { stream, .. } if *stream == id);
            is_on_stream && *to != from
        });
        let in_flight: Vec<(Time, u64)> = in_flight.map(|(at, _)| *at).collect();
        let num_kept = self.rng.below(in_flight.len() as u64 + 1);
        for at in in_flight
            .iter()
            .skip(usize::try_from(num_kept).unwrap_or_default())
        {
            self.queue.remove(at);
        }
    }

    /// Pauses a process. The caller must handle [`Timer::Resume`].
    pub(crate) fn pause(&mut self, node: Node, length: Time) {
        if self.paused.contains_key(&node) {
            return;
        }
        let since = self.now;
        let backlog = Vec::new();
        self.paused.insert(node, Pause { since, backlog });
        self.timer(Node::Outside, length, Timer::Resume(node));
        for id in self.streams_of(node) {
            self.watch_for_silence(id);
        }
    }

    /// Resumes a process and delivers the events that arrived while it was paused.
    pub(crate) fn resume(&mut self, node: Node) {
        let Some(pause) = self.paused.remove(&node) else {
            return;
        };
        // A process that was itself paused does not treat its peers as silent. A coordinator
        // handles disk and clock events before stream messages.
        let rank = |event: &Event| match event {
            Event::Timer(Timer::StoreSynced | Timer::SnapshotWritten) => 0,
            Event::Datagram(_) => 1,
            Event::Timer(Timer::Tick) => 2,
            _ => 3,
        };
        let mut backlog = pause.backlog;
        backlog.retain(|event| !matches!(event, Event::Timer(Timer::Silence(_))));
        backlog.sort_by_key(rank);
        // The backlog is older, so it precedes all other events at the current time.
        let later = self.queue.split_off(&(self.now + 1, 0));
        let same = std::mem::replace(&mut self.queue, later);
        for event in backlog {
            self.put(self.now, node, event);
        }
        for (to, event) in same.into_values() {
            self.put(self.now, to, event);
        }
        for id in self.streams_of(node) {
            self.watch_for_silence(id);
        }
    }

    pub(crate) fn is_paused(&self, node: Node) -> bool {
        self.paused.contains_key(&node)
    }

    /// Blocks traffic between two hosts in both directions for `length`.
    pub(crate) fn cut_link(&mut self, hosts: [u32; 2], length: Time) {
        let hosts = sorted(hosts);
        let [one, other] = hosts;
        self.cut_way([one, other], length);
        self.cut_way([other, one], length);
        let all = self.streams.iter();
        let across = all.filter(|(_, stream)| stream.hosts == Some(hosts));
        for id in across.map(|(id, _)| *id).collect::<Vec<_>>() {
            self.watch_for_silence(id);
        }
    }

    /// Blocks traffic from the first host to the second for `length`.
    pub(crate) fn cut_way(&mut self, way: [u32; 2], length: Time) {
        let cut = Cut {
            since: self.now,
            until: self.now + length,
        };
        self.cuts.insert(way, cut);
    }

    /// Returns the active cut between two hosts. A cut in either direction blocks a stream.
    fn cut(&self, [one, other]: [u32; 2]) -> Option<Cut> {
        let ways = [[one, other], [other, one]];
        let cuts = ways.into_iter().filter_map(|way| self.cuts.get(&way));
        cuts.filter(|cut| cut.until > self.now)
            .max_by_key(|cut| cut.until)
            .copied()
    }

    /// Whether the link between two hosts is cut, so that no connection can be opened.
    pub(crate) fn is_cut(&self, hosts: [u32; 2]) -> bool {
        self.cut(hosts).is_some()
    }

    /// Returns the time for which `listener` has received nothing from the other end of a stream.
    pub(crate) fn silence(&self, id: StreamId, listener: Node) -> Time {
        let Some(stream) = self.streams.get(&id) else {
            return 0;
        };
        let peer = stream.ends[usize::from(stream.ends[0] == listener)];
        let paused = self.paused.get(&peer).map(|pause| pause.since);
        let cut = stream.hosts.and_then(|hosts| self.cut(hosts));
        let since = [paused, cut.map(|cut| cut.since), stream.vanished];
        let first = since.into_iter().flatten().min();
        first.map_or(0, |first| self.now - first)
    }

    /// Schedules a silence check at both ends of a stream between ranks, if the stream is blocked.
    pub(crate) fn watch_for_silence(&mut self, id: StreamId) {
        let Some(stream) = self.streams.get(&id).filter(|stream| stream.is_watched) else {
            return;
        };
        let is_cut = stream.hosts.and_then(|hosts| self.cut(hosts)).is_some();
        let is_paused = stream.ends.iter().any(|end| self.paused.contains_key(end));
        if is_cut || is_paused || stream.vanished.is_some() {
            for end in stream.ends {
                self.timer_between(
                    end,
                    (SILENCE_TIMEOUT, SILENCE_TIMEOUT + SILENCE_TIMEOUT / 4),
                    Timer::Silence(id),
                );
            }
        }
    }
}

fn sorted([one, other]: [u32; 2]) -> [u32; 2] {
    [one.min(other), one.max(other)]
}
