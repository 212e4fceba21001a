//! The list of subcommands and their dispatch. The implementations are grouped by area.

mod access;
mod cluster;
mod debug;
mod help;
mod interactive;
mod jobs;
mod model;
mod observe;
mod pack_outputs;
mod sandbox;
mod train;

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};

use self::access::{audit, login, token};
use self::cluster::{autoscale, chaos, coordinator, daemons, doctor, drain, nodes, policy, up};
use self::jobs::{cancel, download, job, ledger, ps, scale, show, submit, update, wait};
use self::observe::{compare, dashboard, logs, metrics, plot, runs, stacks, top, usage};
use self::train::{bench, check, data, init, plan, run};
use crate::failure::{Failure, Outcome};
use crate::render::output;
use crate::startup::{block_on, prepare_process};

/// Fault-tolerant, elastic distributed training
#[derive(Debug, Parser)]
#[command(version = crate::version::CURRENT.as_str(), max_term_width = 100)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Arguments {
    /// Parses this process's command line, or prints the help or an error and exits.
    pub(crate) fn from_command_line() -> Self {
        // Only the help needs the definitions of all subcommands, which are slow to build.
        Self::try_parse().unwrap_or_else(|error| {
            let with_help = Self::command_with_help().try_get_matches();
            let mut error = with_help.err().unwrap_or(error);
            help::improve_suggestions(&mut error, &Vec::from_iter(std::env::args_os()));
            error.exit()
        })
    }

    /// Returns the definition of the command line, with the grouped list of subcommands.
    fn command_with_help() -> clap::Command {
        let mut built = Self::command();
        built.build();
        Self::command().help_template(help::template(&built))
    }
}

#[derive(Debug, Subcommand)]
#[command(defer = true)]
pub(crate) enum Command {
    Init(init::Init),
    Train(train::Train),
    Predict(model::Predict),
    Evaluate(model::Evaluate),
    Sample(model::Sample),
    Export(model::Export),
    Plan(plan::Plan),
    Run(run::Run),
    Check(check::Check),
    Bench(bench::Bench),
    Up(up::Up),
    Dashboard(dashboard::DashboardCommand),
    Coordinator(coordinator::CoordinatorCommand),
    Worker(daemons::Worker),
    #[command(hide = true)]
    Rank(daemons::Rank),
    /// Run the keeper, the process that supervises a rank's program (started by ranks)
    #[command(hide = true)]
    Keep,
    /// Copy a rank's output to its log, with the job's secrets masked (started by workers)
    #[command(hide = true)]
    Mask,
    /// Serve one request of exec or port-forward (started by workers)
    #[command(hide = true)]
    Enter {
        /// Wait for the rank's program, and use its environment
        #[arg(long)]
        program: bool,
        /// The rank's process id
        rank: i32,
        /// The processes whose descendants belong to the job
        job: Vec<i32>,
    },
    /// Pack the files that a job wrote on this machine (started by workers)
    #[command(hide = true)]
    Outputs(pack_outputs::PackOutputs),
    /// Measure or delete the files of jobs on this machine (started by workers)
    #[command(hide = true)]
    JobFiles,
    /// Compute the steps of a replay (started by replay, diff and fork)
    #[command(hide = true)]
    Recompute {
        task: std::path::PathBuf,
    },
    /// Run a command in a sandbox (started by check, bench and replay)
    #[command(hide = true)]
    Sandbox(sandbox::Enter),
    Replay(debug::replay::Replay),
    Rewind(debug::rewind::Rewind),
    Fork(debug::fork::Fork),
    Diff(debug::diff::Diff),
    Token(token::TokenCommand),
    Login(login::LoginCommand),
    Logout(login::Logout),
    Whoami(login::Whoami),
    Audit(audit::Audit),
    Submit(submit::Submit),
    Shell(interactive::shell::Shell),
    Exec(interactive::exec::Exec),
    PortForward(interactive::port_forward::PortForward),
    Ps(ps::Ps),
    Show(show::Show),
    Logs(logs::Logs),
    Stacks(stacks::Stacks),
    Metrics(metrics::Metrics),
    Runs(runs::Runs),
    Compare(compare::Compare),
    Plot(plot::Plot),
    Cancel(cancel::Cancel),
    Rm(jobs::rm::Rm),
    Du(jobs::du::Du),
    Hold(update::Hold),
    Release(update::Release),
    Update(update::Update),
    Wait(wait::Wait),
    Download(download::Download),
    Scale(scale::Scale),
    Drain(drain::Drain),
    Autoscale(autoscale::Autoscale),
    Policy(policy::PolicyCommand),
    Job(job::Job),
    // Prints a job's ledger, the record of which ranks ran which steps.
    Ledger(ledger::Ledger),
    Chaos(chaos::Chaos),
    #[command(visible_alias = "workers")]
    Nodes(nodes::Nodes),
    Top(top::Top),
    Usage(usage::Usage),
    Data(data::Data),
    Doctor(doctor::Doctor),
    #[cfg(feature = "cuda")]
    #[command(hide = true)]
    NcclRank(doctor::nccl::NcclRank),
    /// Print all job file keys with their defaults
    JobReference {
        /// Print the keys of a job that runs a program
        #[arg(long)]
        program: bool,
    },
    /// Print a shell completion script
    Completions {
        /// The shell to generate completions for
        shell: clap_complete::Shell,
    },
}

