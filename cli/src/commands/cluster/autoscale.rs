//! `muster autoscale`: observes the providers and the cluster, and carries out the decisions of
//! `muster_autoscale`.

mod observe;
mod pools_file;
mod provider;
mod release;
mod session;
mod spending_file;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use muster_local::signals;
use muster_runs::state::state_folder;

use self::observe::Cluster;
use self::pools_file::{PoolsFile, ProviderSettings};
use self::release::Release;
use self::session::Session;
use crate::arguments::{parse_address, parse_duration};
use crate::connect::ClusterArguments;
use crate::failure::Outcome;
use crate::render::output::eprint_line;

/// Create machines for waiting jobs, and destroy idle ones
#[derive(Debug, Args)]
#[command(
    after_help = "Each pool in the file names a provider, a script that lists, creates and destroys \
         machines:\n\n  [pool.h100]\n  provider = \"slurm.sh\"\n  gpus = 8\n  max = 16\n\nThe command \
         runs until Ctrl-C, which leaves the machines running, and follows edits of the file. On a \
         secure cluster, it needs the autoscaler or admin role.\n\nExample: muster autoscale pools.toml --dry-run"
)]
pub(crate) struct Autoscale {
    /// The pools file
    #[arg(value_name = "POOLS.toml")]
    file: PathBuf,
    /// Print the decisions of one pass, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Destroy this machine, which the autoscaler keeps, or list the files that would be lost; then
    /// exit
    #[arg(long, value_name = "MACHINE", conflicts_with = "dry_run")]
    release: Option<String>,
    /// With --release: give up this job's files on the machine (repeatable)
    #[arg(long, value_name = "JOB", requires = "release")]
    discard: Vec<String>,
    /// With --release: destroy a machine that does not answer, and so cannot list its files
    #[arg(long, requires = "release")]
    discard_unknown: bool,
    /// Time between passes
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_duration)]
    interval: Duration,
    /// Coordinator addresses for new workers [default: those that the coordinators advertise]
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', value_parser = parse_address)]
    join: Vec<String>,
    #[command(flatten)]
    cluster: ClusterArguments,
}

impl Autoscale {
    pub(crate) async fn run(self) -> Outcome {
        let (file, pools) = PoolsFile::read(&self.file)?;
        let cluster = Cluster::connect(self.cluster).await?;
        if !self.dry_run {
            cluster.check_role()?;
        }
        let join = if self.join.is_empty() {
            cluster.addresses().await?
        } else {
            self.join
        };
        let settings = ProviderSettings {
            cluster_tag: cluster.tag.clone(),
            join,
            state: std::path::absolute(state_folder(None)?.join("autoscale"))?,
        };
        let providers = file.providers(pools, &settings)?;
        if let Some(name) = &self.release {
            let release = Release {
                name,
                discarded_jobs: &self.discard,
                discards_unknown: self.discard_unknown,
            };
            Box::pin(release.run(&cluster, &providers)).await?;
            return Ok(ExitCode::SUCCESS);
        }
        let mut session = Session::new(cluster, file, settings, providers)?;
        let shutdown = signals::shutdown(false)?;
        let work = async {
            if self.dry_run {
                session.dry_run().await
            } else {
                session.run(self.interval).await
            }
        };
        // Every call may be cut short: the next run finds its effect in the provider's list.
        match shutdown.graceful.run_until_cancelled(Box::pin(work)).await {
            Some(result) => result?,
            None => eprint_line(
                "stopped; any machines keep running until `muster autoscale` runs again",
            ),
        }
        Ok(ExitCode::SUCCESS)
    }
}
