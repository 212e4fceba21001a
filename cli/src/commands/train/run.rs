//! `muster run`: launches a program on several local ranks, like `torchrun`. The program runs as an
//! ordinary job.

use std::path::Path;
use std::str::FromStr;

use clap::Args;
use muster_program::environment::Framework;
use muster_program::jobs::{draft, quoted};
use muster_worker::devices::Inventory;

use crate::arguments::parse_nonzero;
use crate::failure::{Failure, Outcome};
use crate::jobfile::{first_unclaimed_name, prepare_program};
use crate::local::is_in_use;
use crate::local::local_job::{LocalJob, LocalOptions};
use crate::local::tasks::{Rendezvous, run_on_all_tasks};
use crate::render::output::eprint_line;
use crate::startup::raise_open_file_limit;

/// Launch a program on several ranks, as a fault-tolerant torchrun replacement
#[derive(Debug, Args)]
#[command(
    after_help = "Examples: muster run --nproc 4 -- python train.py --lr 0.1\n          muster run --nproc \
     gpu -- python -m package.train\n\nEach rank gets the environment variables that torchrun \
     sets. If a rank fails, all ranks restart from the program's own checkpoint. A program that \
     fails before the rendezvous completes is not restarted. Ctrl-C stops all ranks (SIGINT, \
     then SIGTERM after 20 s and SIGKILL after 30 s), and a second Ctrl-C stops them \
     immediately. To run a program on a cluster, use a job file with a [program] section: see \
     `muster job-reference --program`.\n\nExit code: 0 all ranks exited with 0, 2 invalid input, \
     130 interrupted; otherwise the exit code of the failed program."
)]
pub(crate) struct Run {
    /// Number of ranks: N, MIN:MAX, gpu or auto. MIN:MAX makes the job elastic: it continues with
    /// fewer ranks if some cannot start. A job with --shards is elastic even without MIN:MAX. gpu
    /// starts one rank per GPU. auto does the same, but starts one rank per core if there are no
    /// GPUs [default: 1, or the number of tasks in a Slurm step]
    #[arg(long, value_name = "N")]
    nproc: Option<NumRanks>,
    /// Number of ranks per machine, as in torchrun
    #[arg(
        long,
        alias = "nproc_per_node",
        value_name = "N",
        hide = true,
        conflicts_with = "nproc"
    )]
    nproc_per_node: Option<NumRanks>,
    /// The job's name [default: derived from the program]
    #[arg(long)]
    name: Option<String>,
    /// Maximum number of times that all ranks restart after a failure
    #[arg(long, alias = "max_restarts", value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(..=1_000_000))]
    max_restarts: u32,
    /// Split each step into this many logical shards, for a program that trains with muster.Run. No
    /// step is ever lost, and results are bitwise identical for any number of ranks
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    shards: Option<u32>,
    /// With --shards: discard any earlier run with this name and start over
    #[arg(long, requires = "shards")]
    fresh: bool,
    /// OMP_NUM_THREADS for each rank [default: its current value, or 1]
    #[arg(long, value_name = "N", value_parser = parse_nonzero::<std::num::NonZero<u32>>)]
    threads: Option<std::num::NonZero<u32>>,
    /// Python modules to import once instead of at every restart [default: torch, if the script
    /// mentions it]
    #[arg(long, value_name = "MODULE", value_delimiter = ',')]
    preload: Option<Vec<String>>,
    /// Also set this framework's environment variables for each rank
    #[arg(long, value_name = "FRAMEWORK", value_parser = clap::builder::PossibleValuesParser::new(Framework::NAMES))]
    env: Option<String>,
    /// Print only the output of these ranks
    #[arg(long, value_name = "RANK", value_delimiter = ',')]
    ranks: Vec<u32>,
    #[command(flatten)]
    local: LocalOptions,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// The requested number of ranks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NumRanks {
    Number(u32),
    Range(u32, u32),
    /// One per GPU.
    Gpus,
    /// One per GPU, or one per core without GPUs.
    Auto,
}

impl FromStr for NumRanks {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| text.parse::<u32>().ok().filter(|number| *number > 0);
        let parsed = match text {
            "gpu" => Some(Self::Gpus),
            "auto" => Some(Self::Auto),
            text => match text.split_once(':') {
                Some((min, max)) => {
                    let bounds = number(min).zip(number(max));
                    let bounds = bounds.filter(|(min, max)| min <= max);
                    bounds.map(|(min, max)| Self::Range(min, max))
                }
                None => number(text).map(Self::Number),
            },
        };
        Ok(parsed.ok_or("expected a number such as 4, MIN:MAX, gpu or auto")?)
    }
}