pub(crate) fn run(command: Command) -> Outcome {
    if let Command::Train(_)
    | Command::Run(_)
    | Command::Up(_)
    | Command::Predict(_)
    | Command::Evaluate(_)
    | Command::Sample(_) = command
    {
        muster_rank::check_cpu_features().map_err(Failure::bad_input)?;
    }
    match command {
        Command::Rank(rank) => return Ok(rank.run()),
        Command::Keep => return Ok(muster_program::keeper::keep()),
        Command::Enter { program, rank, job } => {
            return Ok(muster_rank::enter(rank, &job, program));
        }
        Command::Mask => return Ok(muster_worker::mask_output()),
        Command::Outputs(outputs) => outputs.run()?,
        Command::JobFiles => muster_rank::handle_job_files(std::io::stdin(), std::io::stdout())?,
        Command::Recompute { task } => {
            prepare_process();
            return muster_runs::replay::child::run(&task, |line| {
                output::print_verbatim([line]);
            });
        }
        Command::Sandbox(enter) => return enter.run(),
        Command::Init(init) => return init.run(),
        Command::Predict(predict) => return predict.run(),
        Command::Evaluate(evaluate) => return evaluate.run(),
        Command::Sample(sample) => return sample.run(),
        Command::Export(export) => return export.run(),
        Command::Data(data) => return data.run(),
        Command::Plan(plan) => return plan.run(),
        Command::JobReference { program } => {
            let schema = if program {
                muster_program::jobs::schema()
            } else {
                muster_models::schema()
            };
            output::print_lines([schema.reference()]);
        }
        Command::Completions { shell } => {
            output::print_lines([completion_script(shell)]);
        }
        Command::Train(train) => return block_on(train.run()),
        Command::Run(run) => return block_on(run.run()),
        Command::Check(check) => return block_on(check.run()),
        Command::Bench(bench) => return block_on(bench.run()),
        Command::Up(up) => return block_on(up.run()),
        Command::Dashboard(dashboard) => return block_on(dashboard.run()),
        Command::Coordinator(coordinator) => return block_on(coordinator.run()),
        Command::Worker(worker) => return block_on(worker.run()),
        Command::Rewind(rewind) => return block_on(Box::pin(rewind.run())),
        Command::Fork(fork) => return block_on(Box::pin(fork.run())),
        Command::Replay(replay) => return block_on(replay.run()),
        Command::Diff(diff) => return block_on(diff.run()),
        Command::Token(token) => return block_on(token.run()),
        Command::Login(login) => return block_on(login.run()),
        Command::Logout(logout) => return logout.run(),
        Command::Whoami(whoami) => return block_on(whoami.run()),
        Command::Audit(audit) => return block_on(audit.run()),
        Command::Submit(submit) => return block_on(submit.run()),
        Command::Shell(shell) => return block_on(Box::pin(shell.run())),
        Command::Exec(exec) => return block_on(exec.run()),
        Command::PortForward(forward) => return block_on(forward.run()),
        Command::Ps(ps) => return block_on(ps.run()),
        Command::Show(show) => return block_on(show.run()),
        Command::Logs(logs) => return block_on(logs.run()),
        Command::Stacks(stacks) => return block_on(stacks.run()),
        Command::Metrics(metrics) => return block_on(metrics.run()),
        Command::Runs(runs) => return block_on(runs.run()),
        Command::Plot(plot) => return block_on(plot.run()),
        Command::Compare(compare) => return block_on(compare.run()),
        Command::Cancel(cancel) => return block_on(cancel.run()),
        Command::Rm(rm) => return block_on(Box::pin(rm.run())),
        Command::Du(du) => return block_on(du.run()),
        Command::Hold(hold) => return block_on(hold.run()),
        Command::Release(release) => return block_on(release.run()),
        Command::Update(update) => return block_on(update.run()),
        Command::Wait(wait) => return block_on(wait.run()),
        Command::Download(download) => return block_on(download.run()),
        Command::Scale(scale) => return block_on(scale.run()),
        Command::Drain(drain) => return block_on(drain.run()),
        Command::Autoscale(autoscale) => return block_on(autoscale.run()),
        Command::Policy(policy) => return block_on(policy.run()),
        Command::Job(job) => return block_on(job.run()),
        Command::Ledger(ledger) => return block_on(ledger.run()),
        Command::Chaos(chaos) => return block_on(chaos.run()),
        Command::Nodes(nodes) => return block_on(nodes.run()),
        Command::Top(top) => return block_on(top.run()),
        Command::Usage(usage) => return block_on(usage.run()),
        Command::Doctor(doctor) => return block_on(doctor.run()),
        #[cfg(feature = "cuda")]
        Command::NcclRank(rank) => return rank.run(),
    }
    Ok(ExitCode::SUCCESS)
}

fn completion_script(shell: clap_complete::Shell) -> String {
    // Clap would copy the deferred subcommands into `help` before it defines them.
    let mut root = Arguments::command().mut_subcommands(|mut command| {
        command.set_bin_name(format!("muster {}", command.get_name()));
        command.build();
        command
    });
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut root, "muster", &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

#[cfg(test)]
mod manual_tests;
#[cfg(test)]
mod tests;
