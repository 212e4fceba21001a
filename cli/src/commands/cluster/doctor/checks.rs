//! Turns machine information into findings, with a suggested fix for each problem. Performs no IO.

mod gpus;

use muster_worker::memory::Memory;

use super::access::Access;
use super::finding::{Finding, fail, format_size, ok, warn};
use super::machine_info::{ClassError, Clock, Disk, Limits, MachineInfo, Peer, System};

/// Evaluates a machine's hardware, disk, clock, network links and limits.
pub(super) fn run_checks(info: &MachineInfo) -> Vec<Finding> {
    let mut findings = check_system(&info.system);
    findings.extend(gpus::check_gpus(&info.gpus));
    findings.extend(check_disk(&info.disk));
    findings.extend(check_clock(&info.clock));
    findings.extend(info.access.as_ref().map(Access::finding));
    findings.extend(info.peers.iter().map(check_peer));
    let uses_gpus = !info.gpus.inventory.usable().is_empty();
    findings.extend(check_limits(&info.limits, uses_gpus));
    findings
}

const GIB: u64 = 1 << 30;

/// Formats a duration for display.
fn format_micros(us: u64) -> String {
    #[expect(clippy::cast_precision_loss, reason = "two digits are shown")]
    let us = us as f64;
    if us >= 1_000.0 {
        format!("{:.1} ms", us / 1_000.0)
    } else {
        format!("{us:.0} us")
    }
}

fn check_system(system: &System) -> Vec<Finding> {
    let System {
        name,
        kernel,
        architecture,
        cpu_model,
        num_cores,
        features,
        memory,
        class,
    } = system;
    let features = match features.as_slice() {
        [] => "no known vector instructions".to_owned(),
        names => names.join(", "),
    };
    let cores = format!("{num_cores} x {cpu_model} ({features})");
    let is_slow = architecture == "x86_64" && !system.features.contains(&"avx2");
    let mut findings = vec![
        ok("system", format!("{name}, Linux {kernel}, {architecture}")),
        if is_slow {
            let suggestion = "ranks on this CPU are several times slower than with AVX2; in a virtual \
                 machine, pass through the host's CPU model";
            warn("processors", cores, suggestion)
        } else {
            ok("processors", cores)
        },
    ];
    findings.push(match class {
        Ok(class) => ok(
            "numerics",
            format!(
                "fingerprint {}, features {}; both must match on all machines of a job",
                crate::render::show::short_hash(&class.canary),
                class.cpu
            ),
        ),
        Err(ClassError::InvalidVariable(error)) => fail(
            "numerics",
            error.clone(),
            "a worker does not start until the variable is corrected",
        ),
        Err(ClassError::Unreadable(error)) => fail(
            "numerics",
            format!("cannot read the muster executable: {error}"),
            "give this user read access to the executable",
        ),
    });
    findings.push(check_memory(memory));
    findings
}

fn check_memory(memory: &Memory) -> Finding {
    /// Below this, the smallest example job and its daemons start to swap.
    const MIN_AVAILABLE_BYTES: u64 = GIB;
    let (Some(total), Some(available)) = (memory.total_bytes, memory.available_bytes) else {
        return warn("memory", "/proc/meminfo is unavailable", "mount /proc");
    };
    let mut summary = format!(
        "{} of {} available",
        format_size(available),
        format_size(total)
    );
    let mut suggestion = "stop other processes, or use a machine with more memory".to_owned();
    if let Some(limit) = &memory.limit {
        let group = limit.group.display();
        summary += &format!(", limited by cgroup {group}");
        suggestion = format!(
            "ranks that exceed it are killed: raise the limit ({group}; --mem in Slurm, \
             MemoryMax= in systemd, --memory for a container)"
        );
    }
    if available < MIN_AVAILABLE_BYTES {
        warn("memory", summary, suggestion)
    } else {
        ok("memory", summary)
    }
}

