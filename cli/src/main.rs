//! The one binary: parses the command line, and runs the module of the command.
//!
//! Promises:
//!
//! - Exit code 2 means that nothing was changed, unless the answer of a coordinator was lost.
//! - No process is left behind.

mod arguments;
mod chaos;
mod compare;
mod connect;
mod daemons;
mod dashboard;
mod data;
mod doctor;
mod elastic;
mod failure;
mod group;
mod heap;
mod init;
mod inspect;
mod job;
mod jobfile;
mod ledger;
mod local;
mod manage;
mod metrics;
mod model;
mod output;
mod plan;
mod plot;
mod program;
mod runs;
mod show;
mod stacks;
mod startup;
mod sweep;
mod tasks;
mod top;
mod train;
mod up;
mod watched;

use std::io::IsTerminal as _;
use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _};

use failure::{Failure, Outcome};

/// Distributed training that never loses a step.
///
/// `muster init DATA` writes a job, `muster train JOB.toml` trains it on this machine, and `muster predict JOB DATA`
/// uses its model. For a cluster, start `muster coordinator` once,
/// `muster worker --join ADDRESS` on every machine, and then `muster submit JOB.toml`.
#[derive(Debug, Parser)]
#[command(version, max_term_width = 100)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Init(init::Init),
    Train(train::Train),
    Predict(model::Predict),
    Evaluate(model::Evaluate),
    Sample(model::Sample),
    Export(model::Export),
    Plan(plan::Plan),
    Run(program::Run),
    Up(up::Up),
    Dashboard(dashboard::Page),
    Coordinator(daemons::CoordinatorCommand),
    Worker(daemons::Worker),
    #[command(hide = true)]
    Rank(daemons::Rank),
    /// Keep the program of a rank; started by ranks
    #[command(hide = true)]
    Keep,
    Submit(manage::Submit),
    Ps(inspect::Ps),
    Show(inspect::Show),
    Logs(inspect::Logs),
    Stacks(stacks::Stacks),
    Metrics(metrics::Metrics),
    Runs(runs::Runs),
    Compare(compare::Compare),
    Plot(plot::Plot),
    Cancel(manage::Cancel),
    Wait(manage::Wait),
    Scale(elastic::Scale),
    Drain(elastic::Drain),
    Job(job::Job),
    Ledger(ledger::Ledger),
    Chaos(chaos::Chaos),
    Nodes(inspect::Nodes),
    Top(top::Top),
    Data(data::Data),
    Doctor(doctor::Doctor),
    #[cfg(feature = "cuda")]
    #[command(hide = true)]
    NcclRank(doctor::nccl::NcclRank),
    /// Print what a job file may say, with defaults
    JobReference {
        /// For a job that runs a program
        #[arg(long)]
        program: bool,
    },
    /// Print a completion script for a shell
    Completions {
        /// For which shell.
        shell: clap_complete::Shell,
    },
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let service = match &arguments.command {
        Command::Coordinator(_) => Some("muster-coordinator"),
        Command::Worker(_) => Some("muster-worker"),
        Command::Rank(rank) if !rank.is_probe() => Some("muster-rank"),
        _ => None,
    };
    // Until the last of it is told.
    let telling = service.map_or(Ok(None), muster_telemetry::start);
    let logged = log_to_stderr(&arguments.command);
    if let Err(reason) = &telling {
        tracing::warn!("{reason}");
    }
    let outcome = logged.and_then(|()| run(arguments.command));
    outcome.unwrap_or_else(Failure::exit)
}

