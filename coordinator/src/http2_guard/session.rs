//! The state of a connection to a secure coordinator, and the limit on connections that have not
//! identified themselves.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use muster_security::{Digest, PeerCertificate};
use tokio_util::sync::CancellationToken;

/// The protection of a connection.
#[derive(Debug)]
pub(crate) enum Channel {
    Plaintext,
    /// TLS, with the client's certificate if it presented one.
    Tls(Option<Arc<PeerCertificate>>),
}

/// A connection to a secure coordinator.
#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) channel: Channel,
    /// The hash of the token that the connection's calls carry, if any. The first call sets it.
    pub(crate) token: OnceLock<Option<Digest>>,
    /// Cancelling this token closes the connection. It is also cancelled when the connection ends.
    pub(crate) closed: CancellationToken,
    slot: Mutex<Option<Slot>>,
}

impl Session {
    pub(super) fn new(channel: Channel, slot: Slot) -> Self {
        Self {
            channel,
            token: OnceLock::new(),
            closed: slot.closed.clone(),
            slot: Mutex::new(Some(slot)),
        }
    }

    /// Ends the connection's probation. Returns false if it has already ended.
    pub(crate) fn admit(&self) -> bool {
        lock(&self.slot).take().is_some()
    }
}

/// The connections that have not made an authorized call yet. When there are too many, the oldest
/// one from the address that has the most is closed. A flood therefore displaces its own
/// connections, and cannot use up the file descriptors.
#[derive(Clone, Debug)]
pub(super) struct Probation(Arc<Mutex<Pending>>);

#[derive(Debug)]
struct Pending {
    by_address: BTreeMap<IpAddr, BTreeMap<u64, CancellationToken>>,
    len: usize,
    capacity: usize,
    next_id: u64,
}

/// One connection's place in [`Probation`]. Dropping it frees the place.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) closed: CancellationToken,
    probation: Probation,
    address: IpAddr,
    id: u64,
}

impl Probation {
    pub(super) fn new(capacity: usize) -> Self {
        Self(Arc::new(Mutex::new(Pending {
            by_address: BTreeMap::new(),
            len: 0,
            capacity,
            next_id: 0,
        })))
    }

    pub(super) fn enter(&self, address: IpAddr) -> Slot {
        let mut pending = lock(&self.0);
        if pending.len >= pending.capacity {
            pending.evict();
        }
        let id = pending.next_id;
        let closed = CancellationToken::new();
        pending.next_id += 1;
        pending.len += 1;
        let slots = pending.by_address.entry(address).or_default();
        slots.insert(id, closed.clone());
        Slot {
            closed,
            probation: self.clone(),
            address,
            id,
        }
    }
}

impl Pending {
    fn evict(&mut self) {
        let oldest = self.by_address.iter().filter_map(|(address, slots)| {
            let id = *slots.keys().next()?;
            Some((std::cmp::Reverse(slots.len()), id, *address))
        });
        if let Some((_, id, address)) = oldest.min()
            && let Some(closed) = self.remove(address, id)
        {
            closed.cancel();
        }
    }

    fn remove(&mut self, address: IpAddr, id: u64) -> Option<CancellationToken> {
        let slots = self.by_address.get_mut(&address)?;
        let closed = slots.remove(&id)?;
        if slots.is_empty() {
            self.by_address.remove(&address);
        }
        self.len -= 1;
        Some(closed)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        lock(&self.probation.0).remove(self.address, self.id);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_displaces_only_its_own_oldest_connections() {
        let probation = Probation::new(4);
        let enter = |last: u8| probation.enter([10, 0, 0, last].into());
        let waiting = enter(1);
        let admitted = Session::new(Channel::Plaintext, enter(2));
        assert!(admitted.admit() && !admitted.admit());
        let flood: Vec<Slot> = (0..100).map(|_| enter(2)).collect();
        let is_open = |slot: &Slot| !slot.closed.is_cancelled();
        assert!(is_open(&waiting) && !admitted.closed.is_cancelled());
        assert_eq!(flood.iter().position(is_open), Some(97));
        drop((flood, waiting));
        assert!(lock(&probation.0).by_address.is_empty());
    }
}