impl Run {
    pub(crate) async fn run(self) -> Outcome {
        raise_open_file_limit();
        let (state, hosts) = (
            self.local.state().map(Path::to_owned),
            self.local.hosts().to_vec(),
        );
        run_on_all_tasks(state.as_deref(), &hosts, async |rendezvous| {
            self.run_locally(rendezvous).await
        })
        .await
    }

    async fn run_locally(self, rendezvous: Option<&Rendezvous>) -> Outcome {
        let folder = std::env::current_dir()?;
        check_program(&self.command[0], &folder)?;
        let num_tasks = rendezvous.map_or(1, |rendezvous| rendezvous.num_tasks);
        let (min, max, num_gpus) = self.num_ranks(num_tasks)?;
        let env_threads = std::env::var("OMP_NUM_THREADS").ok();
        let env_threads = env_threads.and_then(|threads| threads.parse().ok());
        let threads = self
            .threads
            .or(env_threads)
            .map_or(1, std::num::NonZero::get);
        let mut keys = vec![
            ("workers.min", min.to_string()),
            ("workers.max", max.to_string()),
            ("program.threads", threads.to_string()),
            ("program.restarts", self.max_restarts.to_string()),
        ];
        if let Some(shards) = self.shards {
            keys.push(("train.logical_shards", shards.to_string()));
        }
        if num_gpus > 0 {
            keys.push(("workers.device", quoted("cuda")));
        }
        if let Some(framework) = &self.env {
            keys.push(("program.env", quoted(framework)));
        }
        if let Some(modules) = &self.preload {
            let modules: Vec<String> = modules.iter().map(|module| quoted(module)).collect();
            keys.push(("program.preload", format!("[{}]", modules.join(", "))));
        }
        let text = draft(&self.command, &keys);
        let name = match &self.name {
            Some(name) => name.clone(),
            None => self.unclaimed_name(&folder)?,
        };
        let job = LocalJob {
            request: prepare_program(&text, &name, folder, self.fresh)?,
            options: self.local,
            name_option: "--name",
            workers: rendezvous.map_or(max, |rendezvous| rendezvous.processes_per_task(max)),
            gpus: (0..num_gpus).collect(),
            shares_gpus: false,
            threads: threads as usize,
            coordinators: None,
            visible_ranks: self.ranks,
            warnings: Vec::new(),
            rendezvous,
        };
        job.run().await
    }

    /// Chooses the default job name. Programs with the same name in different directories are
    /// different jobs, and must not resume from each other's saved state.
    fn unclaimed_name(&self, folder: &Path) -> Result<String, Failure> {
        let preferred = derive_job_name(&self.command);
        let folder_name = folder.file_name().unwrap_or_default().to_string_lossy();
        let fallback = sanitize_job_name(&format!("{preferred}-{folder_name}"));
        let runs_dir = self.local.runs_dir(self.shards.is_some())?;
        let (name, owner) = first_unclaimed_name(preferred, &fallback, folder, &runs_dir);
        if let Some(owner) = owner {
            let owner = owner.display();
            let message = format!(
                "using job name {name}, because the default name is taken by a program in {owner}"
            );
            eprint_line(&message);
        }
        if self.shards.is_some() || !is_in_use(&runs_dir.join(&name)) {
            return Ok(name);
        }
        // Without --shards, Muster saves no state for the program, so several copies may run at
        // once.
        let mut numbered = (2..).map(|number| format!("{name}-{number}"));
        let free = numbered.find(|name| !is_in_use(&runs_dir.join(name)));
        Ok(free.unwrap_or(name))
    }

    /// Returns the minimum and maximum number of ranks over all machines, and the number of GPUs
    /// used per machine.
    fn num_ranks(&self, num_machines: u32) -> Result<(u32, u32, u32), Failure> {
        let (min, max, num_gpus) = self.requested_ranks(num_machines)?;
        let requested = self.nproc.or(self.nproc_per_node);
        let has_explicit_min = matches!(requested, Some(NumRanks::Range(..)));
        // With --shards, any rank can compute any part of a step. The surviving ranks can therefore
        // continue without waiting for a replacement.
        let min = if self.shards.is_some() && !has_explicit_min {
            1
        } else {
            min
        };
        Ok((min, max, num_gpus))
    }

