//! Tests a suspected link, and finds out which of its two ends is faulty.
//!
//! Both ends echo data for the duration of the test. The sending end tries the receiving one, and up
//! to two other machines try both.

use std::cmp::Reverse;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use muster_collective::{Error, Group, ports};
use serde::{Deserialize, Serialize};

use super::machines::{Machines, all_gather};
use super::sockets::Route;

/// The time that a test waits for its connection, and for each further byte.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);

/// Several jumbo frames, because a link with a wrong MTU still delivers small packets.
const NUM_BYTES: usize = 32 << 10;

const NUM_OTHER_MACHINES: usize = 2;
const MAX_CONNECTIONS: usize = 16;

/// An end's own evidence, which decides if there is no third machine. The healthier end is greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Health {
    has_carrier: bool,
    num_dead_routes: Reverse<usize>,
}

impl Health {
    fn of(address: IpAddr, dead: &[Route]) -> Self {
        let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
        let own_routes = dead
            .iter()
            .filter(|route| route.from == address || route.to == address);
        Self {
            has_carrier: interfaces
                .iter()
                .any(|it| it.ip() == address && it.is_oper_up()),
            num_dead_routes: Reverse(own_routes.count()),
        }
    }
}

/// Returns the machine to drop, or `None` if `route` works or cannot be tested. `dead` has the routes
/// that have failed earlier tests.
pub(super) fn find_faulty_machine(
    group: &mut Group,
    machines: &Machines,
    route: Route,
    dead: &[Route],
    timeout: Duration,
) -> Result<Option<u32>, Error> {
    let Some(ends @ [sender, receiver]) = machines.ends(route) else {
        return Ok(None);
    };
    let rank = group.membership().rank.0;
    let own_end = ends.iter().position(|end| *end == rank);
    let server = own_end.and_then(|end| EchoServer::start([route.from, route.to][end]).ok());
    let address = server
        .as_ref()
        .and_then(|server| server.0.local_addr().ok());
    let addresses = all_gather(group, &address, timeout)?;
    let [Some(from), Some(to)] = ends.map(|end| addresses[end as usize]) else {
        return Ok(None);
    };
    let others = machines.all().into_iter().filter(|it| !ends.contains(it));
    let others: Vec<u32> = others.take(NUM_OTHER_MACHINES).collect();
    let mut reached = Vec::new();
    if others.contains(&rank) && echo(from).is_ok() {
        reached.push(sender);
    }
    if (others.contains(&rank) || rank == sender) && echo(to).is_ok() {
        reached.push(receiver);
    }
    let reached = all_gather(group, &reached, timeout)?;
    if reached[sender as usize].contains(&receiver) {
        return Ok(None);
    }
    let own_health = address.map(|address| Health::of(address.ip(), dead));
    let health = all_gather(group, &own_health, timeout)?;
    // If nothing tells the ends apart, the job keeps more ranks, or else the first.
    let score = |end: &u32| {
        let num_successes = reached.iter().filter(|ends| ends.contains(end)).count();
        (
            num_successes,
            health[*end as usize],
            machines.ranks(*end).len(),
            Reverse(*end),
        )
    };
    Ok(ends.into_iter().min_by_key(score))
}

fn echo(address: SocketAddr) -> io::Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, PROGRESS_TIMEOUT)?;
    set_timeouts(&stream)?;
    let mut bytes = vec![0; NUM_BYTES];
    stream.write_all(&bytes)?;
    stream.read_exact(&mut bytes)
}

fn set_timeouts(stream: &TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(PROGRESS_TIMEOUT))?;
    stream.set_write_timeout(Some(PROGRESS_TIMEOUT))
}

/// Answers [`echo`] until it is dropped.
struct EchoServer(Arc<TcpListener>);

impl EchoServer {
    fn start(address: IpAddr) -> io::Result<Self> {
        let listener = Arc::new(ports::listen(address)?);
        let server = Self(Arc::clone(&listener));
        let builder = || thread::Builder::new().name("echo".to_owned());
        builder().spawn(move || {
            for stream in listener.incoming().take(MAX_CONNECTIONS) {
                let stream = stream?;
                set_timeouts(&stream)?;
                builder()
                    .spawn(move || io::copy(&mut (&stream).take(NUM_BYTES as u64), &mut &stream))?;
            }
            io::Result::Ok(())
        })?;
        Ok(server)
    }
}

impl Drop for EchoServer {
    fn drop(&mut self) {
        // This makes the pending `accept` fail.
        let _ = rustix::net::shutdown(&self.0, rustix::net::Shutdown::Both);
    }
}
