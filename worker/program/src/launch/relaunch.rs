//! The report of a program that was started as the wrong kind. It writes the report to the plan's
//! `relaunch_file`, and then waits to be killed.

use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The shortest interval for checking whether the program has written a report. The file may be
/// written on another machine, so it has to be polled.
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
    /// The number of shards that it has chosen, or `None` for the job's default.
    pub num_shards: Option<u32>,
    /// Whether it has also called `init_process_group`.
    pub has_process_group: bool,
    /// Whether the number is a trainer adapter's default, rather than the user's choice.
    #[serde(default)]
    pub is_default: bool,
}

impl KindReport {
    /// Returns the report in `file` and removes the file, if it has a complete one.
    #[must_use]
    pub fn take(file: &Path) -> Option<Self> {
        let report = serde_json::from_slice(&std::fs::read(file).ok()?).ok()?;
        // A file that stays would only repeat the report.
        let _ = std::fs::remove_file(file);
        Some(report)
    }

    /// Tells the user why the program starts again, and how to avoid that.
    #[must_use]
    pub fn notice(&self) -> String {
        match self {
            Self::Run(report) => {
                let cause =
                    "the program was started as a torchrun script, but trains with muster.Run";
                match report.num_shards {
                    Some(num_shards) => format!(
                        "{cause}; starting it again with --shards {num_shards}. Pass that option \
                         to start it only once"
                    ),
                    None => format!(
                        "{cause}; starting it again. Pass --shards with the number of ranks to \
                         start it only once"
                    ),
                }
            }
            Self::Script { reason } => format!(
                "{reason}; starting the program again as a torchrun script, as --torchrun does"
            ),
        }
    }
}
