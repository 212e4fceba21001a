//! `muster train` or `muster run` as a child of this process, with which it ends.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use muster_proto::event::{Event, What};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};

use crate::failure::Failure;
use crate::render::run_table::Listed;

/// A run that was started.
pub(crate) struct ChildRun(tokio::process::Child);

impl ChildRun {
    /// The beginning of its command line.
    pub(crate) fn command(name: &str) -> Result<Command, Failure> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args([name, "--json", "--tree"]);
        Ok(command)
    }

    pub(crate) fn start(mut command: Command) -> Result<Self, Failure> {
        // Ctrl-C is for this process to pass on.
        command
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        Ok(Self(tokio::process::Command::from(command).spawn()?))
    }

    /// How it ends; behind a checkpoint, once `stop` is ready.
    pub(crate) async fn end(mut self, stop: impl Future<Output = ()>) -> Listed {
        let (_tree, stdout, stderr) = (
            self.0.stdin.take(),
            self.0.stdout.take(),
            self.0.stderr.take(),
        );
        let mut told = std::pin::pin!(async {
            tokio::join!(
                last_line(stdout, r#""event":"finished""#),
                last_line(stderr, "error: ")
            )
        });
        let ((event, error), state) = tokio::select! {
            told = &mut told => (told, "failed"),
            () = stop => {
                if let Some(pid) = self.0.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
                    let _ = kill_process(pid, Signal::TERM);
                }
                (told.await, "interrupted")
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
            Some(What::Finished {
                state,
                step,
                metrics,
                reason,
                ..
            }) => Listed {
                state,
                reason,
                step,
                metrics,
                ..Listed::default()
            },
            _ => Listed {
                state: state.to_owned(),
                reason: error.map_or(status, |line| line.replacen("error: ", "", 1)),
                ..Listed::default()
            },
        }
    }
}

/// Reads a pipe to its end.
async fn last_line(pipe: Option<impl AsyncRead + Unpin>, with: &str) -> Option<String> {
    let (mut lines, mut last) = (BufReader::new(pipe?).lines(), None);
    while let Ok(Some(line)) = lines.next_line().await {
        if line.contains(with) {
            last = Some(line);
        }
    }
    last
}
