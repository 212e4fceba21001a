//! The clients whose requests the store has not answered yet.
//!
//! Each of a thousand ranks may wait for a key of every other. A client is therefore filed under one
//! key that it lacks, and a new key concerns only the clients that are filed under it.

use std::collections::HashMap;
use std::io::Write as _;
use std::net::TcpStream;
use std::sync::Arc;

use super::ByteString;

/// A connection to the store.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) number: u64,
    pub(super) stream: Arc<TcpStream>,
}

#[derive(Default)]
pub(super) struct Waiters {
    by_missing_key: HashMap<ByteString, Vec<KeyWaiter>>,
    by_barrier: HashMap<ByteString, Vec<Client>>,
}

struct KeyWaiter {
    client: Client,
    keys: Vec<ByteString>,
    /// The index of the key under which this is filed.
    missing: usize,
}

impl Waiters {
    /// Adds a client that waits for all `keys`, of which that at the index `missing` does not exist.
    pub(super) fn await_keys(&mut self, client: Client, keys: Vec<ByteString>, missing: usize) {
        let waiters = self.by_missing_key.entry(keys[missing].clone());
        waiters.or_default().push(KeyWaiter {
            client,
            keys,
            missing,
        });
    }

    /// Wakes at most `limit` of the clients for which `key` was the last missing key, oldest first.
    pub(super) fn on_key(&mut self, key: &[u8], mut limit: usize, exists: impl Fn(&[u8]) -> bool) {
        for waiter in self.by_missing_key.remove(key).unwrap_or_default() {
            let KeyWaiter {
                client,
                keys,
                missing,
            } = waiter;
            // The earlier keys have existed, but may have been deleted since.
            let mut others = (missing + 1..keys.len()).chain(0..missing);
            match others.find(|index| !exists(&keys[*index])) {
                Some(next) => self.await_keys(client, keys, next),
                None if limit == 0 => self.await_keys(client, keys, missing),
                None => {
                    limit -= 1;
                    client.wake();
                }
            }
        }
    }

    pub(super) fn await_barrier(&mut self, client: Client, key: ByteString) {
        self.by_barrier.entry(key).or_default().push(client);
    }

    pub(super) fn release_barrier(&mut self, key: &[u8]) {
        let clients = self.by_barrier.remove(key).unwrap_or_default();
        clients.iter().for_each(Client::wake);
    }

    /// Forgets the requests of a client.
    pub(super) fn remove(&mut self, number: u64) {
        self.by_missing_key.retain(|_, waiters| {
            waiters.retain(|waiter| waiter.client.number != number);
            !waiters.is_empty()
        });
        self.by_barrier.retain(|_, clients| {
            clients.retain(|client| client.number != number);
            !clients.is_empty()
        });
    }
}

impl Client {
    fn wake(&self) {
        // The client may have disconnected.
        let _ = (&*self.stream).write_all(&[0]);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::HashSet;
    use std::io::Read as _;
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn clients_that_wait_for_each_other_look_up_each_key_twice_at_most() {
        const NUM_RANKS: usize = 256;
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = Arc::new(TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let keys: Vec<ByteString> = (0..NUM_RANKS).map(|rank| rank.to_string().into()).collect();
        let mut waiters = Waiters::default();
        for number in 0..NUM_RANKS as u64 {
            let stream = Arc::clone(&stream);
            waiters.await_keys(Client { number, stream }, keys.clone(), 0);
        }
        let mut existing = HashSet::new();
        let num_lookups = Cell::new(0);
        for key in &keys {
            existing.insert(key.as_slice());
            waiters.on_key(key, usize::MAX, |key| {
                num_lookups.set(num_lookups.get() + 1);
                existing.contains(key)
            });
        }
        assert!(num_lookups.get() <= 2 * NUM_RANKS * NUM_RANKS);
        drop((waiters, stream));
        let mut answers = Vec::new();
        let (mut receiver, _) = listener.accept().unwrap();
        receiver.read_to_end(&mut answers).unwrap();
        assert_eq!(answers, [0; NUM_RANKS]);
    }
}
