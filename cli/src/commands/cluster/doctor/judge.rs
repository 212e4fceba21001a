//! Turns facts about a machine into findings, with advice for each problem. Performs no IO.

mod gpus;

use muster_worker::memory::Memory;

use super::facts::{Clock, Disk, Facts, Limits, Peer, System};
use super::finding::{Finding, fail, ok, size, warn};

/// Evaluates a machine's hardware, disk, clock, network links and limits.
pub(super) fn judge(facts: &Facts) -> Vec<Finding> {
    let mut findings = system(&facts.system);
    findings.extend(gpus::gpus(&facts.gpus));
    findings.extend(disk(&facts.disk));
    findings.extend(clock(&facts.clock));
    findings.extend(facts.peers.iter().map(peer));
    let uses_gpus = !facts.gpus.inventory.usable().is_empty();
    findings.extend(limits(&facts.limits, uses_gpus));
    findings
}

const GIB: u64 = 1 << 30;

/// Formats a duration for display.
fn time(us: u64) -> String {
    #[expect(clippy::cast_precision_loss, reason = "two digits are shown")]
    let us = us as f64;
    if us >= 1_000.0 {
        format!("{:.1} ms", us / 1_000.0)
    } else {
        format!("{us:.0} us")
    }
}

fn system(system: &System) -> Vec<Finding> {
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
        known => known.join(", "),
    };
    let cores = format!("{num_cores} x {cpu_model} ({features})");
    let is_slow = architecture == "x86_64" && !system.features.contains(&"avx2");
    let mut findings = vec![
        ok("system", format!("{name}, Linux {kernel}, {architecture}")),
        if is_slow {
            let advice = "ranks on this CPU are several times slower than with AVX2; in a virtual \
                 machine, pass through the host's CPU model";
            warn("processors", cores, advice)
        } else {
            ok("processors", cores)
        },
    ];
    findings.push(match class {
        Ok(class) => ok(
            "numerics",
            format!(
                "canary {}, features {}; both must match on all machines of a job",
                crate::render::show::short(&class.canary),
                class.cpu
            ),
        ),
        Err(error) => fail(
            "numerics",
            format!("cannot read the muster executable: {error}"),
            "give this user read access to the executable",
        ),
    });
    findings.push(self::memory(memory));
    findings
}

fn memory(memory: &Memory) -> Finding {
    /// Below this, the smallest example job and its daemons start to swap.
    const LITTLE: u64 = GIB;
    let (Some(all), Some(available)) = (memory.all_bytes, memory.available_bytes) else {
        return warn("memory", "/proc/meminfo is unavailable", "mount /proc");
    };
    let mut found = format!("{} of {} available", size(available), size(all));
    let mut advice = "stop other processes, or use a machine with more memory".to_owned();
    if let Some(limit) = &memory.limit {
        let group = limit.group.display();
        found += &format!(", limited by cgroup {group}");
        advice = format!(
            "ranks that exceed it are killed: raise the limit ({group}; --mem in Slurm, \
             MemoryMax= in systemd, --memory for a container)"
        );
    }
    if available < LITTLE {
        warn("memory", found, advice)
    } else {
        ok("memory", found)
    }
}

/// Returns the name of a file system from its magic number (`include/uapi/linux/magic.h`).
fn file_system(magic: u64) -> Option<&'static str> {
    let known = [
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
    let found = known.into_iter().find(|(known, _)| *known == magic);
    found.map(|(_, name)| name)
}

fn disk(disk: &Disk) -> Vec<Finding> {
    /// Enough for a few checkpoints of a small model. Below this, the next one may not fit.
    const LITTLE: u64 = GIB;
    const SOME: u64 = 10 * GIB;
    /// Every coordinator commit waits for a sync. Above this, commits are slower than heartbeats.
    const SLOW_US: u64 = 20_000;
    let folder = disk.folder.display();
    let kind = disk.magic.and_then(file_system);
    let name = match (kind, disk.magic) {
        (Some(kind), _) => kind.to_owned(),
        (None, Some(magic)) => format!("file system {magic:#x}"),
        (None, None) => "unknown file system".to_owned(),
    };
    let on = format!("{folder} ({name})");
    let elsewhere = "choose another directory with --state or MUSTER_STATE";
    let mut findings = vec![match kind {
        Some("tmpfs" | "ramfs") => warn(
            "state folder",
            on,
            format!("this file system is in memory and is lost on reboot; {elsewhere}"),
        ),
        Some("nfs" | "cifs" | "smb2" | "9p") => warn(
            "state folder",
            on,
            format!(
                "a coordinator's log must be on a local disk, because it relies on locks \
                 and syncs; {elsewhere} (checkpoints may stay on shared storage)"
            ),
        ),
        _ => ok("state folder", on),
    }];
    findings.push(match disk.free_bytes {
        None => warn("disk space", "unknown", "check with df"),
        Some(free) => {
            let found = format!("{} free", size(free));
            let advice = format!("free up space, or {elsewhere}");
            match free {
                free if free < LITTLE => fail("disk space", found, advice),
                free if free < SOME => warn("disk space", found, advice),
                _ => ok("disk space", found),
            }
        }
    });
    findings.push(match &disk.sync_us {
        Ok(us) => {
            let found = format!("a small synced write takes {}", time(*us));
            if *us > SLOW_US {
                let advice = format!(
                    "coordinators would be slow here, because every log entry waits for a \
                     sync; {elsewhere}, on a solid-state disk"
                );
                warn("disk sync", found, advice)
            } else {
                ok("disk sync", found)
            }
        }
        Err(error) => fail(
            "disk sync",
            format!("cannot write to {folder}: {error}"),
            format!("give this user write access, or {elsewhere}"),
        ),
    });
    findings
}

