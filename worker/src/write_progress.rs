//! Tells a slow save from a stuck one, by the kernel's counts of the bytes that processes write.

use std::fs;
use std::time::{Duration, Instant};

use crate::process_handle::process_tree;

/// The amount that counts as progress. Heartbeats and log lines add up to less.
const MIN_BYTES: u64 = 16 << 20;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

/// The last time at which the descendants of a process wrote a substantial amount.
#[derive(Debug)]
pub struct WriteProgress {
    parent: u32,
    num_bytes: u64,
    progressed_at: Instant,
    sampled_at: Instant,
}

impl WriteProgress {
    /// Starts watching the descendants of the process `parent`.
    #[must_use]
    pub fn new(parent: u32, now: Instant) -> Self {
        Self {
            parent,
            num_bytes: bytes_written_below(parent),
            progressed_at: now,
            sampled_at: now,
        }
    }

    /// Returns the time since the last progress, or since the start.
    pub fn stalled_for(&mut self, now: Instant) -> Duration {
        if now >= self.sampled_at + SAMPLE_INTERVAL {
            self.record(bytes_written_below(self.parent), now);
        }
        now.duration_since(self.progressed_at)
    }

    fn record(&mut self, num_bytes: u64, now: Instant) {
        self.sampled_at = now;
        // The sum drops when a process exits.
        self.num_bytes = self.num_bytes.min(num_bytes);
        if num_bytes >= self.num_bytes + MIN_BYTES {
            self.num_bytes = num_bytes;
            self.progressed_at = now;
        }
    }
}

fn bytes_written_below(parent: u32) -> u64 {
    let descendants = process_tree(parent, usize::MAX).into_iter().skip(1);
    descendants.map(bytes_written_by).sum()
}

/// Adds two counts: `wchar` covers all kinds of files, but `write_bytes` grows during a long call.
fn bytes_written_by(pid: u32) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
    let fields = text.lines().filter_map(|line| line.split_once(": "));
    let counts = fields.filter(|(name, _)| matches!(*name, "wchar" | "write_bytes"));
    counts.flat_map(|(_, count)| count.parse::<u64>()).sum()
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn writes_of_a_descendant_restart_the_clock() {
        let mut shell = Command::new("sh");
        shell.args(["-c", "cat /dev/zero; true"]);
        let mut shell = shell.stdout(Stdio::piped()).spawn().unwrap();
        let start = Instant::now();
        let mut progress = WriteProgress::new(shell.id(), start);
        let minute = Duration::from_secs(60);
        assert_eq!(progress.stalled_for(start + minute), minute);
        let mut output = shell.stdout.take().unwrap().take(2 * MIN_BYTES);
        std::io::copy(&mut output, &mut std::io::sink()).unwrap();
        assert_eq!(progress.stalled_for(start + 20 * minute), Duration::ZERO);
        assert_eq!(progress.stalled_for(start + 21 * minute), minute);
        drop(output);
        shell.wait().unwrap();
    }
}
