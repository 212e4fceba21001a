//! Runs a command in a job, connected to this process's standard streams.

use std::future::pending;
use std::io::{self, ErrorKind};
use std::os::fd::{AsFd as _, BorrowedFd};
use std::process::ExitCode;
use std::time::Duration;

use muster_client::{Client, Error, ExecCall, ExecOutputs};
use muster_proto::v1::exec_input::Input;
use muster_proto::v1::exec_output::Output;
use muster_proto::{JobState, v1};
use rustix::process::Signal;
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::signal::unix::{self, SignalKind};
use tokio::sync::mpsc::Sender;

use super::interrupts::{Interrupts, exit_code};
use super::terminal::{self, RawMode};
use crate::failure::{Failure, Outcome};

/// The protocol's limit for the data in one message.
const CHUNK_BYTES: usize = 64 << 10;

/// The longest wait for the cause of a disconnection.
const CAUSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The way in which a command's connection ended.
enum End {
    Exited(u8),
    /// This process received the signal, or lost its terminal or the reader of its output.
    Interrupted(Signal),
    Disconnected(String),
}

/// Runs a command, and returns its exit code. It gets a terminal if this process has one and
/// `allows_terminal` is set.
pub(super) async fn run(
    client: &Client,
    mut request: v1::ExecRequest,
    allows_terminal: bool,
    interrupts: &mut Interrupts,
) -> Outcome {
    let has_terminal = allows_terminal && terminal::is_interactive();
    // Listen before reading the size, so that no change is missed.
    let resizes = unix::signal(SignalKind::window_change())?;
    if has_terminal {
        request.terminal = Some(terminal::size());
        request.term = std::env::var("TERM").unwrap_or_default();
    }
    let job = request.job.clone();
    let opening = async {
        // A shell is lost with its job, whereas the command of `muster exec` can be repeated.
        if request.cancels_job {
            client.exec_resumable(request).await
        } else {
            client.exec(request).await
        }
    };
    let call = tokio::select! {
        call = opening => call,
        signal = interrupts.next() => return Ok(exit_code(signal)),
    };
    let end = match call {
        Ok(call) if has_terminal => with_terminal(call, resizes, interrupts).await,
        Ok(call) => with_pipes(call, interrupts).await,
        Err(Error::StreamRefused(reason)) => Ok(End::Disconnected(reason)),
        Err(error) => return Err(error.into()),
    };
    match end {
        Ok(End::Exited(code)) => Ok(ExitCode::from(code)),
        Ok(End::Interrupted(signal)) => Ok(exit_code(signal)),
        Ok(End::Disconnected(reason)) => {
            let cause = find_cause(client, &job).await.unwrap_or(reason);
            Err(Failure::disconnected(format!(
                "disconnected from job {job}: {cause}"
            )))
        }
        Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(exit_code(Signal::PIPE)),
        Err(error) => Err(Failure::disconnected(format!(
            "cannot copy the command's input or output: {error}"
        ))),
    }
}

async fn with_terminal(
    mut call: ExecCall,
    mut resizes: unix::Signal,
    interrupts: &mut Interrupts,
) -> io::Result<End> {
    let stdin = unbuffered(io::stdin().as_fd())?;
    let _raw_mode = RawMode::enter()?;
    let send_sizes = async {
        while resizes.recv().await.is_some() {
            let _ = call.input.send(Input::Resize(terminal::size())).await;
        }
        pending().await
    };
    let end = tokio::select! {
        end = print_outputs(&mut call.output) => end,
        // In raw mode, the input ends only if the terminal is closed.
        _ = send_data(stdin, &call.input) => Ok(End::Interrupted(Signal::HUP)),
        signal = interrupts.next() => Ok(End::Interrupted(signal)),
        end = send_sizes => end,
    };
    if !matches!(end, Ok(End::Exited(_))) {
        terminal::reset_screen();
    }
    end
}

async fn with_pipes(mut call: ExecCall, interrupts: &mut Interrupts) -> io::Result<End> {
    let stdin = unbuffered(io::stdin().as_fd())?;
    let send_input = async {
        // `nohup` makes standard input unreadable, which counts as empty.
        if let Err(error) = send_data(stdin, &call.input).await
            && error.raw_os_error() != Some(libc::EBADF)
        {
            return error;
        }
        let _ = call.input.send(Input::EndOfData(v1::EndOfData {})).await;
        pending().await
    };
    // The command may handle the first Ctrl-C. Any other signal hangs up.
    let interrupt = async {
        let signal = interrupts.next().await;
        let message = Input::Signal(signal.as_raw().unsigned_abs());
        if signal == Signal::INT && call.input.try_send(message).is_ok() {
            return interrupts.next().await;
        }
        signal
    };
    tokio::select! {
        end = print_outputs(&mut call.output) => end,
        error = send_input => Err(error),
        signal = interrupt => Ok(End::Interrupted(signal)),
    }
}

/// Sends `source` until it ends. Never returns if the call ends first, so that the caller still
/// reads the remaining outputs.
pub(super) async fn send_data(
    mut source: impl AsyncRead + Unpin,
    input: &Sender<Input>,
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let length = source.read(&mut buffer).await?;
        if length == 0 {
            return Ok(());
        }
        if input
            .send(Input::Data(buffer[..length].to_vec()))
            .await
            .is_err()
        {
            return pending().await;
        }
    }
}

async fn print_outputs(outputs: &mut ExecOutputs) -> io::Result<End> {
    let mut stdout = unbuffered(io::stdout().as_fd())?;
    let mut stderr = unbuffered(io::stderr().as_fd())?;
    loop {
        let (stream, bytes) = match outputs.next().await {
            Ok(Some(Output::Data(bytes))) => (&mut stdout, bytes),
            Ok(Some(Output::Stderr(bytes))) => (&mut stderr, bytes),
            Ok(Some(Output::ExitCode(code))) => {
                return Ok(End::Exited(u8::try_from(code).unwrap_or(u8::MAX)));
            }
            Ok(Some(_)) => continue,
            Ok(None) => return Ok(End::Disconnected("the worker sent no exit code".to_owned())),
            Err(error) => return Ok(End::Disconnected(error.to_string())),
        };
        stream.write_all(&bytes).await?;
        stream.flush().await?;
    }
}

/// Opens a standard stream without line buffering, and without a lock that a full pipe could hold.
fn unbuffered(stream: BorrowedFd<'_>) -> io::Result<File> {
    Ok(File::from_std(stream.try_clone_to_owned()?.into()))
}

/// Asks the cluster for the cause of a disconnection, such as a time limit or a revoked login.
async fn find_cause(client: &Client, job: &str) -> Option<String> {
    match tokio::time::timeout(CAUSE_TIMEOUT, client.job(job))
        .await
        .ok()?
    {
        Ok(view) if view.state != JobState::Running || view.is_storing_outputs => {
            Some(describe_state(&view))
        }
        Err(Error::Refused { reason, .. }) => Some(reason),
        _ => None,
    }
}

/// Returns a clause with a job's state and the reason for it.
pub(super) fn describe_state(view: &v1::JobView) -> String {
    let verb = match JobState::parse(&view.state) {
        Some(JobState::Completed | JobState::Failed) => "has",
        Some(JobState::Cancelled | JobState::Interrupted) => "was",
        _ => "is",
    };
    match muster_client::reasons::plain(&view.reason).as_str() {
        reason if view.state == JobState::Running && view.is_storing_outputs => {
            format!("the job's program has ended ({reason})")
        }
        "" => format!("the job {verb} {}", view.state),
        reason => format!("the job {verb} {} ({reason})", view.state),
    }
}
