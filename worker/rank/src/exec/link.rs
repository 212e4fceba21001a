//! The messages on the standard streams of `muster enter`, and the events of its threads. Each
//! stream has a thread with blocking IO, so a slow reader slows its writer down.

use std::fs::File;
use std::io::{self, Read, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;

use muster_proto::{frame, v1};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use v1::exec_input::Input;
use v1::exec_output::Output;

const CHUNK_BYTES: usize = 64 << 10;

/// The interval at which the rank is checked on a kernel without pidfds.
const POLL_INTERVAL: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: 100_000_000,
};

/// The end of the rank, or of the connection to the worker.
#[derive(Debug, thiserror::Error)]
#[error("the rank or the connection has ended")]
pub(super) struct Hangup;

/// The result of a thread.
pub(super) enum Event {
    Hangup,
    /// The command has exited with this code.
    Exited(u32),
    /// A stream has been copied to its end.
    Copied,
    Failed(io::Error),
}

/// The threads of this process. They end when it exits.
pub(super) struct Link {
    sender: Sender<Event>,
    pub(super) events: Receiver<Event>,
}

impl Link {
    /// Starts watching for a hangup, which is noticed even if there is unread input.
    pub(super) fn watch(rank: Pid) -> io::Result<Self> {
        let (sender, events) = channel();
        let link = Self { sender, events };
        match pidfd_open(rank, PidfdFlags::empty()) {
            Ok(pidfd) => link.spawn("hangup", move || wait_with_pidfd(&pidfd))?,
            // Linux has this call since 5.3, and older seccomp profiles refuse it.
            Err(Errno::NOSYS | Errno::PERM) => {
                let stat = File::open(format!("/proc/{}/stat", rank.as_raw_nonzero()))?;
                link.spawn("hangup", move || wait_by_polling(&stat))?;
            }
            Err(error) => return Err(error.into()),
        }
        Ok(link)
    }

    pub(super) fn spawn(
        &self,
        name: &str,
        task: impl FnOnce() -> io::Result<Event> + Send + 'static,
    ) -> io::Result<()> {
        let builder = thread::Builder::new().name(name.to_owned());
        let sender = self.sender.clone();
        builder.spawn(move || sender.send(task().unwrap_or_else(Event::Failed)))?;
        Ok(())
    }

    /// Waits for a thread to finish. A hangup or a failure is an error.
    pub(super) fn next(&self) -> anyhow::Result<Event> {
        match self.events.recv()? {
            Event::Hangup => Err(Hangup.into()),
            Event::Failed(error) => Err(error.into()),
            event => Ok(event),
        }
    }
}

fn wait_with_pidfd(rank: &OwnedFd) -> io::Result<Event> {
    let stdin = io::stdin();
    let mut watched = [
        PollFd::new(&stdin, PollFlags::HUP),
        PollFd::new(rank, PollFlags::IN),
    ];
    retry_on_intr(|| poll(&mut watched, None))?;
    Ok(Event::Hangup)
}

/// Waits for a hangup, given the rank's open `/proc/PID/stat`. That file never refers to another
/// process with the same pid, and cannot be read once the worker has reaped the rank.
fn wait_by_polling(stat: &File) -> io::Result<Event> {
    let stdin = io::stdin();
    let mut watched = [PollFd::new(&stdin, PollFlags::HUP)];
    while stat.read_at(&mut [0], 0).is_ok() {
        if retry_on_intr(|| poll(&mut watched, Some(&POLL_INTERVAL)))? > 0 {
            break;
        }
    }
    Ok(Event::Hangup)
}

/// Returns the client's next message, or `None` after a hangup.
pub(super) fn receive() -> Option<Input> {
    frame::read::<v1::ExecInput>(&mut io::stdin()).ok()??.input
}

pub(super) fn send(output: Output) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(&frame::encode(&v1::ExecOutput::from(output)))?;
    stdout.flush()
}

/// Sends everything from `source` to the client.
pub(super) fn copy(mut source: impl Read, wrap: fn(Vec<u8>) -> Output) -> io::Result<Event> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        match source.read(&mut buffer) {
            Ok(0) => return Ok(Event::Copied),
            Ok(len) => send(wrap(buffer[..len].to_vec()))?,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            // A terminal reports its end with this error.
            Err(error) if error.raw_os_error() == Some(libc::EIO) => return Ok(Event::Copied),
            Err(error) => return Err(error),
        }
    }
}
