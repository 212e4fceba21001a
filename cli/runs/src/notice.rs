//! Notices for the user, which arise in the middle of an operation.
//!
//! A process has one listener, as it has one terminal. The listener runs on the sender's thread
//! before the sender continues, so notices keep their order among the command's own output.

use std::sync::OnceLock;

use muster_proto::v1;

pub use muster_job::{WarningKind, warning};

static LISTENER: OnceLock<fn(Notice<'_>)> = OnceLock::new();

/// Something that the user should see. Its text may contain control characters.
#[derive(Clone, Copy, Debug)]
pub enum Notice<'a> {
    /// The progress of an operation, or a line of a traceback.
    Status(&'a str),
    /// A fact that may explain a later surprise.
    Note(&'a str),
    /// A problem that the operation has survived.
    Warning(WarningKind, &'a str),
    /// A warning about a run that is training, and whose progress may be on display.
    RunWarning(WarningKind, &'a str),
    /// A complete line of a program's output.
    ProgramLine(&'a str),
    /// A program's unfinished progress bar, which its next line replaces.
    ProgramBar {
        text: &'a str,
        /// The Unix time at which the program wrote it.
        time_s: f64,
    },
    /// A program's line on which the user is about to type.
    ProgramPrompt {
        text: &'a str,
        /// The Unix time at which the program wrote it.
        time_s: f64,
    },
    /// A replay has computed a step before its last.
    ReplayProgress { step: u64, last_step: u64 },
    /// A debugger is about to take over the terminal.
    DebuggerStarts,
    /// A rewind or a fork has taken effect.
    Branched {
        job: &'a str,
        branch: &'a v1::Branch,
        abandoned: &'a [v1::Manifest],
        /// Whether the user has asked for JSON.
        is_json: bool,
    },
}

/// Sets the function that receives all notices. Only the first call has an effect. Without a
/// listener, notices are dropped.
pub fn set_listener(listener: fn(Notice<'_>)) {
    let _ = LISTENER.set(listener);
}

/// Passes a notice to the listener.
pub fn send(notice: Notice<'_>) {
    if let Some(listener) = LISTENER.get() {
        listener(notice);
    }
}

/// Sends a [`Notice::Status`].
pub fn status(text: &str) {
    send(Notice::Status(text));
}

/// Sends a [`Notice::Note`].
pub fn note(text: &str) {
    send(Notice::Note(text));
}

/// Sends a [`Notice::Warning`].
pub fn warn(kind: WarningKind, text: &str) {
    send(Notice::Warning(kind, text));
}
