//! Tests that NCCL works on this machine and measures its speed, by running
//! [`muster_collective::device::check`] with one process per rank.
//!
//! [`check_rank`] runs one rank, and can be launched manually on several machines. [`check()`]
//! launches all ranks on this machine, as processes of a program that calls [`check_rank`]. The
//! last rank kills its own process to verify that the others recover.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use muster_cluster::RankId;
use muster_collective::Error;
use muster_collective::device::check::{self, CheckError, CheckOptions, Report, TestDevice};
use muster_collective::device::{
    DeviceGroup, DeviceTransport, DeviceTransportError, Kernels, Region,
};
use muster_collective::group::Group;
use muster_collective::membership::Membership;
use muster_collective::tcp::Listener;

use super::{Adder, Library, Options};

/// Runs the check for one of `size` ranks on the given device. Rank 0 listens at `address`, and the
/// other ranks connect to it.
///
/// If `options.kill_last_rank` is set, the last rank's process is killed by a signal and does not
/// return.
///
/// # Errors
/// Returns an error that identifies the failed step.
pub fn check_rank(
    rank: RankId,
    size: u32,
    address: SocketAddr,
    device: &Options,
    options: &CheckOptions,
) -> Result<Report, CheckError> {
    let device_error = |source| CheckError::Device {
        action: format!("use device {}", device.ordinal),
        source,
    };
    let library =
        Library::find(device.library.as_deref()).map_err(|source| CheckError::Device {
            action: "find NCCL".to_owned(),
            source,
        })?;
    let mut cuda_device = CudaDevice {
        adder: Adder::new(device.ordinal).map_err(device_error)?,
        library,
        device: device.clone(),
    };
    let result = rendezvous(rank, size, address, options.timeout);
    let (listener, peers) = result.map_err(|error| CheckError::WrongResult {
        detail: format!("rendezvous with the other ranks at {address} failed: {error}"),
    })?;
    check::run(&mut cuda_device, &listener, rank, &peers, options)
}

/// A rank whose vectors are in CUDA device memory.
struct CudaDevice {
    adder: Adder,
    library: Library,
    device: Options,
}

impl TestDevice for CudaDevice {
    fn alloc(&mut self, num_elements: usize) -> Result<Region, DeviceTransportError> {
        self.adder.memory().alloc(num_elements)
    }

    fn write(&mut self, region: Region, values: &[f32]) -> Result<(), DeviceTransportError> {
        self.adder.memory().write(region, values)
    }

    fn read(&mut self, region: Region) -> Result<Vec<f32>, DeviceTransportError> {
        self.adder.memory().read(region)
    }

    fn kernels(&mut self) -> &mut dyn Kernels {
        &mut self.adder
    }

    fn connect(
        &mut self,
        group: &mut Group,
        timeout: Duration,
    ) -> Result<Option<Box<dyn DeviceTransport>>, Error> {
        let nccl = super::connect(group, &self.device, timeout)?;
        Ok(nccl.map(|nccl| Box::new(nccl) as Box<dyn DeviceTransport>))
    }

    fn name(&self) -> String {
        let version = self.library.version();
        let location = self.library.location();
        format!(
            "NCCL {version} ({location}), device {}",
            self.device.ordinal
        )
    }

    fn crash(&mut self, group: DeviceGroup) {
        // SIGKILL leaves no time to notify peers or clean up.
        let killed =
            rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
        debug_assert!(killed.is_ok(), "a process may kill itself");
        drop(group);
    }
}

/// The maximum length of an address in text form.
const MAX_ADDRESS_BYTES: usize = 64;

/// Performs the rendezvous for a check: each rank sends its listener address to rank 0, and
/// receives the addresses of all ranks.
///
/// A rank sends its index (4 bytes, little-endian) and its address (a length byte, then text). The
/// reply lists all addresses in rank order, in the same encoding.
pub(super) fn rendezvous(
    rank: RankId,
    size: u32,
    address: SocketAddr,
    timeout: Duration,
) -> io::Result<(Listener, Vec<SocketAddr>)> {
    let deadline = Instant::now() + timeout;
    if rank.0 >= size {
        let detail = format!("rank {rank} is out of range for a world of {size} ranks");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, detail));
    }
    if rank.0 == 0 {
        return receive_all(size, address, deadline);
    }
    let mut stream = dial(address, deadline)?;
    let listener = Listener::bind(stream.local_addr()?.ip())?;
    stream.write_all(&rank.0.to_le_bytes())?;
    write_address(&mut stream, listener.addr())?;
    let peers: io::Result<Vec<SocketAddr>> = (0..size).map(|_| read_address(&mut stream)).collect();
    Ok((listener, peers?))
}

fn receive_all(
    size: u32,
    address: SocketAddr,
    deadline: Instant,
) -> io::Result<(Listener, Vec<SocketAddr>)> {
    let listener = Listener::bind(address.ip())?;
    let socket = TcpListener::bind(address)?;
    socket.set_nonblocking(true)?;
    let mut registered: Vec<Option<(SocketAddr, Option<TcpStream>)>> =
        (0..size).map(|_| None).collect();
    registered[0] = Some((listener.addr(), None));
    while registered.iter().any(Option::is_none) {
        let mut stream = match socket.accept() {
            Ok((stream, _)) => stream,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                pause(deadline)?;
                continue;
            }
            Err(error) => return Err(error),
        };
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(time_left(deadline)?))?;
        // Ignore connections from unknown peers and from ranks that have since exited.
        let mut number = [0; 4];
        if stream.read_exact(&mut number).is_ok()
            && let Ok(address) = read_address(&mut stream)
            && let Some(entry @ None) = registered.get_mut(u32::from_le_bytes(number) as usize)
        {
            *entry = Some((address, Some(stream)));
        }
    }
    let mut streams = Vec::new();
    let mut peers = Vec::new();
    for (address, stream) in registered.into_iter().flatten() {
        peers.push(address);
        streams.extend(stream);
    }
    for stream in &mut streams {
        for peer in &peers {
            write_address(stream, *peer)?;
        }
    }
    Ok((listener, peers))
}

