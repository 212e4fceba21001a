//! The key-value store that a job's PyTorch processes use for rendezvous. It implements PyTorch's
//! `TCPStore` protocol and replaces the store that rank 0 would serve. Each new process group gets
//! a new store, so no rank reads values left by a group that failed.
//!
//! A request is an opcode byte followed by its arguments. All numbers are little-endian. A string
//! is a u64 length followed by its bytes; a list is a u64 length followed by its strings.
//!
//! | request | arguments | response |
//! |---|---|---|
//! | 0 validate | u32 | |
//! | 1 set | key, value | |
//! | 2 compare and set | key, expected, value | value |
//! | 3 get | key | value |
//! | 4 add | key, i64 | i64 |
//! | 5 check | keys | u8: 0 if all exist, otherwise 1 |
//! | 6 wait | keys | u8: 0, once all exist |
//! | 7 number of keys | | i64 |
//! | 8 delete | key | i64: number deleted |
//! | 9 append | key, value | |
//! | 10 get many | keys | values |
//! | 11 set many | count, then key-value pairs | |
//! | 12 cancel a wait | | u8: 1 |
//! | 13 ping | u32 | u32 |
//! | 14 push to a queue | key, value | |
//! | 15 pop from a queue | key | i64: previous length; then the value, unless that is 0 |
//! | 16 length of a queue | key | i64 |
//! | 17 list keys | | keys |
//! | 18 barrier | key, i64 | u8: 0, once that many clients have arrived |
//!
//! Check and wait treat a queue as an existing key while it is not empty.
//!
//! Clients before PyTorch 2.2 send no validation, and number their requests differently.

mod waiters;

use std::collections::{HashMap, VecDeque};
use std::io::{self, BufReader, Read, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use muster_training::log_warning;

use crate::port::Port;
use waiters::{Client, Waiters};

/// The magic number in a client's first request.
const MAGIC_NUMBER: u32 = 0x3C85_F7CE;

/// The maximum string and list lengths, the same as in PyTorch.
const MAX_STRING_BYTES: u64 = 8 << 20;
const MAX_LIST_LEN: u64 = 128 << 10;

type ByteString = Vec<u8>;

#[derive(Default)]
struct State {
    values: HashMap<ByteString, ByteString>,
    /// The queues that are not empty.
    queues: HashMap<ByteString, VecDeque<ByteString>>,
    waiters: Waiters,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    was_used: AtomicBool,
}

/// A running store. Dropping it closes all connections.
pub struct Store {
    shared: Arc<Shared>,
    port: Port,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Store({})", self.address())
    }
}

