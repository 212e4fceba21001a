//! `muster stacks`: prints the current stack traces of a job's processes.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use muster_proto::v1;
use tokio::time::timeout;

use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::render::output::{eprint_line, print_lines};

/// The time limit for the workers to collect the stacks.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Print the current stack traces of a job's processes
#[derive(Debug, Args)]
#[command(
    after_help = "For Python programs this includes the frames of all threads. A program that is \
     neither preloaded nor uses muster.Run needs py-spy on its machine (pip install py-spy). The output is also written to the job's \
     log.\n\nExample: muster stacks digits"
)]
pub(crate) struct Stacks {
    /// The job's name
    job: String,
    #[command(flatten)]
    cluster: ClusterArguments,
}

impl Stacks {
    pub(crate) async fn run(self) -> Outcome {
        let client = self.cluster.client_for_job(&self.job)?;
        let request = v1::LogsRequest {
            job: self.job.clone(),
            ..v1::LogsRequest::default()
        };
        // Skip the existing log lines.
        let (mut existing, mut from) = (client.logs(request.clone()), 0);
        while let Some(line) = existing.next().await? {
            from = line.seq + 1;
        }
        let reply = client.dump_stacks(&self.job).await?;
        // `silent` lists the ranks whose worker is unreachable.
        for rank in &reply.silent {
            eprint_line(&format!("rank {rank}: its worker is not responding"));
        }
        // The lines received so far from each rank whose stack dump is incomplete.
        let ranks = reply.ranks.into_iter().map(|rank| (rank, Vec::new()));
        let mut pending: BTreeMap<u32, Vec<String>> = ranks.collect();
        let mut lines = client.logs(v1::LogsRequest {
            from,
            follow: true,
            ..request
        });
        let result = timeout(TIMEOUT, async {
            while !pending.is_empty() {
                let Some(line) = lines.next().await? else {
                    break;
                };
                let rank = line.rank;
                match line.text.strip_prefix("stack: ") {
                    Some("end") => {
                        print_lines(pending.remove(&rank).into_iter().flatten());
                    }
                    Some(text) => {
                        let lines = pending.entry(rank).or_default();
                        lines.push(format!("[rank {rank}] {text}"));
                    }
                    None => {}
                }
            }
            Ok::<(), muster_client::Error>(())
        });
        match result.await {
            Ok(result) => result?,
            Err(_) => {
                let ranks: Vec<String> = pending.keys().map(ToString::to_string).collect();
                print_lines(pending.into_values().flatten());
                return Err(Failure::failed(format!(
                    "did not receive the complete stacks of rank {} within {} s",
                    ranks.join(", "),
                    TIMEOUT.as_secs()
                )));
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}
