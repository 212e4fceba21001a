//! Claims machines for jobs: first for the minimum of every job, and then for elastic growth.

use std::collections::BTreeMap;

use muster_cluster::text::format_count;

use crate::fleet::Fleet;
use crate::observation::Demand;
use crate::pauses::Pauses;
use crate::plan::Plan;
use crate::supply::{Claim, Offer, Packing, Stage, pack};

/// The latest stage of the machines to use, in each attempt. A job that has machines on the way in
/// a later pool must not launch more in an earlier one.
const ATTEMPTS: [Stage; 2] = [Stage::Booting, Stage::NotCreated];

/// The claims of one pass.
pub(crate) struct Growth<'a> {
    pub(crate) fleets: &'a [Fleet],
    /// Sorted by stage.
    pub(crate) offers: &'a mut [Offer],
    pub(crate) now_ms: u64,
}

/// The progress of one job in a pass.
struct Request<'a> {
    demand: &'a Demand,
    pauses: Pauses,
    /// The number of ranks that are placed or have a claim.
    num_ranks: u32,
    /// The pools that the job may use.
    pools: Vec<usize>,
    /// The positions of the offers that it has claimed.
    claims: Vec<usize>,
}

impl Growth<'_> {
    /// Claims offers, and adds a note for each job that gets fewer ranks than it would use.
    pub(crate) fn serve(
        &mut self,
        demands: &[Demand],
        pauses: &mut BTreeMap<String, Pauses>,
        plan: &mut Plan,
    ) {
        let mut earlier = std::mem::take(pauses);
        let unmet = demands
            .iter()
            .filter(|it| it.placed_ranks < it.wanted_ranks);
        let mut requests = Vec::from_iter(unmet.map(|demand| Request {
            demand,
            pauses: earlier.remove(&demand.job).unwrap_or_default(),
            num_ranks: demand.placed_ranks,
            pools: (0..self.fleets.len()).collect(),
            claims: Vec::new(),
        }));
        for request in &mut requests {
            request.pauses.observe(request.demand);
            self.serve_minimum(request);
        }
        for mut request in requests {
            let demand = request.demand;
            let job = &demand.job;
            if let Some(reason) = self.describe_boot(&request) {
                plan.waiting_jobs.insert(job.clone(), reason);
            }
            if request.num_ranks < demand.min_ranks {
                let reason = self.explain(&request);
                plan.notes
                    .push(format!("no machines for job {job}: {reason}"));
                plan.waiting_jobs.insert(job.clone(), reason);
            } else if !demand.needs.resources.single_machine {
                self.grow(&mut request);
                if request.num_ranks < demand.wanted_ranks {
                    plan.notes.push(format!(
                        "no more machines for job {job}: {}",
                        self.explain(&request)
                    ));
                }
            }
            self.check_use(&mut request);
            pauses.insert(job.clone(), request.pauses);
        }
    }

    /// Describes the new machines for which a job waits, if there are any.
    fn describe_boot(&self, request: &Request<'_>) -> Option<String> {
        let claimed = request
            .claims
            .iter()
            .map(|position| &self.offers[*position]);
        let booting = Vec::from_iter(claimed.filter(|offer| offer.stage >= Stage::Booting));
        let pool = &self.fleets[booting.first()?.pool?].pool.name;
        let machines = format_count(booting.len() as u64, "machine");
        Some(format!("pool {pool}: starting {machines}"))
    }

    /// Claims all of the missing ranks or none. They come from one pool, because the machines of
    /// two pools may differ in their numerics class.
    fn serve_minimum(&mut self, request: &mut Request<'_>) {
        let demand = request.demand;
        let num_missing = demand.min_ranks.saturating_sub(request.num_ranks);
        if num_missing == 0 {
            return;
        }
        let reason = format!(
            "job {} needs {}",
            demand.job,
            format_count(demand.min_ranks.into(), "rank")
        );
        for stage in ATTEMPTS {
            for pool in 0..self.fleets.len() {
                let capacities = self.capacities(request, pool, stage);
                if let Some(packing) = pack(capacities, num_missing, &demand.needs) {
                    self.claim(request, pool, packing, &reason);
                    request.pools = vec![pool];
                    return;
                }
            }
        }
    }

    fn grow(&mut self, request: &mut Request<'_>) {
        let demand = request.demand;
        let reason = format!("job {} can use {} ranks", demand.job, demand.wanted_ranks);
        for stage in ATTEMPTS {
            for pool in request.pools.clone() {
                let capacities = self.capacities(request, pool, stage);
                let room: u32 = capacities.iter().map(|(_, capacity)| capacity).sum();
                let total = demand.wanted_ranks.min(request.num_ranks + room);
                let num_more =
                    (total - total % demand.group_size).saturating_sub(request.num_ranks);
                if let Some(packing) = pack(capacities, num_more, &demand.needs) {
                    self.claim(request, pool, packing, &reason);
                }
            }
        }
    }

    /// Returns the job's room in a pool and on the workers outside all pools.
    fn capacities(&self, request: &Request<'_>, pool: usize, stage: Stage) -> Packing {
        let needs = request.demand.needs.on(&self.fleets[pool].pool.shape);
        let mut sources = vec![None, Some(pool)];
        sources.retain(|source| request.pauses.reason(*source, self.now_ms).is_none());
        let offers = self.offers.iter().enumerate();
        offers
            .filter(|(_, offer)| offer.stage <= stage && sources.contains(&offer.pool))
            .map(|(position, offer)| (position, offer.capacity(&needs)))
            .collect()
    }

    fn claim(&mut self, request: &mut Request<'_>, pool: usize, packing: Packing, reason: &str) {
        let needs = request.demand.needs.on(&self.fleets[pool].pool.shape);
        for (position, num_ranks) in packing {
            let offer = &mut self.offers[position];
            offer.room.take(&needs, num_ranks);
            offer.claim.get_or_insert_with(|| Claim {
                job: request.demand.job.clone(),
                reason: reason.to_owned(),
            });
            request.num_ranks += num_ranks;
            request.claims.push(position);
        }
    }

    /// Pauses a source whose room the job ignores. Workers outside the pools are suspected first.
    fn check_use(&self, request: &mut Request<'_>) {
        let claimed = || {
            request
                .claims
                .iter()
                .map(|position| &self.offers[*position])
        };
        let last_stage = claimed().map(|offer| offer.stage).max();
        let has_room = last_stage.is_some_and(|stage| stage <= Stage::Idle);
        if request
            .pauses
            .is_ignoring(request.demand, has_room, self.now_ms)
            && let Some(offer) = claimed().min_by_key(|offer| offer.pool)
        {
            let cause = format!("the job did not use {}", offer.name);
            let idle_ms = offer.pool.map_or(0, |pool| self.fleets[pool].pool.idle_ms);
            request
                .pauses
                .start(offer.pool, &cause, idle_ms, self.now_ms);
        }
    }

    fn explain(&self, request: &Request<'_>) -> String {
        let reasons = request.pools.iter().map(|pool| {
            format!(
                "pool {}: {}",
                self.fleets[*pool].pool.name,
                self.refusal(request, *pool)
            )
        });
        Vec::from_iter(reasons).join("; ")
    }

    fn refusal(&self, request: &Request<'_>, pool: usize) -> String {
        let Demand {
            needs, min_ranks, ..
        } = request.demand;
        let fleet = &self.fleets[pool];
        let max = fleet.pool.max;
        let per_machine = match fleet.pool.shape.fit(&needs.on(&fleet.pool.shape)) {
            Ok(num_ranks) => num_ranks,
            Err(need) => return format!("the job needs {need}"),
        };
        let num_machines = min_ranks.div_ceil(per_machine) as usize;
        let pause = request.pauses.reason(Some(pool), self.now_ms);
        if needs.resources.single_machine && num_machines > 1 {
            format!("the job needs {min_ranks} ranks on one machine, which fits {per_machine}")
        } else if request.num_ranks == 0 && num_machines > max {
            format!("the job needs max = {num_machines}")
        } else if let Some(reason) = pause {
            reason.to_owned()
        } else if let Some(obstacle) = fleet.obstacle(self.now_ms) {
            obstacle.to_owned()
        } else {
            format!("no room within max = {max}")
        }
    }
}
