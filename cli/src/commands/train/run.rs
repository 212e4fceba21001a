//! `muster run`: a program on several ranks of this machine, as `torchrun` starts it. It becomes a job like any other.

use std::path::Path;
use std::str::FromStr;

use clap::Args;
use muster_program::environment::Framework;
use muster_program::jobs::{draft, quoted};
use muster_worker::devices::Inventory;

use crate::arguments::at_least_one;
use crate::failure::{Failure, Outcome};
use crate::jobfile::{prepare_program, unclaimed};
use crate::local::is_in_use;
use crate::local::local_job::{LocalJob, LocalOptions};
use crate::local::tasks::{Meeting, over_all_tasks};
use crate::render::output::eprint_line;
use crate::startup::raise_open_files;

/// Run a program on several ranks of this machine, as torchrun does
#[derive(Debug, Args)]
#[command(after_help = "\
Examples: muster run --nproc 4 -- python train.py --lr 0.1
          muster run --nproc gpu -- python -m package.train

Each rank finds its place by the variables that torchrun sets. Where one fails, all begin anew, from what the program \
has saved itself; a program that fails before its ranks have found each other does not begin anew. Ctrl-C ends all \
ranks (SIGINT, SIGTERM after 20 s, SIGKILL after 30 s), a second one at once. On a cluster a job file does the same: \
[program], in `muster job-reference --program`.

Exit code: 0 all ranks ended with 0, 2 the input is wrong, 130 interrupted; else that of the program that failed.")]
pub(crate) struct Run {
    /// How many ranks: a number; MIN:MAX, to go on with fewer while some cannot be started, as all
    /// programs with --shards do; gpu, one for each GPU; or auto, one for each GPU, else for each processor
    /// [default: 1, or as many as the tasks of a Slurm step]
    #[arg(long, value_name = "N")]
    nproc: Option<NumRanks>,
    /// The same for each machine, as torchrun has it
    #[arg(
        long,
        alias = "nproc_per_node",
        value_name = "N",
        hide = true,
        conflicts_with = "nproc"
    )]
    nproc_per_node: Option<NumRanks>,
    /// The job's name [default: after the program]
    #[arg(long)]
    name: Option<String>,
    /// How often all ranks begin anew because one failed
    #[arg(long, alias = "max_restarts", value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(..=1_000_000))]
    max_restarts: u32,
    /// Cut each step into so many shards, for a program that trains with muster.Run: its steps are never lost, and end in
    /// the same bits for any number of ranks
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    shards: Option<u32>,
    /// With --shards: start over, whatever was there under the job's name
    #[arg(long, requires = "shards")]
    fresh: bool,
    /// OMP_NUM_THREADS of each rank [default: what it is here, else 1]
    #[arg(long, value_name = "N", value_parser = at_least_one::<std::num::NonZero<u32>>)]
    threads: Option<std::num::NonZero<u32>>,
    /// Python modules to import once, and not at each start [default: torch, where the script names it]
    #[arg(long, value_name = "MODULE", value_delimiter = ',')]
    preload: Option<Vec<String>>,
    /// Tell each rank its place in this framework's variables, too
    #[arg(long, value_name = "FRAMEWORK", value_parser = clap::builder::PossibleValuesParser::new(Framework::NAMES))]
    env: Option<String>,
    /// Print only what these ranks print
    #[arg(long, value_name = "RANK", value_delimiter = ',')]
    ranks: Vec<u32>,
    #[command(flatten)]
    here: LocalOptions,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

/// How many ranks a program has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NumRanks {
    Number(u32),
    Between(u32, u32),
    /// One for each GPU.
    Gpus,
    /// One for each GPU, or else for each processor.
    Auto,
}

impl FromStr for NumRanks {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| text.parse::<u32>().ok().filter(|number| *number > 0);
        let found = match text {
            "gpu" => Some(Self::Gpus),
            "auto" => Some(Self::Auto),
            text => match text.split_once(':') {
                Some((min, max)) => {
                    let bounds = number(min).zip(number(max));
                    let bounds = bounds.filter(|(min, max)| min <= max);
                    bounds.map(|(min, max)| Self::Between(min, max))
                }
                None => number(text).map(Self::Number),
            },
        };
        Ok(found.ok_or("expected a number such as 4, MIN:MAX, gpu or auto")?)
    }
}

impl Run {
    pub(crate) async fn run(self) -> Outcome {
        raise_open_files();
        let (state, hosts) = (
            self.here.state().map(Path::to_owned),
            self.here.hosts().to_vec(),
        );
        over_all_tasks(state.as_deref(), &hosts, async |meeting| {
            self.run_here(meeting).await
        })
        .await
    }

