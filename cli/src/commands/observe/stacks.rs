//! `muster stacks`: what the processes of a job are doing at this moment.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use muster_proto::v1;
use tokio::time::timeout;

use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::render::output::{eprint_line, print_lines};

/// How long the workers may take for it.
const PATIENCE: Duration = Duration::from_secs(30);

/// Show what the processes of a job are doing at this moment
#[derive(Debug, Args)]
#[command(after_help = "\
For programs of Python it has the frames of all threads, where py-spy is installed on their machines (pip install py-spy). \
All of it is in the job's log, too.

Example: muster stacks digits")]
pub(crate) struct Stacks {
    /// The job's name
    job: String,
    #[command(flatten)]
    to: ClusterArguments,
}

impl Stacks {
    pub(crate) async fn run(self) -> Outcome {
        let client = self.to.client_for_job(&self.job)?;
        let request = v1::LogsRequest {
            job: self.job.clone(),
            ..v1::LogsRequest::default()
        };
        // Only what comes from now on.
        let (mut known, mut from) = (client.logs(request.clone()), 0);
        while let Some(line) = known.next().await? {
            from = line.seq + 1;
        }
        let reply = client.tell_stacks(&self.job).await?;
        for rank in &reply.silent {
            eprint_line(&format!("rank {rank}: its worker is not heard"));
        }
        // By rank: its lines so far.
        let ranks = reply.ranks.into_iter().map(|rank| (rank, Vec::new()));
        let mut missing: BTreeMap<u32, Vec<String>> = ranks.collect();
        let mut lines = client.logs(v1::LogsRequest {
            from,
            follow: true,
            ..request
        });
        let told = timeout(PATIENCE, async {
            while !missing.is_empty() {
                let Some(line) = lines.next().await? else {
                    break;
                };
                let rank = line.rank;
                match line.text.strip_prefix("stack: ") {
                    Some("end") => {
                        print_lines(missing.remove(&rank).into_iter().flatten());
                    }
                    Some(text) => {
                        let lines = missing.entry(rank).or_default();
                        lines.push(format!("[rank {rank}] {text}"));
                    }
                    None => {}
                }
            }
            Ok::<(), muster_client::Error>(())
        });
        match told.await {
            Ok(told) => told?,
            Err(_) => {
                let ranks: Vec<String> = missing.keys().map(ToString::to_string).collect();
                print_lines(missing.into_values().flatten());
                return Err(Failure::failed(format!(
                    "not all came of rank {} in {} s",
                    ranks.join(", "),
                    PATIENCE.as_secs()
                )));
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}
