//! The mean time of back-to-back f32 all-reduces between local processes, in Muster and Open MPI,
//! and in Muster with and without encryption.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use muster_cluster::tree::IndexRange;
use muster_cluster::{Generation, History, RankId, Step};
use muster_collective::{
    DirectPeers, Group, Membership, Operation, Revoker, Subtree, TopologyOptions, tcp,
};

use super::hosts;
use super::measurements::{
    PEERS_DIR, error_string, format_comparison, format_median_ms, parse_numbers, run_and_parse,
};
use crate::run::median;

/// The internal subcommand that makes this binary run as one of the ranks.
pub(crate) const RANK: &str = "reducing-rank";

/// Sizes in KiB, each with its number of timed iterations. Half as many run first as a warm-up.
const SIZES: [(usize, u32); 5] = [
    (4, 1000),
    (256, 200),
    (1 << 10, 100),
    (8 << 10, 16),
    (64 << 10, 4),
];
const TIMEOUT: Duration = Duration::from_secs(60);

/// The way in which ranks are connected.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Tcp,
    /// TCP with `workers.encrypt`.
    EncryptedTcp,
    SharedMemory,
    /// Shared memory within each of the emulated [`hosts`], and TCP between them.
    Hosts,
}

/// The times of Muster and Open MPI in milliseconds, for each size and then each round.
struct Times(Vec<[Vec<f64>; 2]>);

impl Times {
    /// Alternates between the two systems. Open MPI is skipped if it is not installed.
    fn measure(
        num_ranks: u32,
        transport: Transport,
        sizes: &[(usize, u32)],
        num_rounds: usize,
    ) -> Result<Self, String> {
        let folder = tempfile::tempdir().map_err(error_string)?;
        let program = folder.path().join("all_reduce");
        let source = format!("{PEERS_DIR}/all_reduce.c");
        let has_mpi = run_and_parse(
            Command::new("mpicc")
                .args(["-O2", &source, "-o"])
                .arg(&program),
        )
        .is_ok();
        let words = arguments(sizes);
        let mut times = vec![[Vec::new(), Vec::new()]; sizes.len()];
        for _ in 0..num_rounds {
            let mut round = vec![time_muster(num_ranks, transport, &words)?];
            if has_mpi {
                round.push(time_mpi(&program, num_ranks, transport, &words)?);
            }
            for (system, means) in round.into_iter().enumerate() {
                for (size, mean) in times.iter_mut().zip(means) {
                    size[system].push(mean);
                }
            }
        }
        Ok(Self(times))
    }

    /// Returns the three table cells for one size.
    fn cells(&self, size: usize) -> String {
        let [ours, theirs] = &self.0[size];
        format!(
            "{} | {}",
            format_median_ms(ours),
            format_comparison(ours, theirs)
        )
    }
}

/// Compares all sizes on two and four ranks.
pub(super) fn run(num_rounds: usize) -> Result<String, String> {
    let mut table = "| link | ranks | KiB | Muster, ms | Open MPI, ms | speedup |\n\
                     |---|---|---|---|---|---|"
        .to_owned();
    for (link, transport) in [
        ("TCP", Transport::Tcp),
        ("shared memory", Transport::SharedMemory),
    ] {
        for num_ranks in [2, 4] {
            let times = Times::measure(num_ranks, transport, &SIZES, num_rounds)?;
            for (size, (kib, _)) in SIZES.iter().enumerate() {
                table += &format!("\n| {link} | {num_ranks} | {kib} | {} |", times.cells(size));
            }
        }
    }
    Ok(table)
}