/// Returns the name of a file system from its magic number (`include/uapi/linux/magic.h`).
fn file_system_name(magic: u64) -> Option<&'static str> {
    let file_systems = [
        (0xef53, "ext4"),
        (0x5846_5342, "xfs"),
        (0x9123_683e, "btrfs"),
        (0x2fc1_2fc1, "zfs"),
        (0x794c_7630, "overlay"),
        (0x0102_1994, "tmpfs"),
        (0x8584_58f6, "ramfs"),
        (0x6969, "nfs"),
        (0xff53_4d42, "cifs"),
        (0xfe53_4d42, "smb2"),
        (0x6573_5546, "fuse"),
        (0x0bd0_0bd0, "lustre"),
        (0x00c3_6400, "ceph"),
        (0x0102_1997, "9p"),
    ];
    let entry = file_systems.into_iter().find(|(known, _)| *known == magic);
    entry.map(|(_, name)| name)
}

fn check_disk(disk: &Disk) -> Vec<Finding> {
    /// Enough for a few checkpoints of a small model. With less, the next checkpoint may not fit.
    const MIN_FREE_BYTES: u64 = GIB;
    const RECOMMENDED_FREE_BYTES: u64 = 10 * GIB;
    /// Every coordinator commit waits for a disk sync. Above this latency, a commit takes longer
    /// than the heartbeat interval.
    const MAX_SYNC_US: u64 = 20_000;
    let folder = disk.folder.display();
    let kind = disk.magic.and_then(file_system_name);
    let name = match (kind, disk.magic) {
        (Some(kind), _) => kind.to_owned(),
        (None, Some(magic)) => format!("file system {magic:#x}"),
        (None, None) => "unknown file system".to_owned(),
    };
    let location = format!("{folder} ({name})");
    let relocate_hint = "choose another directory with --state or MUSTER_STATE";
    let mut findings = vec![match kind {
        Some("tmpfs" | "ramfs") => warn(
            "state folder",
            location,
            format!("this file system is in memory and is lost on reboot; {relocate_hint}"),
        ),
        Some("nfs" | "cifs" | "smb2" | "9p") => warn(
            "state folder",
            location,
            format!(
                "a coordinator's log must be on a local disk, because it relies on locks \
                 and syncs; {relocate_hint} (checkpoints may stay on shared storage)"
            ),
        ),
        _ => ok("state folder", location),
    }];
    findings.push(match disk.free_bytes {
        None => warn("disk space", "unknown", "check with df"),
        Some(free) => {
            let summary = format!("{} free", format_size(free));
            let suggestion = format!("free up space, or {relocate_hint}");
            match free {
                free if free < MIN_FREE_BYTES => fail("disk space", summary, suggestion),
                free if free < RECOMMENDED_FREE_BYTES => warn("disk space", summary, suggestion),
                _ => ok("disk space", summary),
            }
        }
    });
    findings.push(match &disk.sync_us {
        Ok(us) => {
            let summary = format!("a small synced write takes {}", format_micros(*us));
            if *us > MAX_SYNC_US {
                let suggestion = format!(
                    "coordinators would be slow here, because every log entry waits for a \
                     sync; {relocate_hint}, on a solid-state disk"
                );
                warn("disk sync", summary, suggestion)
            } else {
                ok("disk sync", summary)
            }
        }
        Err(error) => fail(
            "disk sync",
            format!("cannot write to {folder}: {error}"),
            format!("give this user write access, or {relocate_hint}"),
        ),
    });
    findings
}

fn check_clock(clock: &Clock) -> Vec<Finding> {
    /// Certificates tolerate far more, but users compare timestamps in logs and events.
    const MAX_OFFSET_MS: u64 = 500;
    let sync_hint = "run chrony or systemd-timesyncd (on the host, if this is a container)";
    let mut findings = vec![match clock.is_synchronized {
        Some(true) => ok("clock", "synchronized"),
        Some(false) => warn("clock", "not synchronized", sync_hint),
        None => warn(
            "clock",
            "cannot determine whether it is synchronized",
            sync_hint,
        ),
    }];
    match &clock.coordinator {
        None => {}
        Some(Err(reason)) => findings.push(fail(
            "coordinator",
            reason.clone(),
            "start one with muster coordinator, or correct --coordinator",
        )),
        Some(Ok(offset)) => {
            let direction = if offset.ms < 0 { "behind" } else { "ahead of" };
            let offset_ms = offset.ms.unsigned_abs();
            let summary = format!(
                "this clock is {offset_ms} ms {direction} the coordinator's, give or take {} ms",
                offset.uncertainty_ms
            );
            findings.push(if offset_ms > MAX_OFFSET_MS + offset.uncertainty_ms {
                let suggestion = format!(
                    "log timestamps of the two machines will not line up: {sync_hint}, on both"
                );
                warn("coordinator", summary, suggestion)
            } else {
                ok("coordinator", summary)
            });
        }
    }
    findings
}

