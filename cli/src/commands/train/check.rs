//! `muster check`: runs the first steps of a program under several conditions, and compares each
//! run with an undisturbed one. The package `muster._probe` records the steps inside the program.
//!
//! 1. `runner`, `recording` and `observation`: one run, and the values that it recorded.
//! 2. `interruptions`: the steps at which to kill and stop the program.
//! 3. `difference` and `split`: the bitwise comparison, and the one between numbers of shards.
//! 4. `stock`: the comparison of an adapted program with the stock command.
//! 5. `scenarios`: the sequence of runs. `report` prints their results.

mod difference;
mod interruptions;
mod observation;
mod recording;
mod report;
mod runner;
mod scenarios;
mod split;
mod stock;

use std::time::Duration;

use clap::{Args, value_parser};

use super::trial::Trials;
use crate::commands::sandbox::SandboxOptions;
use crate::failure::{Failure, Outcome};
use crate::jobfile::image::ImageOptions;
use crate::render::output::eprint_line;
use report::Report;
use runner::{Replica, Runner, Shards};

/// Test whether failures, ranks or shards change a program's results
#[derive(Debug, Args)]
#[command(
    after_help = "Example: muster check -- python train.py --lr 0.1\n\nThe program must train with \
     muster.Run or one of Muster's framework adapters, or run with --adapt. Its first steps run \
     undisturbed, on several ranks, with kills, with a stop and resume, and with one shard. With \
     --adapt, the last of these is replaced by a comparison with the stock command. The \
     files that it writes are discarded, and its uploads and trackers are turned off.\n\nExit \
     code: 0 no problem found, 1 a problem found, 2 the program could not be checked, 130 interrupted."
)]
pub(crate) struct Check {
    /// Maximum number of steps per run. It should include the end of an epoch and an evaluation
    #[arg(long, value_name = "N", default_value_t = 60, value_parser = value_parser!(u64).range(2..))]
    steps: u64,
    /// Number of ranks to compare with one rank or replica group; at most one of those per shard is
    /// started [default: 2, or two groups]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(2..))]
    nproc: Option<u32>,
    /// For a program that shards its model: the number of ranks in a replica group, as in muster run
    #[arg(long, value_name = "K", value_parser = value_parser!(u32).range(1..))]
    group_size: Option<u32>,
    /// With --group-size: compute the gradients as muster run --elastic-group does
    #[arg(long, requires = "group_size")]
    elastic_group: bool,
    /// Make the program's trainer fault tolerant without changing its code, as in muster run
    #[arg(long)]
    adapt: bool,
    /// Number of shards, as in muster run [default: the program's own, or one per rank or replica
    /// group of --nproc]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    shards: Option<u32>,
    /// Continue with a warning in place of this refusal, as in muster run
    #[arg(long, value_name = "NAME")]
    allow: Vec<String>,
    /// Maximum time that the program may take to start, or for one step or evaluation
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = value_parser!(u64).range(1..))]
    timeout: u64,
    #[command(flatten)]
    image: ImageOptions,
    #[command(flatten)]
    sandbox: SandboxOptions,
    /// Print the results as one JSON object
    #[arg(long)]
    json: bool,
    /// The program and its arguments, as in muster run
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<String>,
}

impl Check {
    pub(crate) async fn run(self) -> Outcome {
        let replica = match self.group_size {
            Some(size) => Replica::Group {
                size,
                is_elastic: self.elastic_group,
            },
            None => Replica::Rank,
        };
        let size = replica.num_ranks();
        if let Some(num_ranks) = self.nproc.filter(|it| !it.is_multiple_of(size)) {
            return Err(Failure::bad_input(format!(
                "--nproc {num_ranks} is not a multiple of --group-size {size}; leave it out to \
                 compare one replica group with two"
            )));
        }
        let num_replicas = self.nproc.map_or(2, |num_ranks| num_ranks / size);
        let timeout = Duration::from_secs(self.timeout);
        let trials = Trials::new(
            "check",
            "MUSTER_CHECK",
            self.command,
            timeout,
            &self.sandbox,
            &self.image,
        )?;
        let shards = match self.shards {
            _ if self.adapt => Shards::Adapted(self.shards.unwrap_or(num_replicas)),
            Some(number) => Shards::Requested(number),
            None if replica == Replica::Rank => Shards::OfProgram {
                default: num_replicas,
            },
            None => Shards::Requested(num_replicas),
        };
        let mut runner = Runner::new(trials, replica, shards, self.allow);
        eprint_line(&format!(
            "running up to {} steps of the program several times; its changes to files are discarded",
            self.steps
        ));
        let mut report = Report::new(self.json);
        match scenarios::run_all(&mut runner, self.steps, num_replicas, &mut report).await {
            Ok(()) => Ok(report.finish()),
            Err(abort) => abort.into_outcome("check"),
        }
    }
}

#[cfg(test)]
mod tests;
