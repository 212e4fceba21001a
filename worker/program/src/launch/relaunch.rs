//! The report of a program that was started as the wrong kind. It writes the report to the plan's
//! `relaunch_file`, and then waits to be killed.

use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The interval for checking whether the program has written a report. The file may be written on
/// another machine, so it has to be polled.
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The kind that a program has turned out to be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum KindReport {
    /// The program was started as a torchrun script, but trains with `muster.Run`.
    Run(RunReport),
    /// The program was started for `muster.Run`, but needs torchrun's variables.
    Script {
        /// The cause, as a clause for the user.
        reason: String,
    },
}

/// The run that a program was about to create.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunReport {
    /// The `shards` argument of its `muster.Run`.
    pub num_shards: u32,
    /// Whether it has also called `init_process_group`.
    pub has_process_group: bool,
    /// Whether the number is a trainer adapter's default, rather than the user's choice.
    #[serde(default)]
    pub is_default: bool,
}

impl KindReport {
    /// Returns the report in `file`, if there is a complete one.
    #[must_use]
    pub fn read(file: &Path) -> Option<Self> {
        serde_json::from_slice(&std::fs::read(file).ok()?).ok()
    }

    /// Writes the report in place of a program.
    ///
    /// # Errors
    /// Returns an error if the file cannot be written.
    pub fn write(&self, file: &Path) -> std::io::Result<()> {
        std::fs::write(file, serde_json::to_vec(self)?)
    }
}
