//! Runs the operator's health check: a shell command under the worker's own account.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt as _;
use tokio::process::{ChildStdout, Command};

/// The amount of output that is kept, and the part of its last line that is reported.
const MAX_OUTPUT_BYTES: usize = 4096;
const MAX_LINE_CHARS: usize = 200;

/// The time to wait for the end of the output, which a detached process may hold open.
const OUTPUT_TIMEOUT: Duration = Duration::from_millis(200);

/// A command that tests whether the machine can run jobs.
#[derive(Clone, Debug)]
pub struct HealthCheck {
    /// The command, for `sh -c`. It passes by exiting with 0.
    pub command: String,
    /// The time between two checks of an idle worker.
    pub interval: Duration,
    /// The time after which the command is killed, and fails.
    pub timeout: Duration,
}

/// Kills a check's processes when it is dropped.
struct ProcessGroup(Pid);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // The group is usually gone.
        let _ = kill_process_group(self.0, Signal::KILL);
    }
}

impl HealthCheck {
    /// Runs the check once. A failure ends with the last line of the command's output.
    pub(crate) async fn run(&self) -> Result<(), String> {
        let mut output = Vec::new();
        let Err(error) = self.execute(&mut output).await else {
            return Ok(());
        };
        let output = String::from_utf8_lossy(&output);
        let line = output.trim().lines().next_back().unwrap_or_default();
        let line: String = line.chars().take(MAX_LINE_CHARS).collect();
        Err(if line.is_empty() {
            error.to_string()
        } else {
            format!("{error}: {}", line.replace(char::is_control, " "))
        })
    }

    async fn execute(&self, output: &mut Vec<u8>) -> io::Result<()> {
        let mut child = Command::new("/bin/sh")
            .args(["-c", r#"exec /bin/sh -c "$0" 2>&1"#, &self.command])
            .env_remove("MUSTER_TOKEN")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .map_err(|error| io::Error::other(format!("cannot start /bin/sh: {error}")))?;
        let pid = child.id().and_then(|id| Pid::from_raw(id.try_into().ok()?));
        let group = pid.map(ProcessGroup);
        let mut pipe = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let exited = async {
            tokio::select! {
                status = child.wait() => status,
                () = read_tail(&mut pipe, output) => child.wait().await,
            }
        };
        let status = tokio::time::timeout(self.timeout, exited).await;
        // A process that is blocked on a broken mount may never exit, so it is not awaited.
        drop(group);
        let _ = tokio::time::timeout(OUTPUT_TIMEOUT, read_tail(&mut pipe, output)).await;
        let timed_out = |_| io::Error::other(format!("timed out after {:?}", self.timeout));
        let status = status.map_err(timed_out)??;
        match status.code() {
            Some(0) => Ok(()),
            Some(code) => Err(io::Error::other(format!("exit code {code}"))),
            None => Err(io::Error::other(status.to_string())),
        }
    }
}

/// Reads until the pipe closes, and keeps the last bytes. Cancel safe.
async fn read_tail(pipe: &mut ChildStdout, output: &mut Vec<u8>) {
    let mut buffer = vec![0; MAX_OUTPUT_BYTES];
    while let Ok(count @ 1..) = pipe.read(&mut buffer).await {
        output.extend_from_slice(&buffer[..count]);
        output.drain(..output.len().saturating_sub(MAX_OUTPUT_BYTES));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_kind_of_failure_has_a_reason() {
        for (command, timeout_ms, expected) in [
            ("sleep 600 & true", 60_000, "passed"),
            (
                "seq 99999; echo no mount >&2; exit 3",
                60_000,
                "exit code 3: no mount",
            ),
            ("/no/such/check", 60_000, "exit code 127: "),
            ("kill -9 $$", 60_000, "signal: 9"),
            ("sleep 600", 50, "timed out after 50ms"),
            ("yes", 50, "timed out after 50ms"),
        ] {
            let check = HealthCheck {
                command: command.to_owned(),
                interval: Duration::MAX,
                timeout: Duration::from_millis(timeout_ms),
            };
            let result = check.run().await.err().unwrap_or("passed".to_owned());
            assert!(result.starts_with(expected), "{command}: {result}");
        }
    }
}