fn check_peer(peer: &Peer) -> Finding {
    /// The highest acceptable connection latency. A step's all-reduce waits for thousands of
    /// messages, and a higher latency suggests that the peer is in another city.
    const MAX_CONNECT_US: u64 = 10_000;
    /// The Ethernet MTU. A smaller one indicates a tunnel.
    const ETHERNET_MTU: u32 = 1_500;
    let address = &peer.address;
    let link = match &peer.link {
        Ok(link) => link,
        Err(error) => {
            return fail(
                "peer",
                format!("{address}: {error}"),
                "check that something listens on that address and that no firewall blocks it",
            );
        }
    };
    let mtu = link
        .mtu
        .map_or_else(String::new, |mtu| format!(", MTU {mtu} bytes"));
    let summary = format!(
        "{address}: connects in {}{mtu}",
        format_micros(link.connect_us)
    );
    if link.connect_us > MAX_CONNECT_US {
        let suggestion =
            "each step waits for several round trips; use machines that are closer together";
        warn("peer", summary, suggestion)
    } else if link.mtu.is_some_and(|mtu| mtu < ETHERNET_MTU) {
        let suggestion = "a tunnel reduces the packet size; if the machines share a network, use their \
             addresses on that network";
        warn("peer", summary, suggestion)
    } else {
        ok("peer", summary)
    }
}

fn check_limits(limits: &Limits, uses_gpus: bool) -> Vec<Finding> {
    /// A coordinator has one connection per worker and client, and a rank has one per peer.
    const MIN_OPEN_FILES: u64 = 4_096;
    /// GPU collectives pin about this much memory for network transfers.
    const MIN_LOCKED_BYTES: u64 = 64 << 20;
    /// GPU ranks on one machine exchange data through `/dev/shm`. Containers often have only 64 MB.
    const MIN_SHM_BYTES: u64 = GIB;
    let Limits {
        open_files,
        locked_bytes,
        shm_bytes,
    } = limits;
    let files = match open_files {
        None => ok("open files", "unlimited"),
        Some(number) if *number < MIN_OPEN_FILES => warn(
            "open files",
            number.to_string(),
            format!(
                "large clusters need more: ulimit -Hn {MIN_OPEN_FILES}, or LimitNOFILE= in systemd"
            ),
        ),
        Some(number) => ok("open files", number.to_string()),
    };
    let locked = match locked_bytes {
        Some(bytes) if uses_gpus && *bytes < MIN_LOCKED_BYTES => warn(
            "locked memory",
            format_size(*bytes),
            "GPUs that communicate over InfiniBand need more: ulimit -l unlimited, \
             LimitMEMLOCK=infinity in systemd, or --ulimit memlock=-1 for a container",
        ),
        Some(bytes) => ok("locked memory", format_size(*bytes)),
        None => ok("locked memory", "unlimited"),
    };
    let shared = match shm_bytes {
        Some(bytes) if uses_gpus && *bytes < MIN_SHM_BYTES => warn(
            "shared memory",
            format!("/dev/shm has {}", format_size(*bytes)),
            "GPUs on one machine communicate through it: use --shm-size=1g for a container, \
             or a larger tmpfs",
        ),
        Some(bytes) => ok(
            "shared memory",
            format!("/dev/shm has {}", format_size(*bytes)),
        ),
        None if uses_gpus => warn(
            "shared memory",
            "/dev/shm does not exist",
            "mount a tmpfs there: GPUs on one machine communicate through it",
        ),
        None => ok("shared memory", "/dev/shm does not exist"),
    };
    vec![files, locked, shared]
}
