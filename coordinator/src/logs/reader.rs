//! Reads a job's stored lines in chunks. Between two chunks, a reader holds no lock, no open file and
//! no lines, so a paused client costs almost nothing.

use std::io;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use muster_proto::v1;

use super::{fetch, gaps, stored};
use crate::other_members::OtherMembers;
use crate::system::wall_ms;
use crate::task;

/// A position in the lines that a job had when the reader was created.
pub(crate) struct Reader {
    job: String,
    paths: [PathBuf; 2],
    /// The numbers of the lines that this member has yet to read.
    unread: RangeInclusive<u64>,
    /// The members that may have the missing lines, and the number of lines that the job has
    /// printed. Without them, gaps are not reported.
    others: Option<(OtherMembers, u64)>,
}

impl Reader {
    pub(super) fn new(job: &str, paths: [PathBuf; 2], from: u64, last: u64) -> Self {
        Self {
            job: job.to_owned(),
            paths,
            unread: from..=last,
            others: None,
        }
    }

    /// Fills gaps with the lines of the other members, or else with notices.
    pub(super) fn filling_gaps(self, members: OtherMembers, num_lines: u64) -> Self {
        let others = Some((members, num_lines));
        Self { others, ..self }
    }

    /// Returns the next lines, or none at the end.
    pub(crate) async fn next_chunk(&mut self) -> io::Result<Vec<v1::LogRecord>> {
        let from = *self.unread.start();
        let paths = self.paths.clone();
        let unread = self.unread.clone();
        let mut lines = task::spawn_blocking(move || stored::read_chunk(&paths, &unread)).await??;
        if let Some((members, num_lines)) = &self.others {
            // A file is only appended to, so lines that fill its gaps are fetched for each reader.
            if let Some(span) = gaps::span(&lines, from) {
                let mut all = fetch::fetch_gap(members, &self.job, span).await;
                all.extend(lines.into_iter().map(|line| (line.seq, line)));
                lines = all.into_values().collect();
            }
            // Only the end of the files shows whether the last lines are missing.
            let num_lines = if lines.is_empty() { *num_lines } else { 0 };
            lines = gaps::with_notices(lines, from, num_lines, wall_ms() as f64 / 1000.0);
        }
        if let Some(last) = lines.last() {
            self.unread = last.seq.saturating_add(1)..=*self.unread.end();
        }
        Ok(lines)
    }

    #[cfg(test)]
    pub(super) async fn read_all(mut self) -> Vec<v1::LogRecord> {
        let mut lines = Vec::new();
        while let chunk = self.next_chunk().await.unwrap()
            && !chunk.is_empty()
        {
            lines.extend(chunk);
        }
        lines
    }
}
