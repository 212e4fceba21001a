//! `muster run`: launches a program on several ranks, like `torchrun`. The program runs as an
//! ordinary job.
//!
//! 1. `flags` and `torchrun`: torchrun's command line.
//! 2. `program`, `ranks` and `devices`: the command to run, the number of ranks, and their GPUs.
//! 3. `groups`: replica groups.
//! 4. `launch`: builds and runs the job. Its `kind` decides how the program starts.
//! 5. `options` and `submitted`: the options that `muster submit -- COMMAND` shares, and its job.

mod devices;
mod flags;
mod groups;
mod launch;
mod options;
pub(crate) mod program;
mod ranks;
pub(crate) mod submitted;
mod torchrun;

use clap::{Arg, Args};
use muster_local::tasks::{SlurmJob, run_on_all_tasks};

use crate::arguments::{heading, parse_checkpoint_interval};
use crate::failure::{Failure, Outcome};
use crate::local_run::LocalOptions;
use crate::startup::raise_open_file_limit;
use devices::DeviceChoice;
use flags::Flags;
use launch::{JobOptions, Launch};
use options::ProgramOptions;
use ranks::NumRanks;
use torchrun::{Launchers, Torchrun};

/// Run a training script with fault tolerance, in place of python or torchrun
#[derive(Debug, Args)]
#[command(
    args_override_self = true,
    override_usage = "muster run [OPTIONS] <COMMAND>...",
    after_help = "Example: muster run --nproc 4 train.py --lr 0.1\n\
     Run the same command to resume. `muster run --help` lists all options, including torchrun's.",
    mut_args = shorten_help,
    after_long_help = "Examples: muster run --nproc 4 train.py --lr 0.1\n          muster run --nproc gpu -m \
     package.train\n          muster run --nnodes 2 --node-rank 0 --master-addr node0 \
     --nproc-per-node 8 train.py\n\nEach rank gets the environment variables that torchrun sets. \
     Each torchrun option may be spelled with underscores, or set in a variable such as \
     PET_NNODES. If a rank fails, all ranks restart from the program's own checkpoint. A program \
     that fails before the rendezvous and within 30 s is not restarted. Ctrl-C stops all ranks, and a \
     second Ctrl-C stops them immediately. To run a program on a cluster, use \
     `muster submit -- COMMAND`.\n\nExit codes:\n  0      The job completed, or had already completed.\n  \
     1      The job failed for another reason, or its program exited with 130.\n  \
     2      The input is invalid.\n  \
     130    The job was interrupted. Run the same command to resume it.\n  \
     other  The exit code of the program that failed, or 128 plus the number of its signal."
)]
pub(crate) struct Run {
    /// Number of ranks: N, MIN:MAX, cpu, gpu or auto; per node with --nnodes. MIN:MAX makes the job
    /// elastic: it continues with fewer ranks if some cannot start. A program that trains with
    /// muster.Run is elastic even without MIN:MAX. cpu starts one rank per core, and gpu one per
    /// healthy GPU. auto is gpu, or cpu if there are no GPUs [default: 1, or the number of tasks in
    /// a Slurm step]
    #[arg(long, value_name = "N", conflicts_with = "nproc-per-node")]
    nproc: Option<NumRanks>,
    /// The ranks' GPUs: auto, cuda, cpu or unmanaged. cuda gives each rank its own GPU, cpu hides
    /// all GPUs, and unmanaged shows all of them to every rank. auto is cuda if there are enough
    /// GPUs, except that a torchrun script with a fixed --nproc sees them all
    #[arg(long, value_enum, default_value = "auto", hide_possible_values = true)]
    device: DeviceChoice,
    #[command(flatten)]
    program: ProgramOptions,
    /// Discard any earlier run with this name, and start over
    #[arg(long, help_heading = heading::MANAGED)]
    fresh: bool,
    /// Run the code after a finished job's loop again, with its weights. This also accepts other
    /// arguments or code, unless they change a gradient
    #[arg(long, conflicts_with = "fresh", help_heading = heading::MANAGED)]
    rerun: bool,
    /// Continue the job with this name even if it was started from another folder or machine
    #[arg(long, help_heading = heading::MANAGED)]
    take_over: bool,
    /// The checkpoint interval, in steps (500) or time (10m) [default: 5m, or the interval that a
    /// resumed job had]
    #[arg(long, value_name = "INTERVAL", value_parser = parse_checkpoint_interval, help_heading = heading::MANAGED)]
    checkpoint_every: Option<String>,
    /// Set a key of the train or checkpoint section, such as train.on_spike=skip; may be repeated.
    /// See `muster job-reference --program`
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_setting, help_heading = heading::MANAGED)]
    set: Vec<String>,
    /// Under Slurm: requeue the job after SIGUSR1 has stopped it, or if its first node fails
    // Every allocation would start over with --fresh.
    #[arg(long, conflicts_with = "fresh", help_heading = heading::MACHINES)]
    requeue: bool,
    /// Print only the output of these ranks
    #[arg(long, value_name = "RANK", value_delimiter = ',')]
    ranks: Vec<u32>,
    #[command(flatten)]
    local: LocalOptions,
    /// The program and its arguments. A .py file runs with PYTHON_EXEC, or the python on the PATH
    #[arg(required = true, trailing_var_arg = true)]
    command: Vec<String>,
    #[command(flatten)]
    flags: Flags,
}

