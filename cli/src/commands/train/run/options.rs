//! The options that `muster run` and `muster submit -- COMMAND` share.

use std::num::NonZero;
use std::path::Path;

use clap::Args;
use muster_cluster::job::{GroupSpec, keys};
use muster_program::environment::Framework;
use muster_program::hang::HangPolicy;
use muster_program::jobs::group_conflict;
use muster_program::launch::hint::{Prediction, predict};
use muster_program::launch::request::{
    EnvironmentRequest, ProgramRequest, RequestedKind, RunOptions,
};

use super::groups::GroupFlags;
use super::program::{Environment, ProgramKind, derive_job_name, recipe_name};
use super::ranks::{Ranks, parse_range};
use crate::arguments::{heading, parse_nonzero};
use crate::failure::Failure;
use crate::jobfile::image::ImageOptions;

#[derive(Debug, Default, PartialEq, Args)]
pub(super) struct ProgramOptions {
    /// The job's name [default: derived from the program]
    #[arg(long)]
    pub(super) name: Option<String>,
    /// Split each step's batch into this many shards. Each shard is like one process of DDP.
    /// Results are bitwise identical on any number of ranks up to this one [default: the shards
    /// argument of muster.Run, or one per rank or replica group of the job's first launch]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..), help_heading = heading::MANAGED)]
    pub(super) shards: Option<u32>,
    /// Keep this many processes ready, each on its own device, to replace failed ranks. They are
    /// added to a total that --nproc gives as a number. Otherwise they are among the processes of
    /// the nodes, tasks or GPUs
    #[arg(
        long,
        value_name = "N",
        default_value = "0",
        conflicts_with_all = ["torchrun", "nodes", "until_rank_0_exits", "env"],
        help_heading = heading::MANAGED
    )]
    pub(super) spares: u32,
    /// Make the program's trainer fault tolerant without changing its code: Transformers, TRL,
    /// Sentence Transformers, Lightning, LLaMA-Factory or Axolotl. The global batch is that of
    /// --shards processes
    #[arg(long, conflicts_with_all = ["torchrun", "env"], help_heading = heading::MANAGED)]
    pub(super) adapt: bool,
    /// Continue with a warning where Muster would refuse a program's way of training. Each refusal
    /// states its name; may be repeated
    #[arg(long, value_name = "NAME", value_delimiter = ',', env = "MUSTER_ALLOW", help_heading = heading::MANAGED)]
    allow: Vec<String>,
    /// Start the program with torchrun's variables, although its code imports muster.Run or an
    /// adapter
    #[arg(long, conflicts_with_all = ["shards", "group_size"], help_heading = heading::SCRIPTS)]
    torchrun: bool,
    /// Start the command once on each of N machines (or MIN:MAX), for one that starts its own
    /// processes: torchrun, accelerate launch, deepspeed, Lightning or Ray. It gets the machine's
    /// GPUs, NODE_RANK, NNODES, MASTER_ADDR and MASTER_PORT, but no RANK or WORLD_SIZE
    #[arg(
        long,
        value_name = "N",
        value_parser = parse_nodes,
        conflicts_with_all = ["nproc", "shards", "adapt", "group_size", "env", "hang_timeout", "preload"],
        help_heading = heading::MACHINES
    )]
    pub(super) nodes: Option<Ranks>,
    /// Once rank 0 has succeeded, stop the other ranks and complete the job, as for a driver with
    /// its servers
    #[arg(long, conflicts_with_all = ["shards", "adapt", "group_size"], help_heading = heading::SCRIPTS)]
    until_rank_0_exits: bool,
    #[command(flatten)]
    groups: GroupFlags,
    /// How long ranks wait for a stuck rank: a duration such as 45m, or "off". A torchrun script
    /// is then restarted [default: only warn, after 1m]. With muster.Run, that rank is replaced
    /// [default: 30m; never less than 600 heartbeat timeouts]
    #[arg(long, value_name = "DURATION", value_parser = parse_hang_timeout)]
    pub(super) hang_timeout: Option<String>,
    /// OMP_NUM_THREADS for each rank [default: its current value, or else 1; unset for a torchrun
    /// script with one rank per node]
    #[arg(long, value_name = "N", value_parser = parse_nonzero::<NonZero<u32>>, help_heading = heading::ENVIRONMENT)]
    pub(super) threads: Option<NonZero<u32>>,
    /// Run the program in a virtual environment that each machine builds with uv from this
    /// requirements file or uv project
    #[arg(long, value_name = "PATH", conflicts_with = "image", help_heading = heading::ENVIRONMENT)]
    requirements: Option<String>,
    #[command(flatten)]
    image: ImageOptions,
    /// Python modules to import once instead of at every restart [default: torch, if the script
    /// mentions it]
    #[arg(long, value_name = "MODULE", value_delimiter = ',', help_heading = heading::ENVIRONMENT)]
    preload: Option<Vec<String>>,
    /// Whether ranks copy the state to undo a failed update and to write checkpoints in the
    /// background [default: auto, which with several ranks undoes updates only up to 256 MiB of
    /// state]
    #[arg(long, value_name = "WHEN", value_parser = ["auto", "always", "never"], help_heading = heading::MANAGED)]
    copy_state: Option<String>,
    /// Keep the state on the device and reduce over NCCL or gloo, or copy it to the host in every
    /// step [default: auto, device on several GPUs]
    #[arg(long, value_name = "WHERE", value_parser = ["auto", "host", "device"], help_heading = heading::MANAGED)]
    state_location: Option<String>,
    /// Shard the optimizer state across ranks (ZeRO-1), with two copies of each part
    #[arg(long, help_heading = heading::MANAGED)]
    shard_optimizer: bool,
    /// "fast" uses the all-reduce of NCCL or gloo, whose result depends on the number of ranks
    /// [default: canonical]
    #[arg(long, value_name = "KIND", value_parser = ["canonical", "fast"], help_heading = heading::MANAGED)]
    reduction: Option<String>,
    /// Do not turn on deterministic algorithms on GPUs. Failures still cost no step, but results
    /// vary from run to run
    #[arg(long, help_heading = heading::MANAGED)]
    no_deterministic: bool,
    /// Encrypt the TCP connections between ranks. A script's own connections (NCCL, gloo, TCPStore)
    /// stay unencrypted
    #[arg(long, help_heading = heading::MANAGED)]
    pub(super) encrypt: bool,
    /// Also set this framework's environment variables for each rank
    #[arg(long, value_name = "FRAMEWORK", value_parser = clap::builder::PossibleValuesParser::new(Framework::NAMES), help_heading = heading::SCRIPTS)]
    pub(super) env: Option<String>,
}