fn run(command: Command) -> Outcome {
    match command {
        Command::Rank(rank) => return Ok(rank.run()),
        Command::Keep => return Ok(muster_program::keeper::keep()),
        Command::Init(init) => return init.run(),
        Command::Predict(predict) => return predict.run(),
        Command::Evaluate(evaluate) => return evaluate.run(),
        Command::Sample(sample) => return sample.run(),
        Command::Export(export) => return export.run(),
        Command::Data(data) => return data.run(),
        Command::Plan(plan) => return plan.run(),
        Command::JobReference { program } => {
            let schema = match program {
                true => muster_program::jobs::schema(),
                false => muster_models::schema(),
            };
            output::print_lines([schema.reference()]);
        }
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "muster", &mut script);
            output::print_lines([String::from_utf8_lossy(&script).into_owned()]);
        }
        Command::Train(train) => return block_on(train.run()),
        Command::Run(run) => return block_on(run.run()),
        Command::Up(up) => return block_on(up.run()),
        Command::Dashboard(page) => return block_on(page.run()),
        Command::Coordinator(coordinator) => return block_on(coordinator.run()),
        Command::Worker(worker) => return block_on(worker.run()),
        Command::Submit(submit) => return block_on(submit.run()),
        Command::Ps(ps) => return block_on(ps.run()),
        Command::Show(show) => return block_on(show.run()),
        Command::Logs(logs) => return block_on(logs.run()),
        Command::Stacks(stacks) => return block_on(stacks.run()),
        Command::Metrics(metrics) => return block_on(metrics.run()),
        Command::Runs(runs) => return block_on(runs.run()),
        Command::Plot(plot) => return block_on(plot.run()),
        Command::Compare(compare) => return block_on(compare.run()),
        Command::Cancel(cancel) => return block_on(cancel.run()),
        Command::Wait(wait) => return block_on(wait.run()),
        Command::Scale(scale) => return block_on(scale.run()),
        Command::Drain(drain) => return block_on(drain.run()),
        Command::Job(job) => return block_on(job.run()),
        Command::Ledger(ledger) => return block_on(ledger.run()),
        Command::Chaos(chaos) => return block_on(chaos.run()),
        Command::Nodes(nodes) => return block_on(nodes.run()),
        Command::Top(top) => return block_on(top.run()),
        Command::Doctor(doctor) => return block_on(doctor.run()),
        #[cfg(feature = "cuda")]
        Command::NcclRank(rank) => return rank.run(),
    }
    Ok(ExitCode::SUCCESS)
}

fn block_on(command: impl Future<Output = Outcome>) -> Outcome {
    let runtime = tokio::runtime::Runtime::new()?;
    let outcome = runtime.block_on(command);
    // A thread that blocks on standard input must not hold the process.
    runtime.shutdown_background();
    outcome
}

/// Sets up logging: daemons log from INFO on, the other commands from WARN. `MUSTER_LOG` overrides
/// that by a filter such as `debug` or `muster_worker=trace`.
fn log_to_stderr(command: &Command) -> Result<(), Failure> {
    let is_daemon = matches!(
        command,
        Command::Coordinator(_) | Command::Worker(_) | Command::Rank(_)
    );
    let default = if is_daemon { "info" } else { "warn" };
    let asked = std::env::var_os("MUSTER_LOG").filter(|text| !text.is_empty());
    let asked = asked.map(|text| text.to_string_lossy().into_owned());
    let asked = asked.as_deref().unwrap_or(default);
    let mut filter = log_filter(asked)?;
    // The compiler logs each kernel again after each of its passes: tens of megabytes a rank on a
    // GPU.
    if filter.max_level_hint() >= Some(LevelFilter::INFO)
        && !asked.contains(KERNEL_COMPILER)
        && let Ok(quiet) = format!("{KERNEL_COMPILER}=warn").parse()
    {
        filter = filter.add_directive(quiet);
    }
    // The store calls the torn tail that a killed process leaves a corruption; the coordinator
    // itself reports real damage.
    if !asked.contains(STORE)
        && let Ok(quiet) = format!("{STORE}=off").parse()
    {
        filter = filter.add_directive(quiet);
    }
    let to_stderr = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal())
        // A line that cannot be written is lost: a complaint about it would go there too, and
        // panic.
        .log_internal_errors(false)
        .with_filter(filter);
    tracing_subscriber::registry()
        .with(muster_telemetry::logs())
        .with(to_stderr)
        .init();
    Ok(())
}

/// The log target of the compiler of GPU kernels.
const KERNEL_COMPILER: &str = "pliron";

/// The log target of the store under a coordinator's log.
const STORE: &str = "raft_engine";

