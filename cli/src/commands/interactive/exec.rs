//! `muster exec`: runs a command in a running job.

use clap::Args;
use muster_proto::v1;

use super::attach;
use super::interrupts::Interrupts;
use crate::connect::ClusterArguments;
use crate::failure::Outcome;
use crate::job_handle::JobLookup;

/// Run a command or a shell in a running job
#[derive(Debug, Args)]
#[command(
    after_help = "The command has the environment, working directory, account and limits of the \
         rank. It gets a terminal if standard input and output are one, and pipes otherwise.\n\n\
         Examples: muster exec train\n          \
         muster exec train --rank 2 -- nvidia-smi\n          \
         muster exec train -- tar c results > results.tar\n\n\
         Exit code: that of the command, or 128 plus the signal that ended it; 2 refused, 255 \
         disconnected."
)]
pub(crate) struct Exec {
    /// The name of the job
    job: String,
    /// The rank beside which the command runs
    #[arg(long, value_name = "N", default_value_t = 0)]
    rank: u32,
    /// Use pipes even in a terminal
    #[arg(long, short = 'T')]
    no_tty: bool,
    #[command(flatten)]
    lookup: JobLookup<ClusterArguments>,
    /// The program and its arguments [default: the job's SHELL, or bash]
    #[arg(trailing_var_arg = true)]
    command: Vec<String>,
}

impl Exec {
    pub(crate) async fn run(self) -> Outcome {
        let (job, client) = self.lookup.connect_quietly(&self.job).await?;
        let request = v1::ExecRequest {
            job,
            rank: self.rank,
            command: self.command,
            ..v1::ExecRequest::default()
        };
        attach::run(&client, request, !self.no_tty, &mut Interrupts::new()?).await
    }
}