/// Compares encrypted with unencrypted TCP links, for all sizes on two and four ranks.
pub(super) fn encryption(num_rounds: usize) -> Result<String, String> {
    let mut table = "| ranks | KiB | TCP, ms | encrypted, ms | encrypted / plain (range) |\n\
                     |---|---|---|---|---|"
        .to_owned();
    let words = arguments(&SIZES);
    for num_ranks in [2, 4] {
        let mut rounds = Vec::new();
        for _ in 0..num_rounds {
            let time = |transport| time_muster(num_ranks, transport, &words);
            rounds.push([time(Transport::Tcp)?, time(Transport::EncryptedTcp)?]);
        }
        for (size, (kib, _)) in SIZES.iter().enumerate() {
            let [plain, encrypted] = [0, 1].map(|variant| {
                let times: Vec<f64> = rounds.iter().map(|round| round[variant][size]).collect();
                format_median_ms(&times)
            });
            let ratios = || rounds.iter().map(|round| round[1][size] / round[0][size]);
            table += &format!(
                "\n| {num_ranks} | {kib} | {plain} | {encrypted} | {:.2} ({:.2} to {:.2}) |",
                median(ratios()),
                ratios().fold(f64::INFINITY, f64::min),
                ratios().fold(0.0, f64::max),
            );
        }
    }
    Ok(table)
}

/// Compares a 4 KiB all-reduce over TCP in large worlds.
pub(super) fn large_worlds(num_rounds: usize) -> Result<String, String> {
    let mut table = "| ranks | Muster, ms | Open MPI, ms | speedup |\n|---|---|---|---|".to_owned();
    for num_ranks in [8, 16, 32, 64] {
        let sizes = [(4, 4000 / num_ranks)];
        let times = Times::measure(num_ranks, Transport::Tcp, &sizes, num_rounds)?;
        table += &format!("\n| {num_ranks} | {} |", times.cells(0));
    }
    Ok(table)
}

/// Compares an 8 MiB all-reduce on the emulated hosts, which must have been created. The fastest
/// links show the time that the CPUs need.
pub(super) fn across_hosts(num_rounds: usize) -> Result<String, String> {
    let kib = 8 << 10;
    let num_hosts = hosts::NUM_HOSTS;
    let num_ranks = num_hosts * hosts::RANKS_PER_HOST;
    // Every host must send its share of the other hosts' sums, and its totals to each of them.
    let bits_per_host = (kib * 8192) as f64 * 2.0 * f64::from(num_hosts - 1) / f64::from(num_hosts);
    let mut table = format!(
        "| 8 MiB on {num_hosts} hosts, Mbit/s | Muster, ms | Open MPI, ms | speedup \
         | limit of the links, ms |\n|---|---|---|---|---|"
    );
    for megabits in [500, 1_000, 100_000] {
        hosts::limit_links(megabits * 1_000_000)?;
        let times = Times::measure(num_ranks, Transport::Hosts, &[(kib, 10)], num_rounds)?;
        let limit_ms = bits_per_host / megabits as f64 / 1e3;
        table += &format!("\n| {megabits} | {} | {limit_ms:.1} |", times.cells(0));
    }
    Ok(table)
}

/// Returns the command-line arguments that make a rank measure `sizes`.
fn arguments(sizes: &[(usize, u32)]) -> Vec<String> {
    let words = sizes
        .iter()
        .flat_map(|(kib, times)| [kib.to_string(), times.to_string()]);
    words.collect()
}

fn time_mpi(
    program: &Path,
    size: u32,
    transport: Transport,
    sizes: &[String],
) -> Result<Vec<f64>, String> {
    let (btl, interface) = match transport {
        Transport::Tcp | Transport::EncryptedTcp => ("tcp,self", "lo"),
        Transport::SharedMemory => ("vader,self", "lo"),
        Transport::Hosts => ("vader,tcp,self", hosts::SUBNET),
    };
    let options = format!(
        "--allow-run-as-root --oversubscribe --bind-to none -np {size} --mca pml ob1 --mca btl {btl} \
         --mca btl_tcp_if_include {interface} --mca oob_tcp_if_include {interface}"
    );
    let mut command = Command::new("mpirun");
    command.args(options.split(' '));
    if transport == Transport::Hosts {
        command.args(hosts::mpirun_options()?);
    }
    run_and_parse(command.arg(program).args(sizes))
}

