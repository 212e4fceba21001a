//! Datagrams between coordinators. They can be lost, delayed, duplicated and reordered, all of
//! which the consensus layer must tolerate.

use muster_proto::event::Event as JobEvent;
use muster_proto::v1;

use super::{Event, MS, Net, Node, SECOND, Time};

/// Host numbers from this value upward denote coordinator seats.
const FIRST_SEAT: u32 = 1_000;

/// Returns the host number of a seat, used to cut its network links.
pub(crate) fn seat_host(seat: u32) -> u32 {
    FIRST_SEAT + seat
}

/// A message from one coordinator to another.
#[derive(Clone, Debug)]
pub(crate) struct Datagram {
    pub(crate) from: Node,
    /// The hello of the connection that would carry this message in a real cluster.
    pub(crate) hello: v1::PeerHello,
    pub(crate) payload: Payload,
}

#[derive(Clone, Debug)]
pub(crate) enum Payload {
    /// A consensus message.
    Message(Vec<u8>),
    /// A snapshot file, the events that it covers, and the consensus message that announces it.
    Snapshot {
        index: u64,
        file: Vec<u8>,
        events: Vec<(JobEvent, String)>,
        bytes: Vec<u8>,
    },
    /// The reply to a snapshot, reporting whether it was stored.
    SnapshotStored { index: u64, is_stored: bool },
    /// No process is listening at the receiver's seat.
    Unreachable,
    /// The receiver refuses the sender. If `is_final` is set, the sender must exit.
    Refused { reason: String, is_final: bool },
}

/// The percentages of datagrams that are lost, duplicated or delayed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DatagramFaults {
    pub(crate) lost: u64,
    pub(crate) duplicated: u64,
    pub(crate) late: u64,
}

impl Net {
    /// Sends a datagram from the first seat to the process `to` at the second.
    pub(crate) fn send_datagram(&mut self, seats: [u32; 2], to: Node, datagram: &Datagram) {
        let way = seats.map(seat_host);
        let DatagramFaults {
            lost,
            duplicated,
            late,
        } = self.datagram_faults;
        let num = if self.rng.chance(duplicated) { 2 } else { 1 };
        for _ in 0..num {
            let is_cut = self.cuts.get(&way).is_some_and(|cut| cut.until > self.now);
            if is_cut || self.rng.chance(lost) {
                continue;
            }
            let delay: Time = if self.rng.chance(late) {
                self.rng.between(5 * MS, SECOND)
            } else {
                self.rng.between(50, 4 * MS)
            };
            let event = Event::Datagram(Box::new(datagram.clone()));
            self.put(self.now + delay, to, event);
        }
    }
}
