//! Connects the first rank of a local run to the standard input of its launcher.
//!
//! The program opens the same terminal, pipe or file, so nothing is consumed unless it reads. Its
//! prompts go to its log like other output. `_muster_startup/prompts.py` has the program's side.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, IsTerminal as _, PipeReader};
use std::os::fd::{AsRawFd as _, IntoRawFd as _};
use std::thread;
use std::time::Duration;

use nix::libc;
use rustix::fs::{FlockOperation, MemfdFlags, Mode, OFlags, flock, memfd_create};
use rustix::io::Errno;

use crate::shared_files::descriptor_path;

/// The end of a log line that is a prompt. This is the sequence with which shells mark theirs.
pub const PROMPT_END: &str = "\x1b]133;B\x07";

/// The path of the launcher's standard input.
pub(crate) const INPUT_ENV_VAR: &str = "MUSTER_RANK_INPUT";

/// The path of a file that is locked while a program is at a prompt, and modified afterwards.
pub(crate) const PROMPTS_ENV_VAR: &str = "MUSTER_RANK_PROMPTS";

/// The launcher's side. Ranks can read for as long as this value exists.
#[derive(Debug)]
pub struct SharedInput {
    /// A copy of an input that has no path, such as a socket.
    copy: Option<PipeReader>,
    prompts: File,
}

impl SharedInput {
    /// Shares this process's standard input. Returns `None` in the background of a terminal, where
    /// the input belongs to another command.
    ///
    /// # Errors
    /// Returns an error if a file or a thread cannot be created.
    pub fn new() -> io::Result<Option<Self>> {
        let foreground = rustix::termios::tcgetpgrp(io::stdin());
        // This is 0 if the group's leader is outside this PID namespace, which rustix's `Pid`
        // cannot hold.
        let own_group = nix::unistd::getpgrp().as_raw();
        if foreground.is_ok_and(|group| group.as_raw_pid() != own_group) {
            return Ok(None);
        }
        let prompts = memfd_create("muster-prompts", MemfdFlags::CLOEXEC)?.into();
        if open(&descriptor_path(0)).is_ok() {
            return Ok(Some(Self {
                copy: None,
                prompts,
            }));
        }
        let (reader, mut writer) = io::pipe()?;
        let builder = thread::Builder::new().name("input".to_owned());
        builder.spawn(move || io::copy(&mut io::stdin(), &mut writer))?;
        Ok(Some(Self {
            copy: Some(reader),
            prompts,
        }))
    }

    /// Returns the variables that the ranks must inherit.
    #[must_use]
    pub fn variables(&self) -> [(String, String); 2] {
        let input = self.copy.as_ref().map_or(0, PipeReader::as_raw_fd);
        [
            (INPUT_ENV_VAR.to_owned(), descriptor_path(input)),
            (
                PROMPTS_ENV_VAR.to_owned(),
                descriptor_path(self.prompts.as_raw_fd()),
            ),
        ]
    }
}

/// Returns the time since a program of this run was last at a prompt, or `None` if none has been.
#[must_use]
pub fn time_since_prompt() -> Option<Duration> {
    let file = File::open(std::env::var_os(PROMPTS_ENV_VAR)?).ok()?;
    if flock(&file, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK) {
        return Some(Duration::ZERO);
    }
    let metadata = file.metadata().ok().filter(|it| it.len() > 0)?;
    Some(metadata.modified().ok()?.elapsed().unwrap_or_default())
}

/// Whether a program of this run has been at a prompt within the last `duration`.
#[must_use]
pub fn was_at_prompt(duration: Duration) -> bool {
    time_since_prompt().is_some_and(|elapsed| elapsed < duration)
}

/// Opens the launcher's standard input, if it is shared.
pub(crate) fn open_shared() -> Option<File> {
    open(&std::env::var(INPUT_ENV_VAR).ok()?).ok()
}

/// Lets the descendants of this process read a shared terminal. They are in background process
/// groups, which are stopped if they read from their controlling terminal.
pub(crate) fn release_controlling_terminal() {
    if let Some(terminal) = open_shared().filter(File::is_terminal) {
        #[expect(unsafe_code, reason = "rustix has no wrapper for this request")]
        // SAFETY: The descriptor is open, and the request has no argument.
        unsafe {
            libc::ioctl(terminal.as_raw_fd(), libc::TIOCNOTTY);
        }
    }
}

/// Returns variables that name this process's own handles to the launcher's files. A container
/// cannot open the launcher's. The handles stay open until this process exits.
pub(crate) fn share_again() -> Vec<(OsString, OsString)> {
    let share = |name: &str| {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let handle = rustix::fs::open(std::env::var_os(name)?, flags, Mode::empty()).ok()?;
        Some((name.into(), descriptor_path(handle.into_raw_fd()).into()))
    };
    let names = [INPUT_ENV_VAR, PROMPTS_ENV_VAR];
    names.into_iter().filter_map(share).collect()
}

fn open(path: &str) -> io::Result<File> {
    // Opening a named pipe would otherwise wait for a writer.
    let flags = OFlags::RDONLY | OFlags::NOCTTY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = rustix::fs::open(path, flags, Mode::empty())?;
    rustix::io::ioctl_fionbio(&file, false)?;
    Ok(file.into())
}