impl Store {
    /// Starts serving on a free port of `host`.
    ///
    /// # Errors
    /// Returns an error if the port cannot be bound or the thread cannot be spawned.
    pub fn start(host: IpAddr) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let server = Arc::clone(&shared);
        let port = Port::open(host, move |client, stream| {
            let result = server.serve(client, stream);
            server.lock().waiters.remove(client);
            result
        })?;
        Ok(Self { shared, port })
    }

    /// Returns the listening address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Whether a program has sent any request other than validation.
    #[must_use]
    pub fn was_used(&self) -> bool {
        self.shared.was_used.load(Ordering::SeqCst)
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn serve(&self, number: u64, stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let stream = Arc::new(stream);
        let client = Client { number, stream };
        let mut requests = BufReader::new(&*client.stream);
        let mut response = Vec::new();
        let mut is_legacy = None;
        loop {
            let [opcode] = read_array(&mut requests)?;
            // A legacy client starts with an `add` request that counts it as a worker, instead of
            // with a validation.
            let opcode = if *is_legacy.get_or_insert(opcode != 0) {
                from_legacy_opcode(opcode)
            } else {
                opcode
            };
            self.handle_request(opcode, &client, &mut requests, &mut response)?;
            if opcode != 0 {
                self.was_used.store(true, Ordering::SeqCst);
            }
            if !response.is_empty() {
                (&*client.stream).write_all(&response)?;
                response.clear();
            }
        }
    }

    fn handle_request(
        &self,
        opcode: u8,
        client: &Client,
        requests: &mut impl Read,
        response: &mut Vec<u8>,
    ) -> io::Result<()> {
        match opcode {
            0 if u32::from_le_bytes(read_array(requests)?) != MAGIC_NUMBER => {
                return Err(io::Error::other("the client uses a different protocol"));
            }
            0 => {}
            1 => {
                let key = read_string(requests)?;
                let value = read_string(requests)?;
                self.lock().set(&key, value);
            }
            2 => {
                let key = read_string(requests)?;
                let expected = read_string(requests)?;
                let value = read_string(requests)?;
                let current = self.lock().compare_and_set(&key, expected, value);
                write_string(response, &current);
            }
            3 => {
                let key = read_string(requests)?;
                write_string(response, self.lock().get(&key));
            }
            4 => {
                let key = read_string(requests)?;
                let increment = i64::from_le_bytes(read_array(requests)?);
                response.extend(self.lock().add(&key, increment).to_le_bytes());
            }
            5 => {
                let keys = read_strings(requests)?;
                response.push(u8::from(self.lock().find_missing(&keys).is_some()));
            }
            6 => {
                let keys = read_strings(requests)?;
                let mut state = self.lock();
                match state.find_missing(&keys) {
                    Some(missing) => state.waiters.await_keys(client.clone(), keys, missing),
                    None => response.push(0),
                }
            }
            7 => response.extend((self.lock().values.len() as u64).to_le_bytes()),
            8 => {
                let key = read_string(requests)?;
                let existed = self.lock().values.remove(&key).is_some();
                response.extend(i64::from(existed).to_le_bytes());
            }
            9 => {
                let key = read_string(requests)?;
                let suffix = read_string(requests)?;
                self.lock().append(&key, &suffix);
            }
            10 => {
                let keys = read_strings(requests)?;
                let state = self.lock();
                keys.iter()
                    .for_each(|key| write_string(response, state.get(key)));
            }
            11 => {
                for _ in 0..read_length(requests, MAX_LIST_LEN)? {
                    let key = read_string(requests)?;
                    let value = read_string(requests)?;
                    self.lock().set(&key, value);
                }
            }
            12 => {
                self.lock().waiters.remove(client.number);
                response.push(1);
            }
            13 => response.extend(read_array::<4>(requests)?),
            18 => {
                let key = read_string(requests)?;
                let num_clients = i64::from_le_bytes(read_array(requests)?);
                let mut state = self.lock();
                state.waiters.await_barrier(client.clone(), key.clone());
                if state.add(&key, 1) >= num_clients {
                    state.waiters.release_barrier(&key);
                }
            }
            other => self.handle_collection_request(other, requests, response)?,
        }
        Ok(())
    }

    /// Handles a request for a queue or for the list of keys.
    fn handle_collection_request(
        &self,
        opcode: u8,
        requests: &mut impl Read,
        response: &mut Vec<u8>,
    ) -> io::Result<()> {
        match opcode {
            14 => {
                let key = read_string(requests)?;
                let value = read_string(requests)?;
                self.lock().push(&key, value);
            }
            15 => {
                let key = read_string(requests)?;
                let mut state = self.lock();
                response.extend(state.queue_len(&key).to_le_bytes());
                if let Some(value) = state.pop(&key) {
                    write_string(response, &value);
                }
            }
            16 => {
                let key = read_string(requests)?;
                response.extend(self.lock().queue_len(&key).to_le_bytes());
            }
            17 => {
                let state = self.lock();
                response.extend((state.values.len() as u64).to_le_bytes());
                state
                    .values
                    .keys()
                    .for_each(|key| write_string(response, key));
            }
            other => {
                log_warning!(
                    Service,
                    opcode = other,
                    "a program sent a store request that this build does not support; its \
                     PyTorch version may be too new"
                );
                return Err(io::Error::other("unknown request"));
            }
        }
        Ok(())
    }
}

