//! Builds the job of `muster submit -- COMMAND` from the options of `muster run`.

use std::path::Path;

use clap::Args;
use muster_cluster::job::Override;
use muster_cluster::job::program_settings::{AUTO_SHARDS_PATH, SHARDS_PATH};
use muster_program::jobs::{draft, quoted};
use muster_program::launch::hint::Prediction;

use super::devices::DeviceChoice;
use super::groups;
use super::options::ProgramOptions;
use super::program::{ProgramKind, resolve_command};
use super::ranks::{NumRanks, Ranks};
use crate::failure::Failure;
use crate::jobfile::JobArguments;

/// The options of `muster run` that apply on a cluster.
#[derive(Debug, Default, PartialEq, Args)]
#[command(
    next_help_heading = "Options for a command",
    mut_arg("threads", |arg| arg.help("OMP_NUM_THREADS for each rank [default: 1]"))
)]
pub(crate) struct CommandOptions {
    /// Number of ranks in the whole job: N, or MIN:MAX for an elastic job. With muster.Run, N means
    /// 1:N [default: 1]
    #[arg(long, value_name = "N", value_parser = parse_nproc)]
    nproc: Option<NumRanks>,
    /// The ranks' GPUs: cuda gives each rank its own, auto does so if the cluster has enough, cpu
    /// hides all GPUs, and unmanaged requests none [default: unmanaged]
    #[arg(long, value_enum, hide_possible_values = true, conflicts_with = "gpus")]
    device: Option<DeviceChoice>,
    /// Maximum number of times that all ranks restart after a failure [default: 3]
    #[arg(long, value_name = "N")]
    max_restarts: Option<u32>,
    /// Time that a script may take to exit after a signal [default: 30]
    #[arg(long, value_name = "SECONDS")]
    shutdown_timeout: Option<u32>,
    /// Run the program as a Python module, like python -m
    #[arg(long, short)]
    module: bool,
    #[command(flatten)]
    program: ProgramOptions,
}

impl CommandOptions {
    /// Whether the job is named after its program.
    pub(crate) fn has_default_name(&self) -> bool {
        self.program.name.is_none()
    }

    /// Makes `job` run `command_line`, which is not empty.
    pub(crate) fn apply(
        &self,
        command_line: &[String],
        job: &mut JobArguments,
    ) -> Result<(), Failure> {
        let kind = if self.module {
            ProgramKind::Module
        } else {
            ProgramKind::Detect
        };
        let environment = self.program.environment();
        let command = if self.module || is_local(&command_line[0]) {
            resolve_command(command_line, kind, Path::new("."), environment)?
        } else {
            command_line.to_vec()
        };
        let name = self.program.name.clone();
        let name = name.unwrap_or_else(|| self.program.default_name(command_line, kind));
        let mut keys = vec![("name", quoted(&name))];
        let mut ranks = self.nproc.unwrap_or(NumRanks::Exact(1)).resolve(0);
        let mut shards = self.program.shards;
        if let Some(spec) = self.program.resolve_groups()? {
            if shards.is_some() || !self.program.adapt {
                shards = Some(groups::choose_shards(spec, &mut ranks, shards, None)?);
            }
            keys.extend(groups::keys(spec));
        }
        let shards_key = match shards {
            Some(shards) => Some((SHARDS_PATH, shards.to_string())),
            None => self
                .has_auto_shards(&command, job)
                .then(|| (AUTO_SHARDS_PATH, true.to_string())),
        };
        let has_managed_state = shards_key.is_some() || self.program.adapt;
        if has_managed_state && !matches!(self.nproc, Some(NumRanks::Range(..))) {
            ranks.min = 1;
        }
        keys.extend(shards_key);
        let Ranks { min, max } = ranks;
        keys.extend([
            ("workers.min", min.to_string()),
            ("workers.max", max.to_string()),
        ]);
        keys.extend(self.program.keys());
        keys.extend(self.program.managed_state_keys());
        keys.extend(self.device.map(|device| match device {
            DeviceChoice::Auto => ("workers.device", quoted("auto")),
            DeviceChoice::Cuda => ("workers.device", quoted("cuda")),
            DeviceChoice::Cpu => ("workers.gpus", "0".to_owned()),
            DeviceChoice::Unmanaged => ("workers.device", quoted("cpu")),
        }));
        job.use_generated(draft(&command, &keys));
        job.flags.extend(self.overrides());
        Ok(())
    }

    /// Whether the command trains with `muster.Run`, and no option decides how it starts.
    fn has_auto_shards(&self, command: &[String], job: &JobArguments) -> bool {
        let deciding_keys = [
            SHARDS_PATH,
            AUTO_SHARDS_PATH,
            "program.group_size",
            "program.hang_timeout",
        ];
        let mut keys = job.set.iter().filter_map(|it| it.split('=').next());
        !keys.any(|key| deciding_keys.contains(&key.trim()))
            && self.program.hang_timeout.is_none()
            && self.program.predict(command, Path::new(".")) == Prediction::Run
    }

    fn overrides(&self) -> Vec<Override> {
        let number = |number: Option<u32>| number.map(|number| number.to_string());
        let threads = number(self.program.threads.map(u32::from));
        let grace = number(self.shutdown_timeout);
        let hang_timeout = self.program.hang_timeout.as_deref().map(quoted);
        let settings = [
            ("--threads", "program.threads", threads),
            (
                "--max-restarts",
                "program.restarts",
                number(self.max_restarts),
            ),
            ("--shutdown-timeout", "program.shutdown_timeout_s", grace),
            ("--hang-timeout", "program.hang_timeout", hang_timeout),
        ];
        (settings.into_iter())
            .filter_map(|(flag, key, value)| Some(Override::for_flag(flag, key, &value?)))
            .collect()
    }
}

/// Whether a program must exist on this machine. Any other may be installed on the workers only.
fn is_local(program: &str) -> bool {
    let path = Path::new(program);
    path.is_file() || path.is_relative() && (program.contains('/') || program.ends_with(".py"))
}

fn parse_nproc(text: &str) -> Result<NumRanks, &'static str> {
    match text.parse::<NumRanks>() {
        Ok(ranks @ (NumRanks::Exact(_) | NumRanks::Range(..))) => Ok(ranks),
        _ => Err("expected a number such as 4, or MIN:MAX; request GPUs with --gpus"),
    }
}
