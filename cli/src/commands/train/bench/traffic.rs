//! The gradients that the backward pass does not hide, and the settings that would hide them.

use muster_cluster::text::format_count;
use serde::{Deserialize, Serialize};

/// One rank's all-reduce in a step.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Traffic {
    /// The size of the rank's gradient as it is sent.
    gradient_bytes: u64,
    /// The part of it that is sent only after the last backward pass.
    late_bytes: u64,
    /// The number of shards that the rank computes.
    shards: u64,
    /// The number of micro-batches of its last shard.
    micro_batches: u64,
    obstacle: Option<Obstacle>,
}

/// The reason why an all-reduce does not overlap with the backward pass.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
enum Obstacle {
    SharedMemory,
    ChangedGradient,
    DeviceMemory,
}

/// The traffic of a run, as `--json` prints it.
#[derive(Debug, Serialize)]
pub(super) struct TrafficReport {
    #[serde(flatten)]
    traffic: Traffic,
    /// The part of the backward pass that follows the first transfer, in the mean.
    overlap_ms: f64,
    advice: Vec<String>,
}

impl TrafficReport {
    /// Reports the median of the ranks' `steps`. Returns `None` if there is no traffic.
    pub(super) fn new(mut steps: Vec<Traffic>, num_ranks: usize, overlap_ms: f64) -> Option<Self> {
        steps.sort_by_key(|step| (step.late_bytes, step.shards));
        let traffic = steps.get(steps.len() / 2).filter(|_| num_ranks > 1)?;
        Some(Self {
            advice: traffic.advice(num_ranks),
            traffic: traffic.clone(),
            overlap_ms,
        })
    }

    pub(super) fn lines(&self) -> Vec<String> {
        let total_mb = self.traffic.gradient_bytes as f64 / 1e6;
        let late_mb = self.traffic.late_bytes as f64 / 1e6;
        let mut summary = format!("gradient: {total_mb:.2} MB per rank, ");
        if self.traffic.late_bytes < self.traffic.gradient_bytes {
            summary += &format!(
                "of which {late_mb:.2} MB are sent after the backward pass; the rest is hidden if \
                 its all-reduce takes at most {:.2} ms",
                self.overlap_ms
            );
        } else {
            summary += "all sent after the backward pass";
        }
        let notes = self.advice.iter().map(|advice| format!("note: {advice}"));
        std::iter::once(summary).chain(notes).collect()
    }
}

impl Traffic {
    fn advice(&self, num_ranks: usize) -> Vec<String> {
        let mut advice = Vec::new();
        match self.obstacle {
            Some(obstacle) => advice.push(obstacle.advice().to_owned()),
            None if 2 * self.late_bytes > self.gradient_bytes => advice.push(
                "gradients are sent in buckets of 16 MiB, so a small model hides little; if a \
                 larger one is compiled whole, compile each block instead"
                    .to_owned(),
            ),
            None => {}
        }
        if self.shards > 1 {
            advice.push(format!(
                "only the last of a rank's {} can hide traffic; --shards {num_ranks} hides the \
                 most, but changes the results and limits the job to {num_ranks} ranks",
                format_count(self.shards, "shard")
            ));
        }
        if self.micro_batches > 1 {
            advice.push(format!(
                "only the last of a shard's {} micro-batches can hide traffic; a larger \
                 micro-batch size hides more",
                self.micro_batches
            ));
        }
        advice
    }
}

impl Obstacle {
    fn advice(self) -> &'static str {
        match self {
            Self::SharedMemory => {
                "with the state on the host, the all-reduce overlaps with the backward pass only \
                 between machines; --state-location device overlaps it on one machine too"
            }
            Self::ChangedGradient => {
                "the inner loop changes gradients or their weight after backward(); to hide the \
                 traffic, call step.weigh before backward(), and backward() once per micro-batch"
            }
            Self::DeviceMemory => {
                "hiding the traffic of accumulated 16-bit gradients needs GPU memory for one more \
                 gradient; a smaller micro-batch size or --shard-optimizer makes room"
            }
        }
    }
}
