//! Publishes a program's directory and variables for `muster exec`. `/proc/PID/environ` lacks the
//! variables of a forked program, so the rank keeps them in an in-memory file. Only processes of the
//! same account can open that file, and it never reaches a disk.

use std::fs::{self, File};
use std::io::{self, Write as _};

use rustix::fs::{MemfdFlags, memfd_create};
use rustix::process::Pid;
use serde::{Deserialize, Serialize};

use crate::container::Container;
use crate::launch::Launch;

const FILE_NAME: &str = "muster-launch";

/// A launch, and the place in which it runs.
#[derive(Debug, Serialize, Deserialize)]
pub struct PublishedLaunch {
    /// The program's command, directory and variables.
    #[serde(flatten)]
    pub launch: Launch,
    /// The container of the job's image.
    pub container: Option<Container>,
}

impl PublishedLaunch {
    /// Returns the latest launch of a rank's program, or `None` if there has been none.
    #[must_use]
    pub fn of_rank(rank: Pid) -> Option<Self> {
        let name = format!("/memfd:{FILE_NAME} (deleted)");
        let entries = fs::read_dir(format!("/proc/{}/fd", rank.as_raw_pid())).ok()?;
        let mut paths = entries.flatten().map(|entry| entry.path());
        let path = paths
            .find(|path| fs::read_link(path).is_ok_and(|it| it.as_os_str() == name.as_str()))?;
        serde_json::from_slice(&fs::read(path).ok()?).ok()
    }

    /// Makes the launch visible to [`Self::of_rank`] for as long as the returned file is open.
    pub(super) fn publish(&self) -> io::Result<File> {
        let mut file = File::from(memfd_create(FILE_NAME, MemfdFlags::CLOEXEC)?);
        file.write_all(&serde_json::to_vec(self)?)?;
        Ok(file)
    }
}
