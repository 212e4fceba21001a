//! The state of a process or thread, from its file `stat` in `/proc`. See proc_pid_stat(5).

use std::path::Path;
use std::{fs, io};

/// The fields of a `stat` file that Muster uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessStat {
    /// The kernel's letter, such as `R` for running, `T` for stopped, and `t` in a debugger.
    pub state: char,
    /// The pid of the parent.
    pub parent: u32,
    /// Whether the process has begun to exit. The kernel says so before it closes the sockets.
    pub is_exiting: bool,
    /// The number of threads.
    pub num_threads: u32,
    /// The start time, in clock ticks since boot.
    pub start_time: u64,
}

impl ProcessStat {
    /// Reads the `stat` in the folder of a process or thread, such as `/proc/1`.
    ///
    /// # Errors
    /// Returns an error if the process no longer exists, or is hidden.
    pub fn read(folder: impl AsRef<Path>) -> io::Result<Self> {
        let stat = fs::read(folder.as_ref().join("stat"))?;
        Self::parse(&stat).ok_or_else(|| io::ErrorKind::InvalidData.into())
    }

    /// Whether the main thread has exited. Other threads may still run.
    #[must_use]
    pub fn is_dead(self) -> bool {
        matches!(self.state, 'Z' | 'X' | 'x')
    }

    fn parse(stat: &[u8]) -> Option<Self> {
        const PF_EXITING: u64 = 4;
        // Field 2 is the name in parentheses. It may contain any bytes, even a partial UTF-8
        // character, because the kernel truncates it to 15 bytes.
        let after_name = stat.rsplit(|byte| *byte == b')').next()?;
        let fields = Vec::from_iter(str::from_utf8(after_name).ok()?.split_ascii_whitespace());
        let field = |number: usize| fields.get(number - 3);
        Some(Self {
            state: field(3)?.parse().ok()?,
            parent: field(4)?.parse().ok()?,
            is_exiting: field(9)?.parse::<u64>().ok()? & PF_EXITING != 0,
            num_threads: field(20)?.parse().ok()?,
            start_time: field(22)?.parse().ok()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_parsed_after_any_process_name() {
        let rest = b") Z 1 7 7 0 -1 4194308 110 0 0 0 0 0 0 0 20 0 3 0 4711 5 6";
        let expected = ProcessStat {
            state: 'Z',
            parent: 1,
            is_exiting: true,
            num_threads: 3,
            start_time: 4711,
        };
        // The kernel keeps 15 bytes of a name, which splits the eighth character of this one.
        let cyrillic = &"обучение".as_bytes()[..15];
        for name in [&b"sleep"[..], b"a) R 1 (b", b"", cyrillic] {
            let stat = [b"7 (", name, rest].concat();
            assert_eq!(ProcessStat::parse(&stat), Some(expected), "{name:?}");
        }
        assert!(expected.is_dead());
        assert_eq!(ProcessStat::parse(b"7 (sleep) S 1 2"), None);
        assert_eq!(ProcessStat::parse(b""), None);
    }
}
