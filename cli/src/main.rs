//! The `muster` binary: parses the command line, sets up logging and runs the subcommand.
//!
//! Guarantees:
//!
//! - Exit code 2 means that nothing was changed, unless a coordinator's response was lost.
//! - No child process outlives its command.

mod arguments;
mod child_run;
mod commands;
mod connect;
mod failure;
mod heap;
mod job_handle;
mod jobfile;
mod local_run;
mod logging;
mod reaper;
mod render;
mod startup;
mod step_values;
mod steps;
mod version;

use std::process::ExitCode;

use commands::{Arguments, Command};
use failure::Failure;
use logging::Audience;
use muster_collective::ports::PortRange;

fn main() -> ExitCode {
    if rustix::process::getpid().is_init() {
        reaper::reap_while(run)
    } else {
        run()
    }
}

fn run() -> ExitCode {
    muster_telemetry::version::set_commit(version::COMMIT);
    muster_runs::notice::set_listener(render::notices::print);
    let arguments = Arguments::from_command_line();
    let service = match &arguments.command {
        Command::Coordinator(_) => Some("muster-coordinator"),
        Command::Worker(_) => Some("muster-worker"),
        Command::Rank(rank) if !rank.is_probe() => Some("muster-rank"),
        _ => None,
    };
    // Keep this guard until exit, so that remaining telemetry is flushed.
    let telemetry = service.map_or(Ok(None), muster_telemetry::start);
    let log_setup = logging::log_to_stderr(match arguments.command {
        Command::Coordinator(_) | Command::Worker(_) | Command::Rank(_) => Audience::DaemonLog,
        Command::Run(_)
        | Command::Train(_)
        | Command::Rewind(_)
        | Command::Fork(_)
        | Command::Show(_)
        | Command::Ps(_)
        | Command::Logs(_) => Audience::Person,
        _ => Audience::CommandLog,
    });
    if let Err(reason) = &telemetry {
        tracing::warn!("{reason}");
    }
    let outcome = log_setup
        .and_then(|()| PortRange::from_env().map_err(Failure::bad_input))
        .and_then(|_| commands::run(arguments.command));
    outcome.unwrap_or_else(|failure| failure::report(&failure))
}
