//! `muster download`: collects the files that a job's program wrote on its workers.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use muster_program::snapshot::name_some;
use muster_runs::notice::{self, WarningKind};
use muster_runs::outputs::{collect, default_folder};
use muster_runs::review::warn_if_untrained_on;

use crate::connect::ClusterArguments;
use crate::failure::{Failure, Outcome};
use crate::job_handle::JobLookup;
use crate::render::output::print_lines;

/// Download the files that a job's program wrote on its workers
#[derive(Debug, Args)]
#[command(
    after_help = "Works while the job runs and after it has ended. A file that differs between workers is \
         saved as by-worker/WORKER/NAME.\n\nExit code: 0 if every file was downloaded, 1 if a \
         file could not be read or saved, or a worker is offline or no longer has its files, and they \
         are not stored. For a muster.Run program, only its last workers count.\n\nExample: muster download digits --output results"
)]
pub(crate) struct Download {
    /// The job's name
    job: String,
    /// The folder to save the files in [default: muster-outputs/JOB]
    #[arg(short, long, value_name = "FOLDER")]
    output: Option<PathBuf>,
    /// Overwrite local files that differ
    #[arg(long)]
    force: bool,
    /// Exit with 0 even if some of the job's files are lost or unavailable
    #[arg(long)]
    partial: bool,
    #[command(flatten)]
    lookup: JobLookup<ClusterArguments>,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

impl Download {
    pub(crate) async fn run(self) -> Outcome {
        let (job, client) = self.lookup.connect(&self.job).await?;
        let job = &job;
        warn_if_untrained_on(&client, job).await;
        let destination = self.output.unwrap_or_else(|| default_folder(&self.job));
        let collected = collect(&client, job, &destination, self.force).await?;
        let mut lines = Vec::new();
        if !collected.files.is_empty() {
            lines.push(collected.describe(&destination));
        }
        if !collected.shared_workers.is_empty() {
            lines.push(format!(
                "on {}, job {job} ran in {}, so its files are already there",
                name_some(&collected.shared_workers),
                collected.program_folder
            ));
        }
        if lines.is_empty() && collected.problems.is_empty() {
            lines.push(format!("job {job} has written no files"));
        }
        if self.json {
            let files = collected.files.iter().map(|name| name.to_string_lossy());
            let result = serde_json::json!({
                "job": job,
                "folder": destination.to_string_lossy(),
                "files": files.collect::<Vec<_>>(),
                "shared_workers": collected.shared_workers,
                "problems": collected.problems,
            });
            lines = vec![result.to_string()];
        }
        print_lines(lines);
        if collected.problems.is_empty() || self.partial && !collected.has_unsaved_files {
            for problem in &collected.problems {
                notice::warn(WarningKind::Service, problem);
            }
            Ok(ExitCode::SUCCESS)
        } else {
            Err(Failure::failed(collected.problems.join("\n")))
        }
    }
}