fn time_muster(size: u32, transport: Transport, sizes: &[String]) -> Result<Vec<f64>, String> {
    let mut ranks = Vec::new();
    let mut addresses = String::new();
    for rank in 0..size {
        let program = std::env::current_exe().map_err(error_string)?;
        let (mut command, ip) = match transport {
            Transport::Hosts => {
                let ip = hosts::address(rank / hosts::RANKS_PER_HOST);
                (hosts::command(&ip, &program), ip)
            }
            _ => (Command::new(program), "127.0.0.1".to_owned()),
        };
        let name = match transport {
            Transport::Tcp => "tcp",
            Transport::EncryptedTcp => "encrypted",
            Transport::SharedMemory | Transport::Hosts => "shared",
        };
        command
            .args([RANK, &rank.to_string(), name, &ip])
            .args(sizes)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn().map_err(error_string)?;
        BufReader::new(child.stdout.as_mut().ok_or("the rank has no stdout pipe")?)
            .read_line(&mut addresses)
            .map_err(error_string)?;
        ranks.push(child);
    }
    for child in &mut ranks {
        child
            .stdin
            .take()
            .ok_or("the rank has no stdin pipe")?
            .write_all(addresses.as_bytes())
            .map_err(error_string)?;
    }
    let outputs: Vec<_> = ranks
        .into_iter()
        .map(|child| child.wait_with_output().map_err(error_string))
        .collect::<Result<_, _>>()?;
    if outputs.iter().all(|output| output.status.success()) {
        parse_numbers(&String::from_utf8_lossy(&outputs[0].stdout))
    } else {
        Err("a rank failed".to_owned())
    }
}

/// Runs one rank: prints its address, reads all addresses from stdin, and returns its timings.
pub(crate) fn rank(arguments: &[&str]) -> Result<String, String> {
    let [rank, transport, ip, sizes @ ..] = arguments else {
        return Err("expected RANK TRANSPORT IP [KIB TIMES ...]".to_owned());
    };
    let rank = RankId(rank.parse().map_err(error_string)?);
    let mut listener =
        tcp::Listener::bind(ip.parse().map_err(error_string)?).map_err(error_string)?;
    if *transport != "shared" {
        listener = listener
            .without_shared_memory()
            .with_encryption(*transport == "encrypted");
    }
    println!("{}", listener.addr());
    let peers: Vec<_> = std::io::stdin()
        .lines()
        .filter_map(|line| line.ok()?.parse().ok())
        .collect();
    let world = Membership {
        history: History(1),
        generation: Generation(1),
        rank,
        size: peers.len() as u32,
    };
    let group = tcp::connect(
        &listener,
        TopologyOptions::new(world, DirectPeers::Only([].into())),
        &peers,
        tcp::Token([0; 16]),
        TIMEOUT,
        &Revoker::default(),
        TIMEOUT,
    );
    let mut group = group.map_err(error_string)?;
    let time = |[kib, times]: &[&str; 2]| {
        let kib: usize = kib.parse().map_err(error_string)?;
        let times = times.parse().map_err(error_string)?;
        Ok(format!(
            "{} ",
            time_all_reduce(&mut group, kib * 256, times)?
        ))
    };
    sizes.as_chunks().0.iter().map(time).collect()
}

fn time_all_reduce(group: &mut Group, num_elements: usize, times: u32) -> Result<f64, String> {
    let Membership { rank, size, .. } = group.membership();
    let operation = Operation {
        step: Step(0),
        num_shards: size,
        num_elements,
        holdings: (0..size)
            .map(|shard| vec![IndexRange::new(shard, shard + 1)])
            .collect(),
        local_sums: vec![Subtree {
            range: IndexRange::new(rank.0, rank.0 + 1),
            values: Arc::new(vec![1.0; num_elements]),
        }],
        metadata: Vec::new(),
    };
    let mut mean_ms = |times: u32| {
        let started_at = Instant::now();
        for _ in 0..times {
            let sum = group
                .all_reduce(operation.clone(), TIMEOUT)
                .map_err(error_string)?
                .vector;
            if [sum[0], sum[num_elements - 1]] != [size as f32; 2] {
                return Err("the all-reduce returned a wrong sum".to_owned());
            }
            group.pool().recycle_shared(sum);
        }
        Ok(started_at.elapsed().as_secs_f64() * 1e3 / f64::from(times))
    };
    mean_ms(times / 2)?;
    mean_ms(times)
}