/// Translates the opcode of a client before PyTorch 2.2.
fn from_legacy_opcode(opcode: u8) -> u8 {
    match opcode {
        // Opcode 8 means delete up to PyTorch 2.0. In 2.1 it means append, which is not supported.
        8 => 8,
        _ => opcode.saturating_add(1),
    }
}

impl State {
    fn get(&self, key: &[u8]) -> &[u8] {
        self.values.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns the index of the first key that does not exist.
    fn find_missing(&self, keys: &[ByteString]) -> Option<usize> {
        keys.iter()
            .position(|key| !self.values.contains_key(key) && !self.queues.contains_key(key))
    }

    fn set(&mut self, key: &[u8], value: ByteString) {
        self.values.insert(key.to_vec(), value);
        self.wake_for_key(key, usize::MAX);
    }

    fn push(&mut self, key: &[u8], value: ByteString) {
        self.queues
            .entry(key.to_vec())
            .or_default()
            .push_back(value);
        // A client pops as soon as it wakes, and fails if another client has taken the value, so
        // wake only one.
        self.wake_for_key(key, 1);
    }

    fn pop(&mut self, key: &[u8]) -> Option<ByteString> {
        let queue = self.queues.get_mut(key)?;
        let value = queue.pop_front();
        if queue.is_empty() {
            self.queues.remove(key);
        }
        value
    }

    fn queue_len(&self, key: &[u8]) -> u64 {
        self.queues.get(key).map_or(0, |queue| queue.len() as u64)
    }

    /// Wakes at most `limit` of the clients for which `key` was the last missing key.
    fn wake_for_key(&mut self, key: &[u8], limit: usize) {
        let exists = |key: &[u8]| self.values.contains_key(key) || self.queues.contains_key(key);
        self.waiters.on_key(key, limit, exists);
    }

    fn append(&mut self, key: &[u8], suffix: &[u8]) {
        let mut value = self.values.remove(key).unwrap_or_default();
        value.extend(suffix);
        self.set(key, value);
    }

    /// Sets a key if its value equals `expected`, or if it is absent and `expected` is empty.
    /// Returns the key's resulting value, or `expected` if the key is still absent.
    fn compare_and_set(
        &mut self,
        key: &[u8],
        expected: ByteString,
        value: ByteString,
    ) -> ByteString {
        let existing = self.values.get(key);
        let is_expected = existing.map_or(expected.is_empty(), |existing| *existing == expected);
        if !is_expected {
            return existing.cloned().unwrap_or(expected);
        }
        self.set(key, value.clone());
        value
    }

    /// Adds to a counter, which is stored as a decimal string.
    fn add(&mut self, key: &[u8], increment: i64) -> i64 {
        let existing = std::str::from_utf8(self.get(key)).ok();
        let existing = existing.and_then(|existing| existing.parse::<i64>().ok());
        let sum = existing.unwrap_or_default().wrapping_add(increment);
        self.set(key, sum.to_string().into_bytes());
        sum
    }
}

fn read_array<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn read_length(reader: &mut impl Read, limit: u64) -> io::Result<u64> {
    let length = u64::from_le_bytes(read_array(reader)?);
    if length > limit {
        return Err(io::Error::other(format!(
            "length {length} exceeds the limit of {limit}"
        )));
    }
    Ok(length)
}

fn read_string(reader: &mut impl Read) -> io::Result<ByteString> {
    let length = read_length(reader, MAX_STRING_BYTES)?;
    let mut bytes = Vec::new();
    // Allocate as bytes arrive instead of trusting the declared length.
    reader.by_ref().take(length).read_to_end(&mut bytes)?;
    if (bytes.len() as u64) < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}

fn read_strings(reader: &mut impl Read) -> io::Result<Vec<ByteString>> {
    (0..read_length(reader, MAX_LIST_LEN)?)
        .map(|_| read_string(reader))
        .collect()
}

fn write_string(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend((bytes.len() as u64).to_le_bytes());
    out.extend(bytes);
}

#[cfg(test)]
mod tests;