/// Parses the filter in `MUSTER_LOG`. A word alone must be a level: a misspelt one would otherwise
/// be taken for a module, and silence all others.
fn log_filter(text: &str) -> Result<EnvFilter, Failure> {
    const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
    let bad = |what: String| {
        Failure::bad_input(format!(
            "MUSTER_LOG: {what}; expected a level ({}), or parts with levels such as \
             `info,muster_worker=trace`",
            LEVELS.join(", ")
        ))
    };
    let is_level = |word: &str| LEVELS.contains(&word.to_ascii_lowercase().as_str());
    let mut words = text.split(',').map(str::trim);
    if let Some(word) = words.find(|word| !word.contains(['=', '[']) && !is_level(word)) {
        return Err(bad(format!("{word:?} is no level")));
    }
    EnvFilter::try_new(text).map_err(|error| bad(format!("{text:?}: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_contradicts_itself_nowhere() {
        Arguments::command().debug_assert();
    }

    /// The command that a command line stands for, or the exit code of its refusal.
    fn parse(line: &str) -> Result<Command, i32> {
        let words = std::iter::once("muster").chain(line.split_whitespace());
        Arguments::try_parse_from(words)
            .map(|arguments| arguments.command)
            .map_err(|error| error.exit_code())
    }

    #[test]
    fn every_command_of_the_help_is_understood() {
        for line in [
            "train job.toml",
            "train job.toml --workers 2 --set a.b=1 --set c=d --fresh --state s --threads 1 --json",
            "run -- python train.py --lr 1",
            "run --nproc 4 --max-restarts 9 --ranks 0,1 python -m a.b",
            "run --nproc 1:4 --name a --threads 2 --preload torch,numpy -- ./a",
            "keep",
            "coordinator --data d --listen 127.0.0.1:0 --checkpoints c --tree --ready-json",
            "worker --join a:1,b:2 --name n --devices 2 --host 10.0.0.1 --state s --threads 2 --tree",
            "rank",
            "rank --probe",
            "submit job.toml --coordinator a:1 --set a=b --json --timeout 3",
            "ps --json --stale",
            "show digits --coordinator a:1,b:2 --json --stale",
            "show digits --plot",
            "stacks digits --coordinator a:1",
            "metrics a b --parquet c --stale",
            "metrics a --tensorboard b",
            "compare a b --metric accuracy",
            "logs digits --follow --rank 1 --json",
            "logs digits -f --events",
            "cancel digits --json",
            "wait digits --json",
            "nodes --json --stale",
            "data rows.csv --format csv --set data.label=a --json",
            "doctor",
            "doctor --json --state s --coordinator a:1,b:2 --peer c:3 --peer d:4",
            "worker --join a:1 --gpus none",
            "worker --join a:1 --gpus 0,2",
            "scale digits 4 --coordinator a:1 --json",
            "drain a --json --wait",
            "drain a --undo",
            "chaos digits --kill-every 2s",
            "chaos digits --kill-every 500ms --what rank,worker,coordinator --for 2m --kills 3 --json",
            "chaos digits --kill-every 1m --pause --seed 7 --coordinator a:1",
            "job abandon-state digits --coordinator a:1 --json",
            "ledger digits --json --stale",
            "ledger digits --verify --coordinator a:1",
            "completions bash",
            "job-reference",
            "job-reference --program",
        ] {
            assert!(parse(line).is_ok(), "{line}");
        }
    }

    #[test]
    fn a_command_line_that_makes_no_sense_is_bad_input() {
        for line in [
            "",
            "tarin job.toml",
            "train",
            "train job.toml --workers 0",
            "run",
            "run --nproc 0 -- a",
            "run --nproc 4:2 -- a",
            "run --nproc many -- a",
            "train job.toml --workers -1",
            "train job.toml --threads 0",
            "coordinator --data d --listen somewhere",
            "worker",
            "worker --join a:1 --devices 0",
            "worker --join a:1 --gpus some",
            "worker --join a:1 --gpus 1,1",
            "logs digits --rank 0 --events",
            "ps --timeout soon",
            "cancel digits --stale",
            "scale digits",
            "scale digits 0",
            "scale digits -1",
            "chaos digits",
            "chaos digits --kill-every 0s",
            "chaos digits --kill-every 2s --kills 0",
            "chaos digits --kill-every 2s --what machine",
            "drain",
            "sample a --temperature nan",
            "sample a --top-p 0",
            "plot --svg a b",
            "sample a --prompt b --ids 1",
            "drain a --undo --wait",
            "job",
            "job abandon-state",
            "completions cobol",
        ] {
            assert_eq!(parse(line).map(|_| ()), Err(2), "{line:?}");
        }
    }

    #[test]
    fn coordinators_are_told_apart_at_commas() {
        let Ok(Command::Worker(worker)) = parse("worker --join a:1,b:2 --join c:3") else {
            panic!("a worker");
        };
        assert_eq!(worker.join, ["a:1", "b:2", "c:3"]);
    }

    #[test]
    fn a_log_filter_is_understood_or_refused_with_what_was_expected() {
        for text in [
            "debug",
            "INFO",
            "warn,muster_worker=trace",
            "muster[step]=debug",
            "off",
        ] {
            assert!(log_filter(text).is_ok(), "{text}");
        }
        for text in ["verbose", "info,verbos", "muster=loud", "info,", "a=b=c"] {
            let failure = log_filter(text).expect_err(text);
            assert!(
                failure.text.contains("expected a level"),
                "{}",
                failure.text
            );
        }
    }

    #[test]
    fn ranks_are_not_for_people() {
        let help = Arguments::command().render_help().to_string();
        assert!(
            !help.contains("  rank") && help.contains("  train"),
            "{help}"
        );
    }
}
