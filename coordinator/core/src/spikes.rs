//! Turns the loss spikes in step records into events, at a limited rate.

use muster_proto::event::{EventKind, SpikeShard};
use muster_proto::v1;

/// A job has at most `MAX_EVENTS` spike events in any `WINDOW_STEPS` steps.
const MAX_EVENTS: usize = 10;
const WINDOW_STEPS: u64 = 500;

/// The number of steps after an applied spike in which further ones count as its consequences.
const AFTERMATH_STEPS: u64 = 10;

/// The maximum number of samples that an event's sentence lists.
const MAX_LISTED_SAMPLES: usize = 16;

/// A job's latest spike events, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecentSpikes(pub(crate) Vec<v1::SpikeView>);

impl RecentSpikes {
    /// Whether a spike at `step` gets an event. One that is delivered again does not.
    pub(crate) fn admits(&self, step: u64) -> bool {
        let (Some(first), Some(last)) = (self.0.first(), self.0.last()) else {
            return true;
        };
        let gap = if last.skipped { 0 } else { AFTERMATH_STEPS };
        let has_room = self.0.len() < MAX_EVENTS || step.saturating_sub(first.step) >= WINDOW_STEPS;
        has_room && step.saturating_sub(last.step) > gap
    }

    pub(crate) fn push(&mut self, spike: v1::SpikeView) {
        if self.0.len() >= MAX_EVENTS {
            self.0.remove(0);
        }
        self.0.push(spike);
    }

    pub(crate) fn discard_after(&mut self, step: u64) {
        self.0.retain(|spike| spike.step <= step);
    }
}

/// Returns the event for a record's spike, if it has one.
pub(crate) fn event(record: &v1::StepRecord) -> Option<EventKind> {
    let Some(v1::step_record::Record::Applied(applied)) = &record.record else {
        return None;
    };
    let spike = applied.spike.clone()?;
    let mut reason = spike.reason;
    if let Some(shard) = spike.shards.first().filter(|shard| shard.num_samples > 0) {
        let listed = shard.samples.iter().take(MAX_LISTED_SAMPLES);
        let listed: Vec<String> = listed.map(u64::to_string).collect();
        reason += &format!("; its samples are {}", listed.join(", "));
        if let more @ 1.. = shard.num_samples.saturating_sub(listed.len() as u64) {
            reason += &format!(" and {more} more");
        }
    }
    if spike.num_shards > 1 {
        reason += &format!("; {} shards are affected", spike.num_shards);
    }
    let shards = spike.shards.into_iter().map(|shard| SpikeShard {
        shard: shard.shard,
        loss: shard.loss,
        grad_norm: shard.grad_norm,
        num_samples: shard.num_samples,
        samples: shard.samples,
    });
    Some(EventKind::Spike {
        step: applied.step,
        reason,
        skipped: !applied.skipped.is_empty(),
        num_shards: spike.num_shards,
        shards: shards.collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admitted(recent: &mut RecentSpikes, steps: &[u64], skipped: bool) -> Vec<u64> {
        let mut admitted = Vec::new();
        for &step in steps {
            if recent.admits(step) {
                let reason = String::new();
                recent.push(v1::SpikeView {
                    step,
                    reason,
                    skipped,
                });
                admitted.push(step);
            }
        }
        admitted
    }

    #[test]
    fn events_are_limited_per_window() {
        let steps = Vec::from_iter(1..=600);
        let expected = Vec::from_iter((1..=10).chain(501..=510));
        assert_eq!(
            admitted(&mut RecentSpikes::default(), &steps, true),
            expected
        );
    }

    #[test]
    fn duplicate_and_aftermath_get_no_event_unless_the_spike_was_rolled_back() {
        let mut recent = RecentSpikes::default();
        assert_eq!(admitted(&mut recent, &[5, 5, 6, 15, 16, 5], false), [5, 16]);
        recent.discard_after(15);
        assert_eq!(admitted(&mut recent, &[16], false), [16]);
    }
}
