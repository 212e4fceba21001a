//! Rendezvous for MPI programs: MPICH's process management interface (PMI), version 1.1, over TCP.
//!
//! Requests and responses are lines of `key=value` pairs, starting with `cmd`:
//! <https://github.com/pmodels/mpich/blob/main/src/pmi/maint/pmi-1.1.txt>. A program connects to
//! the address in `PMI_PORT` and identifies its rank with `PMI_ID`.

use std::collections::HashMap;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use muster_training::log_warning;

use crate::port::Port;

/// The key and value size limits advertised to programs, and the limit for a line with both.
const MAX_KEY_BYTES: usize = 256;
const MAX_VALUE_BYTES: usize = 1024;
const MAX_LINE_BYTES: u64 = 4096;

/// The maximum number of bytes that all ranks together may store.
const MAX_STORED_BYTES: usize = 256 << 20;

/// The key that a program reads to find out which ranks share a machine.
const PROCESS_MAPPING_KEY: &str = "PMI_process_mapping";

/// A PMI server for one world.
#[derive(Debug)]
pub struct Pmi {
    port: Port,
    world: Arc<World>,
}

#[derive(Debug)]
struct World {
    size: usize,
    was_used: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    values: HashMap<String, String>,
    num_bytes: usize,
    /// The clients waiting at the barrier.
    waiting: Vec<TcpStream>,
}

impl Pmi {
    /// Starts serving on a free port of `host`. `hosts` contains the host of each rank.
    ///
    /// # Errors
    /// Returns an error if the port cannot be bound or the thread cannot be spawned.
    pub fn start(host: IpAddr, hosts: &[IpAddr]) -> io::Result<Self> {
        let values = HashMap::from([(PROCESS_MAPPING_KEY.to_owned(), process_mapping(hosts))]);
        let state = State {
            values,
            ..State::default()
        };
        let world = Arc::new(World {
            size: hosts.len(),
            was_used: AtomicBool::new(false),
            state: Mutex::new(state),
        });
        let server = Arc::clone(&world);
        let port = Port::open(host, move |_, stream| server.serve(stream))?;
        Ok(Self { port, world })
    }

    /// Returns the listening address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Whether a program has connected.
    #[must_use]
    pub fn was_used(&self) -> bool {
        self.world.was_used.load(Ordering::SeqCst)
    }
}

/// Formats the rank-to-machine mapping. Each block of consecutive ranks on one machine is written
/// as `(machine index,1,number of ranks)`.
fn process_mapping(hosts: &[IpAddr]) -> String {
    let mut seen_hosts: Vec<IpAddr> = Vec::new();
    let blocks = hosts.chunk_by(|host, next| host == next).map(|block| {
        let number = seen_hosts.iter().position(|host| *host == block[0]);
        let number = number.unwrap_or_else(|| {
            seen_hosts.push(block[0]);
            seen_hosts.len() - 1
        });
        format!(",({number},1,{})", block.len())
    });
    format!("(vector{})", blocks.collect::<String>())
}

