//! `muster scale`: resizes a running job at a step boundary, without losing a step.

use std::process::ExitCode;

use clap::Args;

use crate::connect::ClusterArguments;
use crate::failure::Outcome;
use crate::job_handle::JobLookup;
use crate::render::output::print_lines;

/// Resize a running job (elastic scaling)
#[derive(Debug, Args)]
#[command(
    after_help = "Ranks join and leave at a step boundary. No step is lost, and results stay bitwise \
         identical.\n\nExample: muster scale digits 4"
)]
pub(crate) struct Scale {
    /// The job's name
    job: String,
    /// The new maximum number of ranks, between the job's workers.min and logical_shards; with
    /// replica groups, a multiple of their size
    #[arg(value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max: u32,
    #[command(flatten)]
    lookup: JobLookup<ClusterArguments>,
    /// Print the response as JSON
    #[arg(long)]
    json: bool,
}

impl Scale {
    pub(crate) async fn run(mut self) -> Outcome {
        let (job, client) = self.lookup.connect(&self.job).await?;
        self.job = job;
        let reply = client.scale(&self.job, self.max).await?;
        print_lines([if self.json {
            serde_json::json!({
                "job": self.job,
                "workers": { "min": reply.workers_min, "max": reply.workers_max },
                "world_size": reply.world_size,
                "message": reply.message,
            })
            .to_string()
        } else {
            reply.message
        }]);
        Ok(ExitCode::SUCCESS)
    }
}
