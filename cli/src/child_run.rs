//! Runs `muster train` or `muster run` as a child process that exits with its parent.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use muster_proto::JobState;
use muster_proto::event::{Event, EventKind};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};

use crate::failure::Failure;
use crate::render::run_table::RunSummary;

/// A running child command.
pub(crate) struct ChildRun(tokio::process::Child);

impl ChildRun {
    /// Returns the base command line for this subcommand.
    pub(crate) fn command(name: &str) -> Result<Command, Failure> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args([name, "--json", "--tree"]);
        Ok(command)
    }

    pub(crate) fn start(mut command: Command) -> Result<Self, Failure> {
        // Use a separate process group: this process receives Ctrl-C and forwards it.
        command
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        Ok(Self(tokio::process::Command::from(command).spawn()?))
    }

    /// Waits for the run's result. When `stop` completes, asks the run to checkpoint and exit.
    pub(crate) async fn wait(self, stop: impl Future<Output = ()>) -> RunSummary {
        self.follow(stop, |_: &str| {}).await
    }

    /// Like [`Self::wait`], but also passes each of the run's events to `on_event`, as JSON.
    pub(crate) async fn follow(
        mut self,
        stop: impl Future<Output = ()>,
        on_event: impl FnMut(&str),
    ) -> RunSummary {
        // Keep standard input open, because the child exits when that pipe closes.
        let _stdin = self.0.stdin.take();
        let stdout = self.0.stdout.take();
        let stderr = self.0.stderr.take();
        let mut output = std::pin::pin!(async {
            tokio::join!(
                last_line(stdout, r#""event":"finished""#, on_event),
                last_line(stderr, "error: ", |_: &str| {})
            )
        });
        let ((event, error), state) = tokio::select! {
            output = &mut output => (output, JobState::Failed),
            () = stop => {
                if let Some(pid) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
                    let _ = kill_process(pid, Signal::TERM);
                }
                (output.await, JobState::Interrupted)
            }
        };
        let status = self
            .0
            .wait()
            .await
            .map_or_else(|error| error.to_string(), |status| status.to_string());
        match event
            .and_then(|line| serde_json::from_str::<Event>(&line).ok())
            .map(|event| event.what)
        {
            Some(EventKind::Finished {
                state,
                step,
                metrics,
                reason,
                ..
            }) => RunSummary {
                state,
                reason,
                step,
                metrics,
                ..RunSummary::default()
            },
            _ => RunSummary {
                state: state.to_string(),
                reason: error.map_or(status, |line| line.replacen("error: ", "", 1)),
                ..RunSummary::default()
            },
        }
    }
}

/// Reads a pipe to its end and returns the last line that contains `pattern`.
async fn last_line(
    pipe: Option<impl AsyncRead + Unpin>,
    pattern: &str,
    mut on_line: impl FnMut(&str),
) -> Option<String> {
    let mut lines = BufReader::new(pipe?).lines();
    let mut last = None;
    while let Ok(Some(line)) = lines.next_line().await {
        on_line(&line);
        if line.contains(pattern) {
            last = Some(line);
        }
    }
    last
}
