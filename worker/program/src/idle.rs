//! Waits briefly for an idle CPU before a standby process starts its program.
//!
//! After a failure, the surviving ranks recompute the lost shards and may copy their state, while
//! the kernel frees the failed rank's memory. A program that starts on the same machine at that
//! moment lengthens the interrupted step, unless there is a CPU to spare.

use std::fs;
use std::thread;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The number of polls after which the program starts even on a busy machine.
const MAX_POLLS: usize = 40;

/// The number of consecutive polls that must find an idle CPU. The ranks are idle for a moment
/// while the coordinator plans the recovery.
const IDLE_POLLS: usize = 4;

/// Returns once the machine has an idle CPU, or after one second.
pub fn wait_for_idle_cpu() {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    // The number of runnable threads covers the whole machine, so CPU limits do not apply here.
    let num_cpus = count_cpus(&read("/proc/stat"));
    wait(|| {
        thread::sleep(POLL_INTERVAL);
        // The count includes this thread.
        num_runnable(&read("/proc/loadavg")).is_none_or(|count| count <= num_cpus)
    });
}

/// Calls `is_idle` until it has returned true `IDLE_POLLS` times in a row, or `MAX_POLLS` times.
fn wait(mut is_idle: impl FnMut() -> bool) {
    let mut num_idle = 0;
    for _ in 0..MAX_POLLS {
        num_idle = if is_idle() { num_idle + 1 } else { 0 };
        if num_idle == IDLE_POLLS {
            return;
        }
    }
}

fn count_cpus(stat: &str) -> usize {
    let is_cpu = |line: &&str| line.starts_with("cpu") && !line.starts_with("cpu ");
    stat.lines().filter(is_cpu).count()
}

fn num_runnable(loadavg: &str) -> Option<usize> {
    let (runnable, _) = loadavg.split_whitespace().nth(3)?.split_once('/')?;
    runnable.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn num_polls(is_idle: impl Fn(usize) -> bool) -> usize {
        let mut count = 0;
        wait(|| {
            count += 1;
            is_idle(count)
        });
        count
    }

    #[test]
    fn wait_ends_after_consecutive_idle_polls_or_at_the_limit() {
        assert_eq!(num_polls(|_| true), IDLE_POLLS);
        assert_eq!(num_polls(|poll| poll > 10), 10 + IDLE_POLLS);
        assert_eq!(num_polls(|poll| poll % IDLE_POLLS != 0), MAX_POLLS);
    }

    #[test]
    fn counts_are_read_from_the_kernel_files() {
        assert_eq!(num_runnable("0.52 0.58 0.59 3/467 12345\n"), Some(3));
        assert_eq!(num_runnable(""), None);
        assert_eq!(count_cpus("cpu  9 0\ncpu0 4 0\ncpu1 5 0\nintr 7\n"), 2);
    }
}
