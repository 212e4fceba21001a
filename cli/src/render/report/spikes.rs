//! Recognizes spikes that come from samples which were already reported. An outlier in the data
//! causes one in every epoch.

use std::collections::HashMap;

use muster_proto::event::SpikeShard;

/// A spike is new if it is this many times higher than the one reported for its samples.
const MIN_GROWTH: f64 = 10.0;

/// The samples of the spikes that were printed.
#[derive(Clone, Debug, Default)]
pub(super) struct ReportedSpikes {
    /// The loss and the gradient norm of each sample's shard.
    heights: HashMap<u64, [f64; 2]>,
    has_given_notice: bool,
}

impl ReportedSpikes {
    /// Records a spike and returns `true`, unless each of its shards has a reported sample.
    pub(super) fn insert(&mut self, shards: &[SpikeShard]) -> bool {
        let mut is_new = shards.is_empty();
        for shard in shards {
            let height = [shard.loss, shard.grad_norm].map(|value| value.unwrap_or(0.0).abs());
            let explains = |old: &[f64; 2]| {
                height
                    .iter()
                    .zip(old)
                    .all(|(new, old)| *new <= MIN_GROWTH * old)
            };
            if !shard
                .samples
                .iter()
                .filter_map(|sample| self.heights.get(sample))
                .any(explains)
            {
                self.heights
                    .extend(shard.samples.iter().map(|sample| (*sample, height)));
                is_new = true;
            }
        }
        is_new
    }

    /// Returns a line that says that repeats are omitted, on the first call.
    pub(super) fn take_notice(&mut self) -> Option<String> {
        let notice = "further spikes on samples that were already reported are not printed; \
                      `muster show` lists the latest";
        (!std::mem::replace(&mut self.has_given_notice, true)).then(|| notice.to_owned())
    }
}
