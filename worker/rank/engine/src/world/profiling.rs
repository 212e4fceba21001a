//! Profiles the model's sections (groups of layers) and the network links. The ranks of a
//! partitioned model use the results to choose a parallel layout.

use std::time::Duration;

use muster_cluster::ids::RankId;
use muster_cluster::partition::{Link, Model, Timings};

use super::assignment::WorldPlan;
use super::transfers::Transfers;
use crate::control::ActivityKind;
use crate::error::{RankError, rank_error};
use crate::offer::{self, Offer};
use crate::process::Process;
use crate::segments::SegmentPlan;
use crate::training_loop::TrainingLoop;

/// A link is probed with increasing sizes, until a probe exceeds the time limit or reaches the size
/// of the model.
const PROBE_SIZES: [usize; 4] = [1 << 15, 1 << 17, 1 << 19, 1 << 21];
const PROBE_TIME_LIMIT_S: f64 = 0.03;

impl<P: Process> TrainingLoop<P> {
    /// Returns the timings of the model's sections. All ranks use the same kind of device, so one
    /// rank measures them once per job while the others stay idle.
    pub(super) async fn timings(
        &mut self,
        links: &mut P::Links,
        plan: &SegmentPlan,
        offers: &[Offer],
        model: &Model,
    ) -> Result<Timings, RankError> {
        let with_timings = plan
            .ranks()
            .zip(offers)
            .find(|(_, offer)| offer.has_timings);
        let profiler = with_timings.map_or(RankId(0), |(rank, _)| rank);
        let local_words = match &self.measurements.timings {
            _ if profiler != plan.rank() => Vec::new(),
            Some(timings) => offer::encode_timings(timings),
            None => {
                self.begin(ActivityKind::Computing(0));
                let process = self.process.clone();
                let profile = self.model_mut()?.profile_sections(&|| process.now());
                self.begin(ActivityKind::Connecting);
                offer::encode_timings(&profile.map_err(|error| rank_error(&error))?.timings)
            }
        };
        let gathered = self.all_gather_words(links, &local_words).await?;
        let timings = offer::decode_timings(&gathered[profiler.0 as usize], model.sections.len());
        let timings = timings
            .ok_or_else(|| self.protocol_error(profiler, "it sent invalid section timings"))?;
        Ok(self.measurements.timings.insert(timings).clone())
    }

    pub(super) async fn probe_links(
        &self,
        links: &mut P::Links,
        world: &WorldPlan,
    ) -> Result<Link, RankError> {
        let latency_s = self.probe_ring(links, world, 1).await?;
        let mut link = Link {
            latency_s,
            ..Link::FREE
        };
        for len in PROBE_SIZES.map(|len| len.min(self.trainer.num_elements())) {
            let time_s = self.probe_ring(links, world, len).await?;
            link.bytes_per_s =
                (len * size_of::<f32>()) as f64 / (time_s - latency_s).max(time_s / 2.0);
            if time_s > PROBE_TIME_LIMIT_S || len == self.trainer.num_elements() {
                break;
            }
        }
        Ok(link)
    }

    /// Measures the time for every rank to send `len` elements to the next rank. Returns the best
    /// of two attempts.
    async fn probe_ring(
        &self,
        links: &mut P::Links,
        world: &WorldPlan,
        len: usize,
    ) -> Result<f64, RankError> {
        let rank = world.plan.rank;
        let size = world.plan.size;
        let sent = vec![0.0; len];
        let mut received = vec![0.0; len];
        let mut best_ns = u64::MAX;
        for _ in 0..2 {
            let mut transfers = Transfers::default();
            transfers.send(RankId((rank + 1) % size), &sent);
            transfers.receive(RankId((rank + size - 1) % size), &mut received);
            let start = self.process.now();
            self.transfer(links, transfers).await?;
            let local_ns =
                u64::try_from((self.process.now() - start).as_nanos()).unwrap_or(u64::MAX);
            let gathered = self.all_gather_words(links, &[local_ns]).await?;
            best_ns = best_ns.min(gathered.into_iter().flatten().fold(1, u64::max));
        }
        Ok(Duration::from_nanos(best_ns).as_secs_f64())
    }
}
