//! Replaces a job's secrets with `***` in its output. A separate process does this between the rank
//! and its log, so no value reaches the file, even while the worker daemon is down.
//!
//! ```text
//! rank, keeper, program ══ pipe ══ muster mask ── log file ── worker daemon
//! ```

use std::io::{self, Write as _};
use std::process::ExitCode;
use std::sync::Arc;

use nix::sys::signal::SigSet;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FlockOperation, flock};
use rustix::io::{Errno, retry_on_intr};

use crate::secrets::Secrets;

/// The variable by which the next daemon finds a rank's masking process. Holds the rank's token.
pub(crate) const MASK_ENV_VAR: &str = "MUSTER_RANK_MASK";

const REPLACEMENT: &[u8] = b"***";

/// The minimum length at which one line of a value is masked on its own. Shorter lines, such as a
/// brace of a JSON file, are common in other output.
const MIN_LINE_BYTES: usize = 6;

/// Finds secrets in a stream of bytes. A clone is cheap. There is no `Debug`, which would show
/// them.
#[derive(Clone, Default)]
pub(crate) struct Masker {
    /// The strings to mask, sorted. None is empty.
    patterns: Arc<[Vec<u8>]>,
    /// The end of the input so far, if it may be the start of a secret.
    pending: Vec<u8>,
    /// The number of upcoming bytes that belong to a secret that was already replaced.
    num_hidden: usize,
}

impl Masker {
    /// Returns a masker for the values and for their lines. Programs often print a multi-line value
    /// with a prefix on each line, or with escaped line breaks.
    pub(crate) fn new(secrets: &Secrets) -> Self {
        let mut patterns = Vec::new();
        for value in secrets.0.values() {
            let lines = value.split(|byte| b"\r\n".contains(byte));
            let lines = lines.map(<[u8]>::trim_ascii);
            patterns.extend(lines.filter(|line| line.len() >= MIN_LINE_BYTES));
            patterns.push(value.trim_ascii());
        }
        patterns.retain(|pattern| !pattern.is_empty());
        patterns.sort_unstable();
        patterns.dedup();
        Self {
            patterns: patterns.into_iter().map(<[u8]>::to_vec).collect(),
            ..Self::default()
        }
    }

    /// Masks a complete text.
    pub(crate) fn mask(&self, text: &str) -> String {
        String::from_utf8_lossy(&self.clone().push(text.as_bytes(), true)).into_owned()
    }

    /// Returns the output for the next bytes of the stream. A possible start of a secret is held
    /// back, unless these are the last bytes. Overlapping secrets get one replacement.
    fn push(&mut self, bytes: &[u8], is_last: bool) -> Vec<u8> {
        self.pending.extend_from_slice(bytes);
        let mut output = Vec::with_capacity(self.pending.len());
        let mut rest = &self.pending[..];
        while let Some((first, after)) = rest.split_first() {
            let start = self.patterns.partition_point(|pattern| pattern[0] < *first);
            let candidates = self.patterns[start..].iter();
            let candidates = candidates.take_while(|pattern| pattern[0] == *first);
            let may_follow =
                |pattern: &Vec<u8>| pattern.len() > rest.len() && pattern.starts_with(rest);
            if !is_last && candidates.clone().any(may_follow) {
                break;
            }
            let found = candidates.filter(|pattern| rest.starts_with(pattern));
            if let Some(len) = found.map(Vec::len).max() {
                if self.num_hidden == 0 {
                    output.extend_from_slice(REPLACEMENT);
                }
                self.num_hidden = self.num_hidden.max(len);
            }
            match self.num_hidden {
                0 => output.push(*first),
                _ => self.num_hidden -= 1,
            }
            rest = after;
        }
        self.pending = rest.to_vec();
        output
    }
}

/// Copies standard input to standard output until the input ends, and masks the secrets that the
/// worker has put in the environment.
pub fn mask_output() -> ExitCode {
    // Service managers signal every process of a job, and this one must outlast the others.
    let _ = SigSet::all().thread_block();
    match copy(Masker::new(&Secrets::of_current_process())) {
        Ok(()) => ExitCode::SUCCESS,
        Err(_) => ExitCode::FAILURE,
    }
}

fn copy(mut masker: Masker) -> Result<(), Errno> {
    let input = io::stdin();
    let mut log = io::stdout().lock();
    let mut buffer = vec![0; 64 << 10];
    loop {
        retry_on_intr(|| poll(&mut [PollFd::new(&input, PollFlags::IN)], None))?;
        // The rank reads its program's last error from the log. An empty pipe and a free lock tell
        // it that the log is complete.
        let _ = flock(&log, FlockOperation::LockExclusive);
        let len = retry_on_intr(|| rustix::io::read(&input, &mut buffer[..]))?;
        let output = masker.push(&buffer[..len], len == 0);
        // A full disk loses output, but must not stop the job.
        let _ = log.write_all(&output).and_then(|()| log.flush());
        let _ = flock(&log, FlockOperation::Unlock);
        if len == 0 {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn masker(values: &[&str]) -> Masker {
        let values = values.iter();
        let secrets = values.map(|value| ((*value).to_owned(), value.as_bytes().to_vec()));
        Masker::new(&Secrets(secrets.collect()))
    }

    #[test]
    fn output_does_not_depend_on_read_boundaries() {
        let cases: [(&[&str], &str, &str); 7] = [
            (&[], "plain", "plain"),
            (
                &["hunter2"],
                "a hunter2, hunhunter2 hunter",
                "a ***, hun*** hunter",
            ),
            (&["abc", "abcdef"], "abcdef abcde", "*** ***de"),
            (&["abcd", "cdef"], "-abcdef-", "-***-"),
            (&["token\n", " "], "a token.", "a ***."),
            (&["{\n  line one\n}\n"], "<{\n  line one\n}>", "<***>"),
            (
                &["{\n  line one\n}"],
                "'{\\n  line one\\n}'",
                "'{\\n  ***\\n}'",
            ),
        ];
        for (values, text, expected) in cases {
            assert_eq!(masker(values).mask(text), expected);
            for len in 1..text.len() {
                let mut masker = masker(values);
                let mut output = Vec::new();
                for chunk in text.as_bytes().chunks(len) {
                    output.extend(masker.push(chunk, false));
                }
                output.extend(masker.push(&[], true));
                assert_eq!(output, expected.as_bytes(), "{text:?} in reads of {len}");
            }
        }
    }

    #[test]
    fn only_a_possible_start_of_a_secret_is_held_back() {
        let mut masker = masker(&["hunter2"]);
        assert_eq!(masker.push(b"\r10% hun", false), b"\r10% ");
        assert_eq!(masker.push(b"gry\n", false), b"hungry\n");
    }
}
