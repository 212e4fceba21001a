//! Enforces a memory limit without a control group, by measuring a rank's processes. A fast
//! allocation overshoots the limit until the next measurement.

use std::time::Duration;

use super::group::describe_exceeded_limit;
use crate::account::Account;
use crate::kernel_file;
use crate::process_handle::process_tree;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The number of a rank's processes that are measured.
const MAX_PROCESSES: usize = 4096;

/// Waits until a process and its descendants use more than `max_bytes`, and returns the reason for
/// killing them.
pub(crate) async fn until_exceeded(pid: u32, max_bytes: u64) -> String {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // Reading `/proc` can block if a process is stuck in the kernel.
        let measured = crate::task::spawn_blocking(move || exceeds(pid, max_bytes));
        if measured.await.unwrap_or(false) {
            return describe_exceeded_limit(max_bytes);
        }
    }
}

/// Counts anonymous and shared memory. As under a control group, mapped files are no reason to kill,
/// because the kernel can reclaim them.
fn exceeds(pid: u32, max_bytes: u64) -> bool {
    let pids = process_tree(pid, MAX_PROCESSES);
    let resident = |pid: &u32| sum_fields(*pid, "status", &["RssAnon:", "RssShmem:"]);
    if pids.iter().filter_map(resident).sum::<u64>() <= max_bytes {
        return false;
    }
    // Forked processes, such as those of a `DataLoader`, share most of their pages. Dividing those
    // among them is too slow for every poll.
    let proportional = |pid: &u32| {
        let read = || {
            let exact = sum_fields(*pid, "smaps_rollup", &["Pss_Anon:", "Pss_Shmem:"]);
            // Before Linux 5.3 there is only a total, which includes mapped files.
            exact.or_else(|| sum_fields(*pid, "smaps_rollup", &["Pss:"]))
        };
        let bytes = Account::of_process(*pid)?.inspect(*pid, read);
        bytes.unwrap_or(u64::MAX).min(resident(pid)?).into()
    };
    pids.iter().filter_map::<u64, _>(proportional).sum::<u64>() > max_bytes
}

/// Adds up the fields of a file in `/proc/PID`, which are in KiB. Returns `None` if one is missing.
fn sum_fields(pid: u32, file: &str, labels: &[&str]) -> Option<u64> {
    let bytes = kernel_file::read(format!("/proc/{pid}/{file}")).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let field = |label: &&str| {
        let value = text.lines().find_map(|line| line.strip_prefix(label))?;
        let kibibytes: u64 = value.split_whitespace().next()?.parse().ok()?;
        Some(kibibytes * 1024)
    };
    labels.iter().map(field).sum()
}
