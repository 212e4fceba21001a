//! Collects information about this machine without evaluating it. A value that cannot be determined
//! is omitted or holds the error.

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::net::{TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use muster_client::{Client, Error, Options};
use muster_worker::devices::{self, Inventory};
use muster_worker::memory::Memory;
use rustix::process::{Resource, getrlimit};

use super::access::Access;
use super::machine_info::{
    ClassError, Clock, ClockOffset, Disk, Gpus, Limits, MachineInfo, Peer, PeerLink, System,
};
use crate::failure::Failure;

/// The timeout for network requests.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The number of test connections to each peer. Only the fastest is reported, because slower
/// attempts include delays unrelated to either machine.
const NUM_CONNECTIONS: u32 = 3;

/// The number of small writes that are timed.
const NUM_SYNCS: usize = 16;

/// The CPU features that affect compute speed, as named in `/proc/cpuinfo`.
const FEATURES: [&str; 6] = ["avx2", "fma", "avx512f", "amx_tile", "asimd", "sve"];

pub(super) async fn gather(
    folder: &Path,
    coordinators: &[String],
    peers: &[String],
) -> Result<MachineInfo, Failure> {
    let (access, coordinator) = match coordinators {
        [] => (None, None),
        addresses => match connect_to_cluster(addresses).await {
            Ok((client, access)) if access.can_read() => {
                (Some(access), Some(measure_clock_offset(&client).await))
            }
            Ok((_, access)) => (Some(access), None),
            Err(error) => (None, Some(Err(error.to_string()))),
        },
    };
    let folder = folder.to_owned();
    let peers = peers.to_vec();
    // Loading libraries and waiting for disks and connections would block a runtime thread.
    let task = tokio::task::spawn_blocking(move || MachineInfo {
        system: system(),
        gpus: Gpus {
            has_cuda: cfg!(feature = "cuda"),
            inventory: Inventory::of_this_machine(),
            libraries: devices::libraries(),
            libdevice: devices::libdevice(),
        },
        disk: disk(&folder),
        clock: Clock {
            is_synchronized: is_synchronized(),
            coordinator,
        },
        access,
        peers: peers.into_iter().map(probe_peer).collect(),
        limits: limits(),
    });
    task.await
        .map_err(|error| Failure::failed(format!("cannot inspect this machine: {error}")))
}

fn system() -> System {
    let uname = rustix::system::uname();
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let pretty_name = release
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="));
    let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let field = |names: &[&str]| {
        let mut lines = cpuinfo.lines().filter_map(|line| line.split_once(':'));
        let entry = lines.find(|(name, _)| names.contains(&name.trim()));
        entry.map_or_else(String::new, |(_, value)| value.trim().to_owned())
    };
    let flags = field(&["flags", "Features"]);
    let flags: Vec<&str> = flags.split_whitespace().collect();
    System {
        name: pretty_name.map_or_else(
            || uname.sysname().to_string_lossy().into_owned(),
            |name| name.trim_matches('"').to_owned(),
        ),
        kernel: uname.release().to_string_lossy().into_owned(),
        architecture: uname.machine().to_string_lossy().into_owned(),
        cpu_model: field(&["model name", "Model"]),
        num_cores: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        features: FEATURES
            .into_iter()
            .filter(|feature| flags.contains(feature))
            .collect(),
        memory: Memory::of_this_process(),
        class: muster_rank::class(muster_models::canary_hex).map_err(|error| match error.kind() {
            ErrorKind::InvalidInput => ClassError::InvalidVariable(error.to_string()),
            _ => ClassError::Unreadable(error.to_string()),
        }),
    }
}

fn disk(folder: &Path) -> Disk {
    // Do not create the directory. If it is missing, inspect its nearest existing ancestor, which
    // is on the disk where the directory would be created.
    let existing_dir = folder.ancestors().find(|path| path.is_dir());
    let existing_dir = existing_dir.unwrap_or(Path::new("/"));
    let system = rustix::fs::statfs(existing_dir).ok();
    let free = rustix::fs::statvfs(existing_dir).ok();
    Disk {
        folder: existing_dir.to_owned(),
        #[expect(
            clippy::cast_sign_loss,
            reason = "file system magic numbers are 32-bit patterns"
        )]
        magic: system.map(|system| (system.f_type as u64) & 0xffff_ffff),
        free_bytes: free.map(|free| free.f_bavail.saturating_mul(free.f_frsize)),
        sync_us: measure_sync_us(existing_dir).map_err(|error| error.to_string()),
    }
}