fn clock(clock: &Clock) -> Vec<Finding> {
    /// Muster never compares clocks across machines, but users compare timestamps in logs and
    /// events.
    const FAR_MS: u64 = 500;
    let keep = "run chrony or systemd-timesyncd (on the host, if this is a container)";
    let mut findings = vec![match clock.is_synchronized {
        Some(true) => ok("clock", "synchronized"),
        Some(false) => warn("clock", "not synchronized", keep),
        None => warn("clock", "cannot determine whether it is synchronized", keep),
    }];
    match &clock.coordinator {
        None => {}
        Some(Err(why)) => findings.push(fail(
            "coordinator",
            why.clone(),
            "start one with muster coordinator, or correct --coordinator",
        )),
        Some(Ok(drift)) => {
            let side = if drift.ms < 0 { "behind" } else { "ahead of" };
            let apart = drift.ms.unsigned_abs();
            let found = format!(
                "this clock is {apart} ms {side} the coordinator's, give or take {} ms",
                drift.uncertain_ms
            );
            findings.push(if apart > FAR_MS + drift.uncertain_ms {
                let advice =
                    format!("log timestamps of the two machines will not line up: {keep}, on both");
                warn("coordinator", found, advice)
            } else {
                ok("coordinator", found)
            });
        }
    }
    findings
}

fn peer(peer: &Peer) -> Finding {
    /// A step's all-reduce waits for thousands of messages. Above this, the peer is in another
    /// city.
    const FAR_US: u64 = 10_000;
    /// The Ethernet MTU. A smaller one indicates a tunnel.
    const USUAL_MTU: u32 = 1_500;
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
    let found = format!("{address}: connects in {}{mtu}", time(link.connect_us));
    if link.connect_us > FAR_US {
        let advice =
            "each step waits for several round trips; use machines that are closer together";
        warn("peer", found, advice)
    } else if link.mtu.is_some_and(|mtu| mtu < USUAL_MTU) {
        let advice = "a tunnel reduces the packet size; if the machines share a network, use their \
             addresses on that network";
        warn("peer", found, advice)
    } else {
        ok("peer", found)
    }
}

fn limits(limits: &Limits, uses_gpus: bool) -> Vec<Finding> {
    /// A coordinator has one connection per worker and client, and a rank has one per peer.
    const FEW_FILES: u64 = 4_096;
    /// GPU collectives pin about this much memory for network transfers.
    const LITTLE_LOCKED: u64 = 64 << 20;
    /// GPU ranks on one machine exchange data through `/dev/shm`. Containers often have only 64 MB.
    const LITTLE_SHARED: u64 = GIB;
    let Limits {
        open_files,
        locked_bytes,
        shm_bytes,
    } = limits;
    let files = match open_files {
        None => ok("open files", "unlimited"),
        Some(number) if *number < FEW_FILES => warn(
            "open files",
            number.to_string(),
            format!("large clusters need more: ulimit -Hn {FEW_FILES}, or LimitNOFILE= in systemd"),
        ),
        Some(number) => ok("open files", number.to_string()),
    };
    let locked = match locked_bytes {
        Some(bytes) if uses_gpus && *bytes < LITTLE_LOCKED => warn(
            "locked memory",
            size(*bytes),
            "GPUs that communicate over InfiniBand need more: ulimit -l unlimited, or \
             --ulimit memlock=-1 for a container",
        ),
        Some(bytes) => ok("locked memory", size(*bytes)),
        None => ok("locked memory", "unlimited"),
    };
    let shared = match shm_bytes {
        Some(bytes) if uses_gpus && *bytes < LITTLE_SHARED => warn(
            "shared memory",
            format!("/dev/shm has {}", size(*bytes)),
            "GPUs on one machine communicate through it: use --shm-size=1g for a container, \
             or a larger tmpfs",
        ),
        Some(bytes) => ok("shared memory", format!("/dev/shm has {}", size(*bytes))),
        None if uses_gpus => warn(
            "shared memory",
            "/dev/shm does not exist",
            "mount a tmpfs there: GPUs on one machine communicate through it",
        ),
        None => ok("shared memory", "/dev/shm does not exist"),
    };
    vec![files, locked, shared]
}
