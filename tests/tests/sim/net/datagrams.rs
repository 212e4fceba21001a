//! Datagrams between coordinators. They can be lost, delayed, duplicated and reordered, all of
//! which the consensus layer must tolerate. A slot is a numbered machine that runs one coordinator.

use muster_proto::event::Event as JobEvent;
use muster_proto::v1;

use super::{Event, MS, Net, Node, SECOND, Time};

/// Host numbers from this value upward denote coordinator slots.
const FIRST_SLOT_HOST: u32 = 1_000;

/// Returns the host number of a slot, used to partition its network links.
pub(crate) fn slot_host(slot: u32) -> u32 {
    FIRST_SLOT_HOST + slot
}

/// A message from one coordinator to another.
#[derive(Clone, Debug)]
pub(crate) struct Datagram {
    pub(crate) from: Node,
    /// The handshake of the connection that would carry this message in a real cluster.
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
    /// No process is listening at the receiver's slot.
    Unreachable,
    /// The receiver refuses the sender. If `is_final` is set, the sender must exit.
    Refused { reason: String, is_final: bool },
}

/// The percentages of datagrams that are lost, duplicated or delayed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DatagramFaults {
    pub(crate) loss_percent: u64,
    pub(crate) duplicate_percent: u64,
    pub(crate) delay_percent: u64,
}

impl Net {
    /// Sends a datagram from `slots[0]` to the process `to` at `slots[1]`.
    pub(crate) fn send_datagram(&mut self, slots: [u32; 2], to: Node, datagram: &Datagram) {
        let link = slots.map(slot_host);
        let DatagramFaults {
            loss_percent,
            duplicate_percent,
            delay_percent,
        } = self.datagram_faults;
        let num_copies = if self.rng.chance(duplicate_percent) {
            2
        } else {
            1
        };
        for _ in 0..num_copies {
            let is_partitioned = self
                .partitions
                .get(&link)
                .is_some_and(|partition| partition.until > self.now);
            if is_partitioned || self.rng.chance(loss_percent) {
                continue;
            }
            let delay: Time = if self.rng.chance(delay_percent) {
                self.rng.between(5 * MS, SECOND)
            } else {
                self.rng.between(50, 4 * MS)
            };
            let event = Event::Datagram(Box::new(datagram.clone()));
            self.schedule(self.now + delay, to, event);
        }
    }
}
