//! Per-test control groups (cgroups) that limit memory.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::eventually;

/// A control group. Dropping it waits for its last process to exit, and removes it.
#[derive(Debug)]
pub struct ControlGroup {
    folder: PathBuf,
}

impl ControlGroup {
    /// Creates a control group, or prints a skip notice and returns `None` if that is not
    /// permitted.
    #[must_use]
    pub fn new(limit_bytes: u64) -> Option<Self> {
        static NEXT_ID: AtomicU32 = AtomicU32::new(0);
        let name = format!(
            "muster-test-{}-{}",
            std::process::id(),
            NEXT_ID.fetch_add(1, Ordering::Relaxed)
        );
        // With cgroup v1, nest under this process's cgroup, so that the parent's limit also
        // applies. cgroup v2 does not allow that if the parent contains processes.
        let groups = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let parent = groups
            .lines()
            .find_map(|line| Some(line.split_once(":memory:")?.1))
            .unwrap_or_default();
        let candidates = [
            (
                format!("/sys/fs/cgroup/memory{parent}/{name}"),
                "memory.limit_in_bytes",
            ),
            (format!("/sys/fs/cgroup/{name}"), "memory.max"),
        ];
        let group = candidates.into_iter().find_map(|(folder, limit_file)| {
            fs::create_dir(&folder).ok()?;
            let group = Self {
                folder: folder.into(),
            };
            let file = group.folder.join(limit_file);
            // If the limit cannot be set, `drop` removes the directory.
            let is_bounded = file.exists() && fs::write(file, limit_bytes.to_string()).is_ok();
            is_bounded.then_some(group)
        });
        if group.is_none() {
            eprintln!("SKIPPED: cannot create a memory control group on this system");
        }
        group
    }

    /// Returns the path of `cgroup.procs`. Write a process id to it to add that process.
    #[must_use]
    pub fn procs_file(&self) -> PathBuf {
        self.folder.join("cgroup.procs")
    }
}

impl Drop for ControlGroup {
    fn drop(&mut self) {
        // The directory becomes removable shortly after the group's last process exits.
        eventually(
            Duration::from_secs(60),
            "the control group to be removed",
            || fs::remove_dir(&self.folder).ok(),
        );
    }
}
