//! `muster enter`: the process that runs one `command` beside a rank, or carries one connection to
//! a `port` of its job. The worker starts it under the job's account and limits, so it can do
//! nothing that the job could not. `link` is its connection to the worker.

mod command;
mod environment;
mod link;
mod port;

use std::process::ExitCode;

use anyhow::{Context as _, bail};
use muster_proto::v1;
use rustix::process::Pid;
use v1::exec_input::Input;
use v1::exec_output::Output;

use link::Link;

/// gRPC's `FAILED_PRECONDITION`.
const FAILURE_CODE: i32 = 9;

/// Serves the request on standard input for the rank with the pid `rank`. The job's processes are
/// `job_pids` and their descendants. Fails if the rank or the worker's connection ends first.
pub fn enter(rank: i32, job_pids: &[i32], is_program: bool) -> ExitCode {
    crate::process::raise_oom_score();
    let Err(error) = serve(rank, job_pids, is_program) else {
        return ExitCode::SUCCESS;
    };
    if !error.is::<link::Hangup>() {
        let _ = link::send(Output::Failure(v1::ExecFailure {
            code: FAILURE_CODE,
            message: format!("{error:#}"),
        }));
    }
    ExitCode::FAILURE
}

fn serve(rank: i32, job_pids: &[i32], is_program: bool) -> anyhow::Result<()> {
    let rank = Pid::from_raw(rank).context("the rank's pid is 0")?;
    let Some(Input::Open(request)) = link::receive() else {
        bail!("the first message must be `open`");
    };
    let link = Link::watch(rank).context("cannot watch the rank's process")?;
    match u16::try_from(request.port)? {
        0 => command::run(&link, &request, rank, is_program),
        port => port::forward(&link, port, job_pids),
    }
}
