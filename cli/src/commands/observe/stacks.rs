//! `muster stacks`: prints the current stack traces of a job's processes.

mod grouping;

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use muster_proto::v1;
use tokio::time::timeout;

use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::job_handle::JobLookup;
use crate::render::output::{eprint_line, print_lines};

/// The time limit for the workers to collect the stacks.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Print the current stack traces of a job's processes
#[derive(Debug, Args)]
#[command(
    after_help = "Ranks with identical stacks are printed once, and the outlier comes first. For Python \
     programs this includes the frames of all threads. A program that is not preloaded and does \
     not import torch needs py-spy on its machine (pip install py-spy). The stacks of every rank \
     are also written to the job's log.\n\nExample: muster stacks digits"
)]
pub(crate) struct Stacks {
    /// The job's name
    job: String,
    #[command(flatten)]
    lookup: JobLookup<ClusterArguments>,
}

impl Stacks {
    pub(crate) async fn run(mut self) -> Outcome {
        let (job, client) = self.lookup.connect_quietly(&self.job).await?;
        self.job = job;
        let request = v1::LogsRequest {
            job: self.job.clone(),
            ..v1::LogsRequest::default()
        };
        // Skip the existing log lines.
        let mut existing = client.logs(request.clone());
        let mut from = 0;
        while let Some(line) = existing.next().await? {
            from = line.seq + 1;
        }
        let reply = client.dump_stacks(&self.job).await?;
        // `silent` lists the ranks whose worker is unreachable.
        for rank in &reply.silent {
            eprint_line(&format!("rank {rank}: its worker is not responding"));
        }
        // The ranks whose stack dump is incomplete.
        let mut pending: BTreeSet<u32> = reply.ranks.into_iter().collect();
        let mut dumps: BTreeMap<u32, Vec<String>> = BTreeMap::new();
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
                        pending.remove(&rank);
                    }
                    Some(text) => {
                        pending.insert(rank);
                        dumps.entry(rank).or_default().push(text.to_owned());
                    }
                    None => {}
                }
            }
            Ok::<(), muster_client::Error>(())
        });
        let result = result.await;
        print_lines(grouping::group(&dumps));
        match result {
            Ok(result) => result?,
            Err(_) => {
                let ranks: Vec<String> = pending.iter().map(ToString::to_string).collect();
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