impl World {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn serve(&self, mut stream: TcpStream) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let mut requests = BufReader::new(stream.try_clone()?);
        loop {
            let mut line = String::new();
            requests
                .by_ref()
                .take(MAX_LINE_BYTES)
                .read_line(&mut line)?;
            let Some(line) = line.strip_suffix('\n') else {
                return Ok(());
            };
            let response = self.handle_request(line, &stream)?;
            stream.write_all(response.as_bytes())?;
        }
    }

    fn handle_request(&self, line: &str, stream: &TcpStream) -> io::Result<String> {
        let value = |name: &str| {
            let mut pairs = line.split(' ').filter_map(|pair| pair.split_once('='));
            pairs.find_map(|(key, value)| (key == name).then_some(value))
        };
        let size = self.size;
        Ok(match value("cmd").unwrap_or_default() {
            "initack" => {
                let rank = value("pmiid").and_then(|rank| rank.parse().ok());
                let rank: usize = rank
                    .filter(|rank| *rank < size)
                    .ok_or_else(|| io::Error::other("the client is not a rank of this world"))?;
                self.was_used.store(true, Ordering::SeqCst);
                format!(
                    "cmd=initack rc=0\ncmd=set size={size}\ncmd=set rank={rank}\ncmd=set debug=0\n"
                )
            }
            "init" => "cmd=response_to_init rc=0 pmi_version=1 pmi_subversion=1\n".to_owned(),
            "get_maxes" => format!(
                "cmd=maxes rc=0 kvsname_max={MAX_KEY_BYTES} keylen_max={MAX_KEY_BYTES} vallen_max={MAX_VALUE_BYTES}\n"
            ),
            "get_appnum" => "cmd=appnum rc=0 appnum=0\n".to_owned(),
            "get_universe_size" => format!("cmd=universe_size rc=0 size={size}\n"),
            "get_my_kvsname" => "cmd=my_kvsname rc=0 kvsname=muster\n".to_owned(),
            "put" => {
                let key = value("key");
                let value = value("value");
                let is_stored = self.put(key.unwrap_or_default(), value.unwrap_or_default());
                let result = if is_stored {
                    "rc=0"
                } else {
                    "rc=-1 msg=no_room"
                };
                format!("cmd=put_result {result}\n")
            }
            "get" => match self.lock().values.get(value("key").unwrap_or_default()) {
                Some(value) => format!("cmd=get_result rc=0 value={value}\n"),
                None => "cmd=get_result rc=-1 msg=no_such_key value=unknown\n".to_owned(),
            },
            "barrier_in" => {
                self.enter_barrier(stream.try_clone()?);
                String::new()
            }
            "finalize" => "cmd=finalize_ack rc=0\n".to_owned(),
            // The program exits on its own, and its exit code reports the abort.
            "abort" => String::new(),
            other => {
                let command = if other.is_empty() { line } else { other };
                log_warning!(
                    Service,
                    asked = command,
                    "a program requested an MPI feature that Muster does not support, such \
                     as spawning processes"
                );
                return Err(io::Error::other("unknown request"));
            }
        })
    }

    /// Stores a value if the size limit allows it.
    fn put(&self, key: &str, value: &str) -> bool {
        let mut state = self.lock();
        let num_bytes = state.num_bytes + key.len() + value.len();
        if num_bytes > MAX_STORED_BYTES {
            return false;
        }
        state.num_bytes = num_bytes;
        state.values.insert(key.to_owned(), value.to_owned());
        true
    }

    /// Adds a client to the barrier, and releases all clients when the last one arrives.
    fn enter_barrier(&self, stream: TcpStream) {
        let mut state = self.lock();
        state.waiting.push(stream);
        if state.waiting.len() < self.size {
            return;
        }
        for mut stream in std::mem::take(&mut state.waiting) {
            // If a program has exited, its own rank detects that.
            let _ = stream.write_all(b"cmd=barrier_out rc=0\n");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_visible_to_other_ranks_after_a_barrier() {
        let host = IpAddr::from([127, 0, 0, 1]);
        let pmi = Pmi::start(host, &[host; 2]).unwrap();
        assert!(!pmi.was_used());
        let client = |rank: u32| {
            let mut stream = TcpStream::connect(pmi.address()).unwrap();
            let mut responses = BufReader::new(stream.try_clone().unwrap()).lines();
            let mut request = move |command: &str, num_lines: usize| -> Vec<String> {
                stream
                    .write_all(format!("cmd={command}\n").as_bytes())
                    .unwrap();
                responses
                    .by_ref()
                    .take(num_lines)
                    .map(Result::unwrap)
                    .collect()
            };
            let greeting = request(&format!("initack pmiid={rank}"), 4);
            assert_eq!(
                greeting[1..3],
                ["cmd=set size=2".to_owned(), format!("cmd=set rank={rank}")]
            );
            request
        };
        let mut first = client(0);
        let mut second = client(1);
        first("put kvsname=muster key=P0 value=a:1=b", 1);
        first("barrier_in", 0);
        assert_eq!(second("barrier_in", 1), ["cmd=barrier_out rc=0"]);
        assert_eq!(
            second("get kvsname=muster key=P0", 1),
            ["cmd=get_result rc=0 value=a:1=b"]
        );
        assert!(second("get kvsname=muster key=P1", 1)[0].contains("rc=-1"));
        assert_eq!(second("spawn", 1), [""; 0], "the connection is closed");
        assert!(pmi.was_used());
    }

    #[test]
    fn consecutive_ranks_on_a_machine_form_one_block() {
        let hosts = [1, 1, 2, 1].map(|last| IpAddr::from([10, 0, 0, last]));
        assert_eq!(process_mapping(&hosts), "(vector,(0,1,2),(1,1,1),(0,1,1))");
    }
}
