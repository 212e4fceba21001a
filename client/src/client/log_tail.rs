//! Reads the end of a job's output.

use std::collections::VecDeque;

use muster_proto::v1;

use super::Client;
use crate::error::Error;

impl Client {
    /// Returns the last `count` lines of a job's output that `is_wanted` accepts, and the number of
    /// the first line after all existing ones. Wanted lines may be far from the end, so this reads
    /// ever more of the output until it has enough.
    pub async fn log_tail(
        &self,
        job: &v1::JobView,
        rank: Option<u32>,
        count: usize,
        is_wanted: impl Fn(&v1::LogRecord) -> bool,
    ) -> Result<(VecDeque<v1::LogRecord>, u64), Error> {
        let mut window = count as u64;
        loop {
            let from = job.num_output_lines.saturating_sub(window);
            let mut stream = self.logs(v1::LogsRequest {
                job: job.job.clone(),
                rank,
                follow: false,
                from,
            });
            let mut lines = VecDeque::new();
            let mut next_seq = from;
            while let Some(line) = stream.next().await? {
                next_seq = line.seq + 1;
                if is_wanted(&line) {
                    lines.push_back(line);
                    lines.drain(..lines.len().saturating_sub(count));
                }
            }
            if from == 0 || lines.len() == count {
                return Ok((lines, next_seq));
            }
            window = window.saturating_mul(8);
        }
    }
}