/// Retries connecting until rank 0 accepts.
fn dial(address: SocketAddr, deadline: Instant) -> io::Result<TcpStream> {
    loop {
        match TcpStream::connect_timeout(&address, time_left(deadline)?) {
            Ok(stream) => {
                stream.set_read_timeout(Some(time_left(deadline)?))?;
                return Ok(stream);
            }
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => pause(deadline)?,
            Err(error) => return Err(error),
        }
    }
}

/// Sleeps briefly between retries, or returns an error if `deadline` has passed.
fn pause(deadline: Instant) -> io::Result<()> {
    thread::park_timeout(time_left(deadline)?.min(Duration::from_millis(10)));
    Ok(())
}

fn time_left(deadline: Instant) -> io::Result<Duration> {
    let time_left = deadline.checked_duration_since(Instant::now());
    time_left
        .filter(|time_left| !time_left.is_zero())
        .ok_or_else(|| io::Error::from(io::ErrorKind::TimedOut))
}

fn write_address(stream: &mut TcpStream, address: SocketAddr) -> io::Result<()> {
    let text = address.to_string();
    let len = u8::try_from(text.len()).map_err(io::Error::other)?;
    stream.write_all(&[len])?;
    stream.write_all(text.as_bytes())
}

fn read_address(stream: &mut TcpStream) -> io::Result<SocketAddr> {
    let malformed = || io::Error::new(io::ErrorKind::InvalidData, "malformed address");
    let mut len = [0];
    stream.read_exact(&mut len)?;
    let mut text = [0; MAX_ADDRESS_BYTES];
    let text = text.get_mut(..usize::from(len[0])).ok_or_else(malformed)?;
    stream.read_exact(text)?;
    let text = std::str::from_utf8(text).map_err(|_| malformed())?;
    text.parse().map_err(|_| malformed())
}

/// The exit status and output of a rank's process.
#[derive(Debug)]
pub struct RankExit {
    /// The rank that the process ran.
    pub rank: RankId,
    /// The exit status. If the check kills a rank, the last rank exits by a signal.
    pub status: ExitStatus,
    /// The standard output of the process, which contains its report.
    pub output: String,
}

/// Spawns one process per rank on this machine, and waits for all of them.
///
/// `command` builds a rank's command, which must call [`check_rank`] with the given address and
/// print the report. If `on_one_device` is set, each process appears to NCCL as a separate host.
/// Processes that exceed the deadline are killed.
///
/// # Errors
/// Returns an error if a process cannot be spawned or does not exit in time.
pub fn check(
    size: u32,
    on_one_device: bool,
    timeout: Duration,
    mut command: impl FnMut(RankId, SocketAddr) -> Command,
) -> io::Result<Vec<RankExit>> {
    let deadline = Instant::now() + timeout;
    // The port is only known to be free at this moment. If another program takes it, rank 0 fails.
    let local = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0);
    let address = TcpListener::bind(local)?.local_addr()?;
    let mut children = Children(Vec::new());
    let (output_tx, output_rx) = mpsc::channel();
    for rank in (0..size).map(RankId) {
        let mut command = command(rank, address);
        if on_one_device {
            command
                .env("NCCL_HOSTID", format!("muster-check-{rank}"))
                .env("NCCL_NET", "Socket")
                .env("NCCL_SOCKET_IFNAME", "lo");
        }
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()?;
        let stdout = child.stdout.take();
        children.0.push(child);
        let output_tx = output_tx.clone();
        thread::Builder::new()
            .name("output".to_owned())
            .spawn(move || {
                let mut bytes = Vec::new();
                // Keep any output that was read before an error.
                let _ = stdout.map(|mut stdout| stdout.read_to_end(&mut bytes));
                let _ = output_tx.send((rank, bytes));
            })?;
    }
    let mut texts = vec![String::new(); size as usize];
    for _ in 0..size {
        let (rank, bytes) = output_rx
            .recv_timeout(time_left(deadline)?)
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
        texts[Membership::index(rank)] = String::from_utf8_lossy(&bytes).into_owned();
    }
    let ranks = (0..size).map(RankId).zip(texts);
    ranks
        .zip(&mut children.0)
        .map(|((rank, output), child)| {
            // The process has closed its output, so it is about to exit.
            let status = loop {
                match child.try_wait()? {
                    Some(status) => break status,
                    None => pause(deadline)?,
                }
            };
            Ok(RankExit {
                rank,
                status,
                output,
            })
        })
        .collect()
}

/// Child processes that are killed on drop, regardless of how the check ends.
struct Children(Vec<Child>);

impl Drop for Children {
    fn drop(&mut self) {
        for child in &mut self.0 {
            // Killing or waiting for a process that has already exited is harmless.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
