//! Throughput of durable commands through the leader, by number of requests in flight.

use std::path::Path;
use std::time::Duration;

use super::group::Group;
use super::load::{self, Round};
use super::system::{self, Client, random_id};
use crate::run::median;

const IN_FLIGHT: [usize; 4] = [1, 16, 64, 256];

const ROUND_DURATION: Duration = Duration::from_secs(3);

/// The results of one system at one concurrency level.
#[derive(Default)]
struct Rounds {
    rounds: Vec<Round>,
}

impl Rounds {
    fn median(&self, metric: impl Fn(&Round) -> f64) -> f64 {
        median(self.rounds.iter().map(metric))
    }
}

/// Runs `num_rounds` rounds per row and returns the table.
pub(crate) async fn run(
    muster: &Path,
    num_rounds: usize,
    is_secure: bool,
) -> Result<String, String> {
    let groups = Group::start_with_baseline(muster, is_secure).await?;
    let mut lines = header(&groups);
    let mut num_failed = 0;
    for in_flight in IN_FLIGHT {
        let mut results: Vec<Rounds> = groups.iter().map(|_| Rounds::default()).collect();
        for number in 0..num_rounds {
            for (group, result) in groups.iter().zip(&mut results) {
                let call = |mut client: Client| async move { client.command(random_id()).await };
                let round =
                    load::run_against_leader(group, in_flight, ROUND_DURATION, call).await?;
                eprintln!(
                    "{in_flight} in flight, round {} of {num_rounds}: {} {:.0}/s",
                    number + 1,
                    group.system.name(),
                    round.per_s
                );
                result.rounds.push(round);
            }
        }
        let rounds = results.iter().flat_map(|result| &result.rounds);
        num_failed += rounds.map(|round| round.num_failed).sum::<usize>();
        lines.push(row(in_flight, &results));
    }
    let command = if is_secure {
        "A secure group also records it in the audit log"
    } else {
        "An etcd command puts 256 bytes to one key"
    };
    lines.push(String::new());
    lines.push(format!(
        "Each cell is the median of {num_rounds} alternating rounds of {} s, with all \
         members of both systems running. The ratio is the median over pairs of adjacent \
         rounds, followed by their range. Clients share at most 8 connections to the leader. CPU time is per command, \
         summed over all three members. A Muster command resubmits a queued job with a new \
         request id ({} bytes; the log entry also stores the resolved job) and is answered \
         with ALREADY_RUNNING. {command}. {num_failed} \
         rounds were repeated because a request failed. {}.",
        ROUND_DURATION.as_secs(),
        system::submission_bytes(),
        load::machine()
    ));
    Ok(lines.join("\n"))
}

fn header(groups: &[Group]) -> Vec<String> {
    let names: Vec<&str> = groups.iter().map(|group| group.system.name()).collect();
    let mut header = "| in flight |".to_owned();
    for name in &names {
        header += &format!(" {name} /s | p50 | p99 | CPU time |");
    }
    if let [measured, baseline] = names[..] {
        header += &format!(" {measured} / {baseline} |");
    }
    let separator = "|---".repeat(header.matches('|').count() - 1) + "|";
    vec![header, separator]
}

fn row(in_flight: usize, results: &[Rounds]) -> String {
    let mut row = format!("| {in_flight} |");
    for result in results {
        row += &format!(
            " {:.0} | {:.2} ms | {:.2} ms | {:.0} us |",
            result.median(|round| round.per_s),
            result.median(|round| round.percentile(50)),
            result.median(|round| round.percentile(99)),
            result.median(|round| round.cpu_us),
        );
    }
    if let [measured, baseline] = results {
        let pairs = measured.rounds.iter().zip(&baseline.rounds);
        let ratios = pairs.map(|(measured, baseline)| measured.per_s / baseline.per_s);
        let lowest = ratios.clone().fold(f64::INFINITY, f64::min);
        let highest = ratios.clone().fold(0.0, f64::max);
        row += &format!(" **{:.2}** ({lowest:.2} to {highest:.2}) |", median(ratios));
    }
    row
}
