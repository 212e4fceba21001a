//! Builds the job of `muster submit -- COMMAND` from the options of `muster run`.

use std::path::Path;

use clap::Args;
use muster_cluster::device::DeviceSpec;
use muster_cluster::job::source::Source;
use muster_cluster::job::{KindGuess, Override, keys};
use muster_program::jobs::quoted;
use muster_program::launch::hint::Prediction;
use muster_program::launch::request::{RequestedKind, RunOptions};

use super::devices::DeviceChoice;
use super::groups;
use super::options::ProgramOptions;
use super::program::{ProgramKind, resolve_command};
use super::ranks::{NumRanks, Ranks};
use crate::failure::Failure;
use crate::jobfile::JobArguments;

/// The keys with which `--set` decides the kind of a job.
const KIND_KEYS: [&str; 4] = [
    keys::train::LOGICAL_SHARDS.path(),
    keys::train::AUTO_SHARDS.path(),
    keys::program::ADAPT.path(),
    keys::program::GROUP_SIZE.path(),
];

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

    /// Whether each of the job's processes should get all GPUs of its machine, unless it requests a
    /// number.
    pub(crate) fn wants_whole_machines(&self, set: &[String]) -> bool {
        self.program.nodes.is_some()
            && !matches!(
                self.device,
                Some(DeviceChoice::Cpu | DeviceChoice::Unmanaged)
            )
            && setting(set, keys::workers::DEVICE.path()).is_none()
    }

    /// Makes `job` run `command_line`, which is not empty. Returns the values that the job's source
    /// must have, if its kind is a guess.
    pub(crate) fn apply(
        &self,
        command_line: &[String],
        job: &mut JobArguments,
    ) -> Result<Source, Failure> {
        let program_kind = if self.module {
            ProgramKind::Module
        } else {
            ProgramKind::Detect
        };
        let environment = self.program.environment();
        let command = if self.module || is_local(&command_line[0]) {
            resolve_command(command_line, program_kind, Path::new("."), environment)?
        } else {
            command_line.to_vec()
        };
        let mut request = self.program.to_request(&command);
        let default_name = || self.program.default_name(command_line, program_kind);
        request.name = Some(self.program.name.clone().unwrap_or_else(default_name));
        match self.device {
            // The request for a machine's GPUs selects the device, if the cluster has any.
            Some(DeviceChoice::Auto) if request.is_per_node => {}
            Some(DeviceChoice::Auto) => request.device = Some(DeviceSpec::Auto),
            Some(DeviceChoice::Cuda) => request.device = Some(DeviceSpec::Cuda(None)),
            Some(DeviceChoice::Unmanaged) => request.device = Some(DeviceSpec::Cpu),
            Some(DeviceChoice::Cpu) => request.hides_gpus = true,
            None => {}
        }

        let nodes = (self.program.nodes).map(|nodes| NumRanks::Range(nodes.min, nodes.max));
        let nproc = nodes.or(self.nproc);
        let ranks = nproc.unwrap_or(NumRanks::Exact(1)).resolve(0);
        let chosen = self.chosen_kind(ranks, &request.run, &job.set)?;
        request.max_ranks = ranks.max;
        if matches!(nproc, Some(NumRanks::Range(..))) {
            request.min_ranks = Some(ranks.min);
        }
        request.kind = chosen.unwrap_or_else(|| self.predict_kind(&command));
        if request.kind == RequestedKind::Script {
            self.program.check_for_script()?;
        }
        // A job with spares must not turn into a script later.
        let source = match chosen {
            None if request.num_spares == 0 => {
                guess_with_settings(request.to_guess(), &job.set).to_source()
            }
            _ => Source::new(),
        };
        job.use_generated(request.to_draft());
        job.flags.extend(self.overrides());
        Ok(source)
    }

    /// Returns the job's kind, if an option decides it.
    fn chosen_kind(
        &self,
        ranks: Ranks,
        run: &RunOptions,
        set: &[String],
    ) -> Result<Option<RequestedKind>, Failure> {
        let program = &self.program;
        let groups = program.resolve_groups()?;
        if let Some(groups) = groups {
            groups::check_ranks(groups, ranks, program.spares, program.shards)?;
        }
        if program.adapt || groups.is_some() || program.shards.is_some() {
            return Ok(Some(program.kind_with_shards(groups, program.shards)));
        }
        if KIND_KEYS.iter().any(|key| setting(set, key).is_some()) {
            return Ok(Some(RequestedKind::FromSettings));
        }
        let needs_run = run.need_run() || set.iter().any(|setting| is_only_for_run(setting));
        match (program.requests_script(), needs_run) {
            (true, false) => Ok(Some(RequestedKind::Script)),
            // The job's validation names the option that a script cannot have.
            (true, true) => Ok(Some(RequestedKind::FromSettings)),
            (false, true) => Ok(Some(RequestedKind::Run { num_shards: None })),
            (false, false) => Ok(None),
        }
    }

    fn predict_kind(&self, command: &[String]) -> RequestedKind {
        match self.program.predict(command, Path::new(".")) {
            Prediction::Run => RequestedKind::Run { num_shards: None },
            Prediction::Script => RequestedKind::Script,
        }
    }

    /// Returns the options that take precedence over `--set`.
    fn overrides(&self) -> Vec<Override> {
        let number = |number: Option<u32>| number.map(|number| number.to_string());
        let threads = number(self.program.threads.map(u32::from));
        let grace = number(self.shutdown_timeout);
        let hang_timeout = self.program.hang_timeout.as_deref().map(quoted);
        let settings = [
            ("--threads", keys::program::THREADS.path(), threads),
            (
                "--max-restarts",
                keys::program::RESTARTS.path(),
                number(self.max_restarts),
            ),
            (
                "--shutdown-timeout",
                keys::program::SHUTDOWN_TIMEOUT_S.path(),
                grace,
            ),
            (
                "--hang-timeout",
                keys::program::HANG_TIMEOUT.path(),
                hang_timeout,
            ),
        ];
        (settings.into_iter())
            .filter_map(|(flag, key, value)| Some(Override::for_flag(flag, key, &value?)))
            .collect()
    }
}

/// Returns the last value that `--set` gives to a key.
fn setting<'a>(set: &'a [String], key: &str) -> Option<&'a str> {
    let mut pairs = set.iter().filter_map(|setting| setting.split_once('='));
    let (_, value) = pairs.rfind(|(name, _)| name.trim() == key)?;
    Some(value.trim().trim_matches(['"', '\'']))
}

/// Whether a script's job refuses a `--set` value that a `muster.Run` program's accepts.
fn is_only_for_run(setting: &str) -> bool {
    let (key, value) = setting.split_once('=').unwrap_or_default();
    let key = key.trim();
    if key == keys::train::REDUCTION.path() {
        !value.contains("canonical")
    } else if key == keys::workers::REDUNDANCY.path() {
        !value.contains("full")
    } else {
        let for_any_program = [keys::train::NOT_FINITE.path(), keys::train::ALLOW.path()];
        key.starts_with("train.") && !for_any_program.contains(&key)
    }
}

/// Returns a guess in which `--set` replaces the options.
fn guess_with_settings(mut guess: KindGuess, set: &[String]) -> KindGuess {
    if setting(set, keys::workers::MIN.path()).is_some() {
        guess.script_min_ranks = None;
    }
    if let Some(location) = setting(set, keys::program::STATE_LOCATION.path()) {
        guess.run_state_location = Some(location.to_owned());
    }
    guess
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