    fn requested_ranks(&self, num_machines: u32) -> Result<(u32, u32, u32), Failure> {
        let gpus = || {
            let inventory = Inventory::of_this_machine();
            let number = u32::try_from(inventory.usable().len()).unwrap_or(u32::MAX);
            (number, inventory.unavailable_reason)
        };
        let total = |number: u32| number.saturating_mul(num_machines);
        match self.nproc_per_node {
            Some(NumRanks::Range(min, max)) => return Ok((total(min), total(max), 0)),
            Some(NumRanks::Number(number)) => return Ok((total(number), total(number), 0)),
            _ => {}
        }
        match self.nproc.or(self.nproc_per_node) {
            None => Ok((num_machines, num_machines, 0)),
            Some(NumRanks::Number(number)) => Ok((number, number, 0)),
            Some(NumRanks::Range(min, max)) => Ok((min, max, 0)),
            Some(NumRanks::Gpus) => match gpus() {
                (0, reason) => {
                    let reason = reason.unwrap_or_else(|| "this machine has no GPU".to_owned());
                    let message = format!("--nproc gpu: {reason}; specify a number of ranks");
                    Err(Failure::bad_input(message))
                }
                (number, _) => Ok((total(number), total(number), number)),
            },
            Some(NumRanks::Auto) => match gpus() {
                (0, _) => {
                    let cores = std::thread::available_parallelism();
                    let number = cores.map_or(1, std::num::NonZero::get);
                    let number = u32::try_from(number).unwrap_or(u32::MAX);
                    Ok((total(number), total(number), 0))
                }
                (number, _) => Ok((total(number), total(number), number)),
            },
        }
    }
}

/// Checks that the program exists before any process is started.
fn check_program(program: &str, folder: &Path) -> Result<(), Failure> {
    if program.starts_with('-') {
        return Err(Failure::bad_input(format!(
            "{program}: unknown option; see `muster run --help`. Use --nproc N for the \
             number of ranks; rendezvous options are not needed"
        )));
    }
    let exists = match program.contains('/') {
        true => folder.join(program).is_file(),
        false => {
            let path = std::env::var_os("PATH").unwrap_or_default();
            std::env::split_paths(&path).any(|folder| folder.join(program).is_file())
        }
    };
    if exists {
        return Ok(());
    }
    let hint = match folder.join(program).is_file() {
        true => format!("; use ./{program}, or run it with an interpreter"),
        false => String::new(),
    };
    Err(Failure::bad_input(format!(
        "{program}: program not found{hint}"
    )))
}

/// Derives a job name from the script, module or executable.
fn derive_job_name(command: &[String]) -> String {
    let is_python = Path::new(&command[0])
        .file_name()
        .is_some_and(|name| name.to_string_lossy().starts_with("python"));
    let mut arguments = command.iter().skip(1);
    let target = arguments.find(|argument| !argument.starts_with('-'));
    let target = target.filter(|_| is_python).unwrap_or(&command[0]);
    let target = Path::new(target);
    let stem = match command.get(1).is_some_and(|option| option == "-m") {
        true => target.as_os_str(),
        false => target.file_stem().unwrap_or_default(),
    };
    sanitize_job_name(&stem.to_string_lossy())
}

/// Replaces all characters that are invalid in a job name.
fn sanitize_job_name(text: &str) -> String {
    let sanitize = |c: char| match c.is_ascii_alphanumeric() || "-_.".contains(c) {
        true => c,
        false => '-',
    };
    let name: String = text.chars().map(sanitize).take(63).collect();
    match name.trim_start_matches(['-', '_', '.']) {
        "" => "program".to_owned(),
        name => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn job_is_named_after_its_program() {
        for (command, name) in [
            (&["python", "-u", "a/train gpt.py", "--x"][..], "train-gpt"),
            (&["python3.11", "-m", "package.train"], "package.train"),
            (&["./bin/solve", "a.txt"], "solve"),
            (&["python", "_.py"], "program"),
        ] {
            let command: Vec<String> = command
                .iter()
                .map(|&argument| argument.to_owned())
                .collect();
            assert_eq!(derive_job_name(&command), name);
        }
    }
}
