//! The one binary: parses the command line, and runs the module of the command.
//!
//! Promises:
//!
//! - Exit code 2 means that nothing was changed, unless the answer of a coordinator was lost.
//! - No process is left behind.

mod arguments;
mod commands;
mod connect;
mod failure;
mod heap;
mod jobfile;
mod local;
mod logging;
mod places;
mod render;
mod startup;
mod steps;

use std::process::ExitCode;

use clap::Parser as _;

use commands::{Arguments, Command};
use failure::Failure;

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
    let is_daemon = matches!(
        arguments.command,
        Command::Coordinator(_) | Command::Worker(_) | Command::Rank(_)
    );
    let logged = logging::log_to_stderr(is_daemon);
    if let Err(reason) = &telling {
        tracing::warn!("{reason}");
    }
    let outcome = logged.and_then(|()| commands::run(arguments.command));
    outcome.unwrap_or_else(Failure::exit)
}
