//! Submission throughput: distinct jobs per second, each durable before it is acknowledged.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tonic::Status;

use super::group::Group;
use super::load::{self, Round};
use super::system::{Client, System, random_id, submission};
use crate::run::median;

const IN_FLIGHT: [usize; 2] = [64, 512];

const ROUND_DURATION: Duration = Duration::from_secs(5);

/// Runs `num_rounds` rounds per row, each on a new group, and returns the table.
pub(crate) async fn run(muster: &Path, num_rounds: usize) -> Result<String, String> {
    let mut lines = vec![
        "| clients | jobs /s | p50 | p99 | CPU time |".to_owned(),
        "|---|---|---|---|---|".to_owned(),
    ];
    for in_flight in IN_FLIGHT {
        let mut rounds: Vec<Round> = Vec::new();
        for number in 0..num_rounds {
            // Start a new group, because the old one would still have the earlier jobs queued.
            let group = Group::start(System::Muster, muster, 3).await?;
            let round = load::run_against_leader(&group, in_flight, ROUND_DURATION, submit).await?;
            let number = number + 1;
            let per_s = round.per_s;
            eprintln!("{in_flight} clients, round {number} of {num_rounds}: {per_s:.0}/s");
            rounds.push(round);
        }
        let median_of = |value: fn(&Round) -> f64| median(rounds.iter().map(value));
        lines.push(format!(
            "| {in_flight} | **{:.0}** | {:.1} ms | {:.1} ms | {:.0} us |",
            median_of(|round| round.per_s),
            median_of(|round| round.percentile(50)),
            median_of(|round| round.percentile(99)),
            median_of(|round| round.cpu_us),
        ));
    }
    lines.push(String::new());
    lines.push(format!(
        "Medians of {num_rounds} rounds of {} s, each through the leader of a new \
         three-member group. All jobs stay queued. CPU time is per job, summed over all \
         members. {}.",
        ROUND_DURATION.as_secs(),
        load::machine()
    ));
    Ok(lines.join("\n"))
}

/// Submits a job under a new name.
async fn submit(mut client: Client) -> Result<(), Status> {
    static NEXT_JOB_ID: AtomicU64 = AtomicU64::new(0);
    let number = NEXT_JOB_ID.fetch_add(1, Ordering::Relaxed);
    client
        .submit(random_id(), submission(&format!("job-{number}")))
        .await
}
