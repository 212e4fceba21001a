//! One pass over all pools.

use std::collections::{BTreeMap, BTreeSet};

use muster_cluster::pools::pool_of;

use crate::fleet::Fleet;
use crate::growth::Growth;
use crate::observation::{Demand, Machine, Observation};
use crate::pauses::Pauses;
use crate::plan::{Decision, Plan};
use crate::pool::Pool;
use crate::spending::Spending;
use crate::supply::{Offer, Stage};

/// Limits the calls that a failing provider gets before its pool pauses.
const MAX_LAUNCHES_PER_PASS: usize = 16;

/// Limits the calls that run at once. The next pass decides the others again.
const MAX_DECISIONS_PER_PASS: usize = 64;

/// The memory between passes. Apart from the spending, losing it only restarts timers.
///
/// All times are milliseconds since the Unix epoch.
#[derive(Debug)]
pub struct Autoscaler {
    cluster_tag: String,
    fleets: Vec<Fleet>,
    /// By job.
    pauses: BTreeMap<String, Pauses>,
}

/// The state of a pool after a pass.
#[derive(Clone, Copy, Debug)]
pub struct PoolStatus<'a> {
    pub pool: &'a Pool,
    pub machines: &'a [Machine],
    pub spending: Spending,
    /// The reason why the pool creates no machine now, other than `max`.
    pub obstacle: Option<&'a str>,
}

impl Autoscaler {
    /// Creates an autoscaler that prefers earlier pools.
    #[must_use]
    pub fn new(pools: Vec<(Pool, Spending)>, cluster_tag: &str) -> Self {
        let fleet =
            |(position, (pool, spending))| Fleet::new(pool, position, cluster_tag, spending);
        Self {
            cluster_tag: cluster_tag.to_owned(),
            fleets: pools.into_iter().enumerate().map(fleet).collect(),
            pauses: BTreeMap::new(),
        }
    }

    /// Takes the pools of an edited file. One that is not new keeps its spending and its timers.
    pub fn reconfigure(&mut self, pools: Vec<(Pool, Spending)>) {
        let mut earlier = std::mem::take(&mut self.fleets);
        for (position, (pool, spending)) in pools.into_iter().enumerate() {
            let known = earlier
                .extract_if(.., |it| it.pool.name == pool.name)
                .next();
            self.fleets.push(match known {
                Some(fleet) => fleet.reconfigure(pool, position),
                None => Fleet::new(pool, position, &self.cluster_tag, spending),
            });
        }
        // These refer to pools by their positions.
        self.pauses.clear();
    }

    /// Decides what to do. The caller records the result of each decision before the next pass.
    pub fn decide(&mut self, seen: &Observation, now_ms: u64) -> Plan {
        let mut plan = Plan::default();
        let mut offers = self.outside_offers(seen, &mut plan);
        for (position, fleet) in self.fleets.iter_mut().enumerate() {
            fleet.observe(seen, now_ms);
            for (job, cause) in fleet.take_misfits(seen) {
                fleet.back_off(&cause, now_ms);
                let pauses = self.pauses.entry(job).or_default();
                pauses.start(Some(position), &cause, fleet.pool.idle_ms, now_ms);
            }
            let failed_jobs = std::mem::take(&mut fleet.failed_jobs);
            let is_partial =
                |it: &&Demand| failed_jobs.contains(&it.job) && it.placed_ranks < it.min_ranks;
            for demand in seen.demands.iter().filter(is_partial) {
                if fleet.has_machine_for(&demand.job) {
                    let pauses = self.pauses.entry(demand.job.clone()).or_default();
                    pauses.record_partial_launch(position, fleet.pool.idle_ms, now_ms);
                }
            }
            if let Some(obstacle) = fleet.obstacle(now_ms) {
                plan.notes
                    .push(format!("pool {}: {obstacle}", fleet.pool.name));
            }
            offers.extend(fleet.offers(seen, now_ms));
        }
        offers.sort_by_key(|offer| offer.stage);
        let mut growth = Growth {
            fleets: &self.fleets,
            offers: &mut offers,
            now_ms,
        };
        growth.serve(&seen.demands, &mut self.pauses, &mut plan);

        let mut claimed = BTreeSet::new();
        for offer in &offers {
            let Some((pool, claim)) = offer.pool.zip(offer.claim.as_ref()) else {
                continue;
            };
            claimed.insert(offer.name.as_str());
            if offer.stage == Stage::NotCreated && plan.decisions.len() < MAX_LAUNCHES_PER_PASS {
                plan.decisions
                    .push(self.fleets[pool].launch(&offer.name, claim, now_ms));
            }
        }
        for fleet in &mut self.fleets {
            fleet.release(seen, &claimed, now_ms, &mut plan);
        }
        plan.decisions.truncate(MAX_DECISIONS_PER_PASS);
        plan
    }

    /// Returns the room on the workers outside all pools, and notes those of a deleted pool.
    fn outside_offers(&self, seen: &Observation, plan: &mut Plan) -> Vec<Offer> {
        let mut offers = Vec::new();
        for (name, worker) in &seen.workers {
            if self.fleets.iter().any(|it| it.index_of(name).is_some()) {
                continue;
            }
            offers.extend(Offer::of_worker(name, worker, None));
            if let Some(pool) = pool_of(name, &self.cluster_tag)
                && self.fleets.iter().all(|it| it.pool.name != pool)
            {
                let reason = format!(
                    "the file has no pool {pool}; add it with max = 0 to release its machines"
                );
                plan.kept_machines.insert(name.clone(), reason);
            }
        }
        offers
    }

    /// Records that a decision was carried out.
    pub fn record_success(&mut self, decision: &Decision, now_ms: u64) {
        self.fleets[decision.pool].record_success(decision, now_ms);
    }

    /// Records that a call failed or timed out. It may still take effect.
    pub fn record_failure(&mut self, decision: &Decision, now_ms: u64) {
        self.fleets[decision.pool].record_failure(decision, now_ms);
    }

    /// Records that a pass was skipped because no leader responded.
    pub fn record_outage(&mut self) {
        self.fleets.iter_mut().for_each(Fleet::record_outage);
    }

    /// Iterates over the states of the pools, in order.
    pub fn status(&self, now_ms: u64) -> impl Iterator<Item = PoolStatus<'_>> {
        self.fleets.iter().map(move |fleet| PoolStatus {
            pool: &fleet.pool,
            machines: fleet.machines(),
            spending: fleet.spending,
            obstacle: fleet.obstacle(now_ms),
        })
    }

    /// Iterates over the spending of the pools, in order.
    pub fn spending(&self) -> impl Iterator<Item = Spending> {
        self.fleets.iter().map(|fleet| fleet.spending)
    }
}