impl ProgramOptions {
    pub(super) fn environment(&self) -> Environment {
        if self.image.is_set() {
            Environment::Image
        } else if self.requirements.is_some() {
            Environment::Requirements
        } else {
            Environment::Machine
        }
    }

    /// Returns the name of a job without `--name`.
    pub(super) fn default_name(&self, command: &[String], kind: ProgramKind) -> String {
        let recipe = recipe_name(command).filter(|_| self.adapt || self.nodes.is_some());
        recipe.unwrap_or_else(|| derive_job_name(command, kind))
    }

    /// Whether an option makes the program a torchrun script, whatever its code is.
    pub(super) fn requests_script(&self) -> bool {
        self.stays_script() || self.env.is_some()
    }

    /// Whether the program remains a script even if it creates a `muster.Run`.
    pub(super) fn stays_script(&self) -> bool {
        self.torchrun || self.nodes.is_some() || self.until_rank_0_exits
    }

    /// Refuses spares for a torchrun script. They would move its ranks to other nodes, away from the
    /// checkpoints on their disks.
    pub(super) fn check_for_script(&self) -> Result<(), Failure> {
        if self.spares > 0 {
            return Err(Failure::bad_input(
                "--spares does not apply to a torchrun script, whose ranks all restart; remove it, \
                 add --adapt, or pass --shards if the program trains with muster.Run",
            ));
        }
        Ok(())
    }

    /// Predicts whether a command without `--shards` trains with `muster.Run`.
    pub(super) fn predict(&self, command: &[String], folder: &Path) -> Prediction {
        if self.requests_script() {
            return Prediction::Script;
        }
        let python_path = std::env::var_os("PYTHONPATH").unwrap_or_default();
        predict(
            command,
            folder,
            &Vec::from_iter(std::env::split_paths(&python_path)),
        )
    }

    /// Returns the replica groups, and refuses the flags that they do not support.
    pub(super) fn resolve_groups(&self) -> Result<Option<GroupSpec>, Failure> {
        let groups = self.groups.resolve()?;
        let location = self.state_location.as_deref();
        let redundancy = self.shard_optimizer.then_some("shadow");
        let reduction = self.reduction.as_deref();
        let encrypt = self.encrypt.then_some("true");
        for (flag, path, value) in [
            (
                "--state-location host",
                keys::program::STATE_LOCATION.path(),
                location,
            ),
            (
                "--shard-optimizer",
                keys::workers::REDUNDANCY.path(),
                redundancy,
            ),
            ("--reduction fast", keys::train::REDUCTION.path(), reduction),
            ("--encrypt", keys::workers::ENCRYPT.path(), encrypt),
        ] {
            if let Some(reason) = groups.and_then(|_| group_conflict(path, value?)) {
                return Err(Failure::bad_input(format!(
                    "{flag} conflicts with --group-size, because {reason}; remove {flag}"
                )));
            }
        }
        Ok(groups)
    }

    /// Returns the request for a script with these options. The caller sets its kind and its ranks.
    pub(super) fn to_request(&self, command: &[String]) -> ProgramRequest {
        ProgramRequest {
            command: command.to_vec(),
            num_spares: self.spares,
            is_per_node: self.nodes.is_some(),
            ends_with_first_rank: self.until_rank_0_exits,
            is_encrypted: self.encrypt,
            environment: EnvironmentRequest {
                requirements: self.requirements.clone(),
                framework: self.env.clone(),
                preload: self.preload.clone(),
                ..self.image.to_environment()
            },
            hang_timeout: self.hang_timeout.clone(),
            copy_state: self.copy_state.clone(),
            allowed: self.allow.clone(),
            run: RunOptions {
                state_location: self.state_location.clone(),
                shards_optimizer: self.shard_optimizer,
                reduction: self.reduction.clone(),
                is_nondeterministic: self.no_deterministic,
                checkpoint_every: None,
            },
            ..ProgramRequest::default()
        }
    }

    /// Returns the kind of a job that has shards, with this number or the default.
    pub(super) fn kind_with_shards(
        &self,
        groups: Option<GroupSpec>,
        num_shards: Option<u32>,
    ) -> RequestedKind {
        match groups {
            _ if self.adapt => RequestedKind::Adapted { groups, num_shards },
            Some(groups) => RequestedKind::Groups { groups, num_shards },
            None => RequestedKind::Run { num_shards },
        }
    }
}

fn parse_nodes(text: &str) -> Result<Ranks, &'static str> {
    let (min, max) = parse_range(text).ok_or("expected a number such as 2, or MIN:MAX")?;
    Ok(Ranks { min, max })
}

fn parse_hang_timeout(text: &str) -> Result<String, &'static str> {
    text.parse::<HangPolicy>().map(|_| text.to_owned())
}
