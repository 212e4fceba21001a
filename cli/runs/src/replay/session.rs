//! Follows the process that computes a replay, and passes the terminal to a program's debugger.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::AsFd as _;
use std::path::Path;

use muster_cluster::job::JobSpec;
use muster_proto::frame;
use muster_rank::replay::{Plan, Report};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};

use super::{Replayed, Request, child};
use crate::failure::Failure;
use crate::job_record::{JobRecord, StepRecord};
use crate::notice::{self, Notice, WarningKind};
use crate::sandbox::{self, Sandbox};

/// The number of lines of a failed program's output that are shown.
const NUM_LOG_LINES: usize = 30;

/// The way in which a replay ended.
#[derive(Debug)]
pub enum End {
    Done,
    /// The user left the debugger before the step was complete.
    Quit,
    Interrupted,
    Failed(Failure),
}

/// A running replay. `muster._replay` writes `samples.json`, `refusal` and `quit` in its folder.
pub(super) struct Session<'a> {
    job: &'a str,
    request: &'a Request,
    folder: &'a Path,
    child: Child,
    _sandbox: Option<Sandbox>,
    /// The socket at which a debugger asks for the terminal.
    terminal: Option<UnixListener>,
}

impl<'a> Session<'a> {
    pub(super) fn start(
        job: &'a JobRecord,
        spec: &JobSpec,
        request: &'a Request,
        plan: Plan,
        folder: &'a Path,
    ) -> io::Result<Self> {
        let sandbox = child::create_sandbox(spec, request, &plan, folder)?;
        let terminal = (request.breakpoint).map(|_| UnixListener::bind(folder.join("terminal")));
        Ok(Self {
            job: &job.name,
            request,
            folder,
            terminal: terminal.transpose()?,
            child: child::spawn(job, request, plan, folder, sandbox.as_ref())?,
            _sandbox: sandbox,
        })
    }

    /// Adds the results to `replayed` until the replay ends, and waits for its process.
    pub(super) async fn follow(
        mut self,
        records: &BTreeMap<u64, StepRecord>,
        replayed: &mut Replayed,
    ) -> io::Result<End> {
        let end = self.read_reports(records, replayed).await;
        // This closes the process's standard input first.
        self.child.wait().await?;
        if let Ok(bytes) = fs::read(self.folder.join("samples.json")) {
            replayed.samples = serde_json::from_slice(&bytes).unwrap_or_default();
        }
        end
    }

    async fn read_reports(
        &mut self,
        records: &BTreeMap<u64, StepRecord>,
        replayed: &mut Replayed,
    ) -> io::Result<End> {
        let reports = self.child.stdout.take().expect("the output is a pipe");
        let mut reports = BufReader::new(reports).lines();
        let mut interrupts = signal(SignalKind::interrupt())?;
        let mut terminations = signal(SignalKind::terminate())?;
        let mut debugger = None;
        loop {
            let line = tokio::select! {
                biased;
                _ = interrupts.recv() => match debugger.map(|pid| kill_process(pid, Signal::INT)) {
                    Some(Ok(())) => continue,
                    _ => return Ok(End::Interrupted),
                },
                _ = terminations.recv() => return Ok(End::Interrupted),
                line = reports.next_line() => line?,
                Some(accepted) = async { Some(self.terminal.as_ref()?.accept().await) } => {
                    if let Some(difference) = &replayed.difference {
                        notice::warn(WarningKind::Unknowable, difference);
                    }
                    notice::send(Notice::DebuggerStarts);
                    debugger = lend_terminal(&accepted?.0)?;
                    continue;
                }
            };
            let Some(line) = line else {
                let reason = format!("the process ended ({})", self.child.wait().await?);
                return Ok(self.fail(&reason, replayed));
            };
            match serde_json::from_str(&line)? {
                Report::Step(result) => {
                    if result.step < self.request.step {
                        notice::send(Notice::ReplayProgress {
                            step: result.step,
                            last_step: self.request.step,
                        });
                    }
                    let record = records.get(&result.step);
                    replayed.compare(result, record);
                    if self.request.stops_at_difference && replayed.difference.is_some() {
                        return Ok(End::Done);
                    }
                }
                Report::Samples(samples) => replayed.samples = samples,
                Report::Checkpoint(bytes) => replayed.checkpoint = frame::read(&mut &bytes[..])?,
                Report::Done if self.terminal.is_some() && debugger.is_none() => {
                    notice::warn(
                        WarningKind::Service,
                        "pdb did not stop: the shard has no samples there",
                    );
                    return Ok(End::Done);
                }
                Report::Done => return Ok(End::Done),
                Report::Failed(reason) => return Ok(self.fail(&reason, replayed)),
            }
        }
    }

    /// Classifies an early end, and reports the program's traceback if it has one.
    fn fail(&self, reason: &str, replayed: &Replayed) -> End {
        if self.folder.join("quit").exists() {
            return End::Quit;
        }
        let log = fs::read(self.folder.join(child::LOG_FILE)).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let traceback = log.rfind("Traceback (most").or(log.find("panicked at"));
        let lines: Vec<&str> = log[traceback.unwrap_or(log.len())..].lines().collect();
        for line in &lines[lines.len().saturating_sub(NUM_LOG_LINES)..] {
            notice::status(line);
        }
        let refusal = fs::read_to_string(self.folder.join("refusal")).ok();
        let reason = refusal.as_deref().unwrap_or(reason);
        let last = replayed.last.as_ref().map(|last| last.step);
        let step = last.unwrap_or(replayed.first_step) + 1;
        let advice = sandbox::advice(&log);
        let text = format!(
            "cannot replay step {step} of job {}: {reason}{advice}",
            self.job
        );
        End::Failed(match last {
            None => Failure::bad_input(text),
            Some(_) => Failure::failed(text),
        })
    }
}

/// Sends this process's standard streams to a debugger, and returns the debugger's process.
fn lend_terminal(stream: &UnixStream) -> io::Result<Option<Pid>> {
    let input = io::stdin();
    let output = io::stdout();
    let errors = io::stderr();
    let streams = [input.as_fd(), output.as_fd(), errors.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(3))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&streams));
    sendmsg(
        stream,
        &[IoSlice::new(b"\n")],
        &mut control,
        SendFlags::empty(),
    )?;
    Ok(stream.peer_cred()?.pid().and_then(Pid::from_raw))
}