    async fn run_here(self, meeting: Option<&Meeting>) -> Outcome {
        let folder = std::env::current_dir()?;
        check_program(&self.command[0], &folder)?;
        let num_tasks = meeting.map_or(1, |meeting| meeting.num_tasks);
        let (min, max, num_gpus) = self.num_ranks(num_tasks)?;
        let here = std::env::var("OMP_NUM_THREADS").ok();
        let here = here.and_then(|threads| threads.parse().ok());
        let threads = self.threads.or(here).map_or(1, std::num::NonZero::get);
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
            prepared: prepare_program(&text, &name, folder, self.fresh)?,
            options: self.here,
            name_option: "--name",
            workers: meeting.map_or(max, |meeting| meeting.share(max)),
            gpus: (0..num_gpus).collect(),
            shares_gpus: false,
            threads: threads as usize,
            coordinators: None,
            shown_ranks: self.ranks,
            warnings: Vec::new(),
            meeting,
        };
        job.run().await
    }

    /// The name of a job that was given none. A program of the same name that was started in another folder is another
    /// job, which may have steps.
    fn unclaimed_name(&self, folder: &Path) -> Result<String, Failure> {
        let first = name_of(&self.command);
        let in_folder = folder.file_name().unwrap_or_default().to_string_lossy();
        let second = as_name(&format!("{first}-{in_folder}"));
        let runs = self.here.runs(self.shards.is_some())?;
        let (name, other) = unclaimed(first, &second, folder, &runs);
        if let Some(other) = other {
            let other = other.display();
            let what = format!(
                "{name}: named after this folder, too, since a program of {other} has the shorter name"
            );
            eprint_line(&what);
        }
        if self.shards.is_some() || !is_in_use(&runs.join(&name)) {
            return Ok(name);
        }
        // Nothing is kept of a program without shards: it may run several times at once.
        let mut numbered = (2..).map(|number| format!("{name}-{number}"));
        let free = numbered.find(|name| !is_in_use(&runs.join(name)));
        Ok(free.unwrap_or(name))
    }

    /// The fewest and the most ranks on so many machines, and how many GPUs they get on each.
    fn num_ranks(&self, num_machines: u32) -> Result<(u32, u32, u32), Failure> {
        let (min, max, num_gpus) = self.asked_ranks(num_machines)?;
        let asked = self.nproc.or(self.nproc_per_node);
        let says_min = matches!(asked, Some(NumRanks::Between(..)));
        // Steps of muster.Run need no rank in particular: those that are left need not wait for the one that comes.
        let min = if self.shards.is_some() && !says_min {
            1
        } else {
            min
        };
        Ok((min, max, num_gpus))
    }

    fn asked_ranks(&self, num_machines: u32) -> Result<(u32, u32, u32), Failure> {
        let gpus = || {
            let inventory = Inventory::of_this_machine();
            let number = u32::try_from(inventory.usable().len()).unwrap_or(u32::MAX);
            (number, inventory.why_none)
        };
        let on_all = |number: u32| number.saturating_mul(num_machines);
        match self.nproc_per_node {
            Some(NumRanks::Between(min, max)) => return Ok((on_all(min), on_all(max), 0)),
            Some(NumRanks::Number(number)) => return Ok((on_all(number), on_all(number), 0)),
            _ => {}
        }
        match self.nproc.or(self.nproc_per_node) {
            None => Ok((num_machines, num_machines, 0)),
            Some(NumRanks::Number(number)) => Ok((number, number, 0)),
            Some(NumRanks::Between(min, max)) => Ok((min, max, 0)),
            Some(NumRanks::Gpus) => match gpus() {
                (0, why) => {
                    let why = why.unwrap_or_else(|| "this machine has no GPU".to_owned());
                    let what = format!("--nproc gpu: {why}; say how many ranks");
                    Err(Failure::bad_input(what))
                }
                (number, _) => Ok((on_all(number), on_all(number), number)),
            },
            Some(NumRanks::Auto) => match gpus() {
                (0, _) => {
                    let processors = std::thread::available_parallelism();
                    let number = processors.map_or(1, std::num::NonZero::get);
                    let number = u32::try_from(number).unwrap_or(u32::MAX);
                    Ok((on_all(number), on_all(number), 0))
                }
                (number, _) => Ok((on_all(number), on_all(number), number)),
            },
        }
    }
}

/// Refuses a program that is not there, before anything is started.
fn check_program(program: &str, folder: &Path) -> Result<(), Failure> {
    if program.starts_with('-') {
        return Err(Failure::bad_input(format!(
            "{program}: there is no such option; `muster run --help` lists all. --nproc N says how many ranks, and nothing \
             has to be said of where they meet"
        )));
    }
    let is_there = match program.contains('/') {
        true => folder.join(program).is_file(),
        false => {
            let path = std::env::var_os("PATH").unwrap_or_default();
            std::env::split_paths(&path).any(|folder| folder.join(program).is_file())
        }
    };
    if is_there {
        return Ok(());
    }
    let hint = match folder.join(program).is_file() {
        true => format!("; write ./{program}, or the interpreter before it"),
        false => String::new(),
    };
    Err(Failure::bad_input(format!(
        "{program}: there is no such program{hint}"
    )))
}

/// A job is called after its script, its module or its program.
fn name_of(command: &[String]) -> String {
    let is_python = Path::new(&command[0])
        .file_name()
        .is_some_and(|name| name.to_string_lossy().starts_with("python"));
    let mut arguments = command.iter().skip(1);
    let named = arguments.find(|one| !one.starts_with('-'));
    let named = named.filter(|_| is_python).unwrap_or(&command[0]);
    let named = Path::new(named);
    let stem = match command.get(1).is_some_and(|option| option == "-m") {
        true => named.as_os_str(),
        false => named.file_stem().unwrap_or_default(),
    };
    as_name(&stem.to_string_lossy())
}

/// A text with all that no name of a job may have replaced.
fn as_name(text: &str) -> String {
    let plain = |one: char| match one.is_ascii_alphanumeric() || "-_.".contains(one) {
        true => one,
        false => '-',
    };
    let name: String = text.chars().map(plain).take(63).collect();
    match name.trim_start_matches(['-', '_', '.']) {
        "" => "program".to_owned(),
        name => name.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_called_after_what_it_runs() {
        for (command, name) in [
            (&["python", "-u", "a/train gpt.py", "--x"][..], "train-gpt"),
            (&["python3.11", "-m", "package.train"], "package.train"),
            (&["./bin/solve", "a.txt"], "solve"),
            (&["python", "_.py"], "program"),
        ] {
            let command: Vec<String> = command.iter().map(|&one| one.to_owned()).collect();
            assert_eq!(name_of(&command), name);
        }
    }
}