impl Run {
    pub(crate) async fn run(self) -> Outcome {
        let requeued_job = SlurmJob::from_env().filter(|_| self.requeue);
        if self.requeue && requeued_job.is_none() {
            return Err(Failure::bad_input(
                "--requeue needs a Slurm job, but SLURM_JOB_ID is not set; use it in a batch script",
            ));
        }
        let outcome = Box::pin(self.launch()).await;
        if let Some(job) = requeued_job {
            job.requeue_after_warning(&outcome).await?;
        }
        outcome
    }

    async fn launch(mut self) -> Outcome {
        raise_open_file_limit();
        // torchrun's `PET_*` variables apply to the user's job. Ignore them in a run that another
        // `muster` command started internally.
        if !self.local.is_child() {
            self.flags.read_defaults(&|name| std::env::var(name).ok());
        }
        if self.nproc.is_some() {
            self.flags.discard_default("nproc-per-node");
        }
        if let Some(nodes) = self.program.nodes {
            self.flags.set_nodes(nodes).map_err(Failure::bad_input)?;
            if self.device != DeviceChoice::Cpu {
                // The command finds its machine's GPUs as it would without Muster.
                self.device = DeviceChoice::Unmanaged;
            }
        }
        let mut tasks = self.local.task_options();
        let torchrun = Torchrun::from_flags(self.flags, !tasks.hosts.is_empty());
        let torchrun = torchrun.map_err(Failure::bad_input)?;
        tasks.join_timeout = torchrun.join_timeout;
        tasks.requeues = self.requeue;
        let options = JobOptions {
            nproc: self.nproc,
            device: self.device,
            groups: self.program.resolve_groups()?,
            program: self.program,
            is_fresh: self.fresh,
            reruns: self.rerun,
            takes_over: self.take_over,
            checkpoint_every: self.checkpoint_every,
            set: self.set,
            visible_ranks: self.ranks,
            local: self.local,
            command_line: self.command,
        };
        match &torchrun.launchers {
            Launchers::Single => {
                let launch = Launch::new(&options, &torchrun, None).await?;
                Box::pin(launch.run(None)).await
            }
            Launchers::Tasks => {
                run_on_all_tasks(&tasks, async |rendezvous| {
                    let launch = Launch::new(&options, &torchrun, rendezvous).await?;
                    Box::pin(launch.run(rendezvous)).await
                })
                .await
            }
            Launchers::Nodes(nodes) => {
                let launch = Launch::new(&options, &torchrun, None).await?;
                Box::pin(launch.run_on_nodes(nodes, self.requeue)).await
            }
        }
    }
}

/// Limits `-h` to the most common options, with one line for each.
fn shorten_help(arg: Arg) -> Arg {
    let summary = match arg.get_id().as_str() {
        "command" => "The script or program, and its arguments",
        "nproc" => "Number of ranks: N, MIN:MAX or gpu",
        "nodes" => "One process per machine, such as torchrun or Ray",
        "name" => "The job's name [default: the script's]",
        "fresh" => "Discard the saved run, and start over",
        "shards" => "Number of shards per step",
        "checkpoint_every" => "In steps (500) or time (10m)",
        "hosts" => "Further machines, as ssh host names",
        "json" => "Print only events, as JSON lines",
        _ => return arg.hide_short_help(true),
    };
    let details = arg.get_help().cloned().unwrap_or_default();
    arg.long_help(details).help(summary)
}

/// Accepts a `--set` value, unless its key affects how ranks are started and so needs its own flag.
fn parse_setting(text: &str) -> Result<String, &'static str> {
    let key = text.split_once('=').map_or("", |(key, _)| key.trim());
    match key.split_once('.') {
        Some(("train", "logical_shards")) => Err("use --shards instead"),
        Some(("train" | "checkpoint", _)) => Ok(text.to_owned()),
        _ => Err("expected train.KEY=VALUE or checkpoint.KEY=VALUE, such as train.on_spike=skip"),
    }
}