/// Measures the median latency of a synced 4 KiB write, using a temporary file.
fn measure_sync_us(folder: &Path) -> std::io::Result<u64> {
    let path = folder.join(format!(".muster-doctor-{}", std::process::id()));
    let file = File::create_new(&path)?;
    let latency = time_syncs(&file);
    fs::remove_file(&path)?;
    latency
}

fn time_syncs(mut file: &File) -> std::io::Result<u64> {
    let mut times = Vec::new();
    for _ in 0..NUM_SYNCS {
        let start = Instant::now();
        file.write_all(&[0x5a; 4096])?;
        file.sync_data()?;
        times.push(micros(start.elapsed()));
    }
    times.sort_unstable();
    Ok(times[times.len() / 2])
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Whether a time service synchronizes the clock. systemd-timesyncd creates a marker file, and
/// `timedatectl` reports on other services.
fn is_synchronized() -> Option<bool> {
    if Path::new("/run/systemd/timesync/synchronized").exists() {
        return Some(true);
    }
    let output = Command::new("timedatectl")
        .args(["show", "--property=NTPSynchronized", "--value"])
        .output();
    match String::from_utf8_lossy(&output.ok()?.stdout).trim() {
        "yes" => Some(true),
        "no" => Some(false),
        _ => None,
    }
}

async fn connect_to_cluster(coordinators: &[String]) -> Result<(Client, Access), Error> {
    let options = Options {
        timeout: TIMEOUT,
        advice: "check that this is a coordinator's address".to_owned(),
        ..Options::default()
    };
    let client = Client::new(coordinators.to_vec(), options)?;
    let access = Access::ask(&client, coordinators).await?;
    Ok((client, access))
}

/// Measures how far this clock is ahead of the leading coordinator's.
async fn measure_clock_offset(client: &Client) -> Result<ClockOffset, String> {
    let to_message = |error: Error| error.to_string();
    // The first request finds the leader and connects. Only the second is timed.
    client.nodes().await.map_err(to_message)?;
    let start = Instant::now();
    let sent_at = SystemTime::now();
    let reply = client.nodes().await.map_err(to_message)?;
    let half_round_trip = start.elapsed() / 2;
    let midpoint = sent_at + half_round_trip;
    let midpoint = midpoint.duration_since(SystemTime::UNIX_EPOCH);
    let midpoint_ms = midpoint.unwrap_or_default().as_millis();
    let signed = |ms: u128| i64::try_from(ms).unwrap_or(i64::MAX);
    Ok(ClockOffset {
        ms: signed(midpoint_ms).saturating_sub(signed(u128::from(reply.now_ms))),
        uncertainty_ms: u64::try_from(half_round_trip.as_millis()).unwrap_or(u64::MAX) + 1,
    })
}

fn probe_peer(address: String) -> Peer {
    let link = connect(&address);
    Peer { address, link }
}

fn connect(address: &str) -> Result<PeerLink, String> {
    let mut addresses = address
        .to_socket_addrs()
        .map_err(|error| error.to_string())?;
    let target = addresses
        .next()
        .ok_or("the name does not resolve to an address")?;
    let mut link: Option<PeerLink> = None;
    for _ in 0..NUM_CONNECTIONS {
        let start = Instant::now();
        let stream =
            TcpStream::connect_timeout(&target, TIMEOUT).map_err(|error| error.to_string())?;
        let connect_us = micros(start.elapsed());
        let mtu = if target.is_ipv4() {
            rustix::net::sockopt::ip_mtu(&stream)
        } else {
            rustix::net::sockopt::ipv6_mtu(&stream)
        };
        let best = link.map_or(u64::MAX, |link| link.connect_us);
        link = Some(PeerLink {
            connect_us: connect_us.min(best),
            mtu: mtu.ok(),
        });
    }
    link.ok_or_else(|| "no connection was attempted".to_owned())
}

fn limits() -> Limits {
    let shm = rustix::fs::statvfs("/dev/shm").ok();
    Limits {
        open_files: getrlimit(Resource::Nofile).maximum,
        locked_bytes: getrlimit(Resource::Memlock).current,
        shm_bytes: shm.map(|shm| shm.f_blocks.saturating_mul(shm.f_frsize)),
    }
}
