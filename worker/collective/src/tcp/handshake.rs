//! The handshake that opens a connection between two ranks: its wire format and admission rules.
//!
//! The dialing rank answers the challenge ([`super::seal`]) with `Hello`. The other rank replies
//! with `Welcome` to accept it, or with `Refused` to reject a rank of the same job. An unknown
//! peer's connection is closed without a reply. Each message has the magic number `MSTRHAND`. The
//! body has this layout, with little-endian integers:
//!
//! | bytes | content |
//! |---|---|
//! | 0 | kind: 1 hello, 2 welcome, 3 refused |
//! | 1, 2 | hello only: zero-based indices of this stream and of the last stream |
//! | 3 | 0 |
//! | 4..12, 12..20 | history, generation |
//! | 20..24, 24..28, 28..32 | sender, receiver, world size |

use muster_cluster::{Generation, History, RankId};

use super::seal::{BODY_BYTES, Protocol};
use crate::frame::RejectReason;
use crate::membership::Membership;

pub(crate) const PROTOCOL: Protocol = Protocol {
    magic: *b"MSTRHAND",
    version: 2,
    context: "muster collective handshake v2",
};

/// The kind of a handshake message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Hello,
    Welcome,
    Refused,
}

/// A handshake message whose signature has been verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Handshake {
    pub(crate) kind: Kind,
    pub(crate) history: History,
    pub(crate) generation: Generation,
    pub(crate) from: RankId,
    pub(crate) to: RankId,
    pub(crate) size: u32,
    pub(crate) stream: u8,
    pub(crate) last_stream: u8,
}

impl Handshake {
    /// Creates a handshake from `membership`'s rank to the rank `to`.
    pub(crate) fn new(kind: Kind, membership: &Membership, to: RankId) -> Self {
        let Membership {
            history,
            generation,
            rank: from,
            size,
        } = *membership;
        Self {
            kind,
            history,
            generation,
            from,
            to,
            size,
            stream: 0,
            last_stream: 0,
        }
    }

    pub(crate) fn encode(&self) -> [u8; BODY_BYTES] {
        let mut body = [0; BODY_BYTES];
        body[0] = match self.kind {
            Kind::Hello => 1,
            Kind::Welcome => 2,
            Kind::Refused => 3,
        };
        body[1] = self.stream;
        body[2] = self.last_stream;
        body[4..12].copy_from_slice(&self.history.0.to_le_bytes());
        body[12..20].copy_from_slice(&self.generation.0.to_le_bytes());
        for (offset, number) in [(20, self.from.0), (24, self.to.0), (28, self.size)] {
            body[offset..offset + 4].copy_from_slice(&number.to_le_bytes());
        }
        body
    }

    pub(crate) fn decode(body: &[u8; BODY_BYTES]) -> Result<Self, RejectReason> {
        let u32_at = |offset: usize| {
            u32::from_le_bytes(
                body[offset..offset + 4]
                    .try_into()
                    .expect("the range has four bytes"),
            )
        };
        let u64_at = |offset: usize| {
            u64::from_le_bytes(
                body[offset..offset + 8]
                    .try_into()
                    .expect("the range has eight bytes"),
            )
        };
        let kind = match body[0..4] {
            [1, stream, last, 0] if stream <= last => Kind::Hello,
            [2, 0, 0, 0] => Kind::Welcome,
            [3, 0, 0, 0] => Kind::Refused,
            _ => return Err(RejectReason::Field),
        };
        Ok(Self {
            kind,
            history: History(u64_at(4)),
            generation: Generation(u64_at(12)),
            from: RankId(u32_at(20)),
            to: RankId(u32_at(24)),
            size: u32_at(28),
            stream: body[1],
            last_stream: body[2],
        })
    }

    /// Checks that the sender is in the same world as `membership` and is addressing this rank.
    pub(crate) fn validate(&self, membership: &Membership) -> Result<(), RejectReason> {
        match (self.history, self.generation).cmp(&(membership.history, membership.generation)) {
            std::cmp::Ordering::Less => return Err(RejectReason::Stale),
            std::cmp::Ordering::Greater => return Err(RejectReason::Unknown),
            std::cmp::Ordering::Equal => {}
        }
        if self.to != membership.rank || self.size != membership.size {
            return Err(RejectReason::Receiver);
        }
        let is_peer = self.from.0 < membership.size && self.from != membership.rank;
        if is_peer {
            Ok(())
        } else {
            Err(RejectReason::Sender)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn world(history: u64, generation: u64, rank: u32, size: u32) -> Membership {
        let history = History(history);
        let generation = Generation(generation);
        Membership {
            history,
            generation,
            rank: RankId(rank),
            size,
        }
    }

    fn hello() -> Handshake {
        Handshake::new(Kind::Hello, &world(1, 7, 0, 3), RankId(2))
    }

    #[test]
    fn body_has_the_documented_layout() {
        let words = [1u32, 1, 0, 7, 0, 0, 2, 3];
        let body = hello().encode();
        assert_eq!(body, words.map(u32::to_le_bytes).as_flattened());
        assert_eq!(Handshake::decode(&body), Ok(hello()));
    }

    #[test]
    fn only_ranks_of_the_same_world_are_admitted() {
        let hello = hello();
        assert_eq!(hello.validate(&world(1, 7, 2, 3)), Ok(()));
        assert_eq!(hello.validate(&world(1, 8, 2, 3)), Err(RejectReason::Stale));
        assert_eq!(hello.validate(&world(2, 1, 2, 3)), Err(RejectReason::Stale));
        assert_eq!(
            hello.validate(&world(1, 6, 2, 3)),
            Err(RejectReason::Unknown)
        );
        assert_eq!(
            hello.validate(&world(1, 7, 1, 3)),
            Err(RejectReason::Receiver)
        );
        assert_eq!(
            hello.validate(&world(1, 7, 2, 4)),
            Err(RejectReason::Receiver)
        );
        let from_unknown_rank = Handshake {
            from: RankId(3),
            ..hello
        };
        assert_eq!(
            from_unknown_rank.validate(&world(1, 7, 2, 3)),
            Err(RejectReason::Sender)
        );
    }
}
