//! Describes the jobs that compete for devices, and their teams, at the start of a pass.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use muster_cluster::policy::{Policy, Team};
use muster_cluster::state::{DeviceLocation, Job, LedgerEntry, Phase, World};

use super::allocation::{Account, Allocation, Claimant, Occupant, Room, Seat};
use super::decision::{Action, Decision};
use super::inventory::{DeviceSet, DeviceSets, GroupId, Inventory};
use super::oversized;
use crate::devices::{Kind, choose_kind};
use crate::footprint::{self, Footprint, machine_for};
use crate::rank_status::{RankStatus, RunningJob};
use crate::requirements::Demand;
use crate::standby;

/// Past usage counts fully once the cluster has been busy for about this part of a half-life. A few
/// seconds of usage on a new cluster must not decide who gets it for days.
const WARM_UP_HALF_LIVES: f64 = 0.01;

/// Adds the jobs that passed the gates, and counts the devices of those that are stopping. A job
/// that is too large for the cluster does not compete.
pub(super) fn add_all<'a, 'j: 'a>(
    allocation: &mut Allocation<'a>,
    inventory: &mut Inventory<'a>,
    decisions: &mut [Decision<'j>],
) {
    let policy = allocation.policy;
    let now_ms = allocation.now_ms;
    let (accounts, account_ids) = add_accounts(allocation, decisions);
    allocation.jobs.reserve(decisions.len());
    let mut known_sets = BTreeMap::new();
    let no_sets = DeviceSets::default();
    for (index, decision) in decisions.iter_mut().enumerate() {
        let job = decision.job;
        let is_active = decision.action == Action::Unrestricted;
        let account = account_ids[index];
        let remaining_ms = |limit_ms: u64| limit_ms.saturating_sub(job.queue.run_ms(now_ms));
        let deadline_ms = (job.spec.queue.time_limit_ms)
            .map(|limit_ms| now_ms.saturating_add(remaining_ms(limit_ms)));
        let is_old = |since_ms: u64| now_ms.saturating_sub(since_ms) >= policy.min_run_ms;
        // The ledger has wall-clock times, which a clock that was ahead has left in the future.
        let wall_clock = &inventory.cluster.0.wall_clock;
        let resized_ms = last_resize_ms(job).map(|ms| wall_clock.to_stamp_ms(ms));
        let resized_ms = (resized_ms.filter(|ms| *ms <= now_ms)).or(job.queue.running_since_ms);
        let footprint = Footprint::of(&job.spec);
        let mut claimant = Claimant {
            footprint,
            usable_groups: Vec::new(),
            name: decision.name,
            job,
            has_world: decision.has_world,
            decision: index,
            account,
            priority: job.spec.queue.priority,
            max: job.spec.workers.max * footprint.num_devices,
            replica_groups: job.spec.groups(),
            running_since_ms: job.queue.running_since_ms,
            last_class: job.class_of_checkpoint(),
            min: job.spec.workers.min * footprint.num_devices,
            num_wanted: job.spec.workers.max * footprint.num_devices,
            sets: Rc::clone(&no_sets),
            seats: Vec::new(),
            lost_processes: Vec::new(),
            num_held: 0,
            has_run_long_enough: job.queue.running_since_ms.is_none_or(is_old),
            has_stable_size: !job.has_world() || resized_ms.is_none_or(is_old),
            may_be_intact: false,
            deadline_ms,
            expected_end_ms: deadline_ms,
            suspended: None,
        };
        let account = &mut allocation.accounts[account];
        let rooms = &mut allocation.rooms;
        match &job.world {
            None if is_active => {
                let demand = Demand::new(job, inventory.cluster.2);
                let known = known_sets.entry((demand, job.queue.eviction.is_some()));
                match known.or_insert_with(|| sets_to_start_in(inventory, job)) {
                    Ok(sets) => claimant.sets = Rc::clone(sets),
                    Err(action) => {
                        decision.action = action.clone();
                        continue;
                    }
                }
            }
            None => continue,
            Some(world) if is_active && job.phase == Phase::Running => {
                let num_leaving = add_running(&mut claimant, inventory, rooms, world, now_ms);
                account.num_held += claimant.num_held;
                account.num_occupied += claimant.num_held + num_leaving;
            }
            Some(_) => {
                for (worker, device) in job.occupied_devices() {
                    account.num_occupied += 1;
                    if let Some(group) = inventory.group_of(worker, device) {
                        allocation.unassigned[group].num_releasing += 1;
                    }
                }
                for location in job.locations().filter(|_| !footprint.amount.is_zero()) {
                    if let Some(worker) = inventory.cluster.2.get(&location.worker) {
                        let room = &mut rooms[worker.id];
                        room.available = room.available.plus(1, footprint.amount);
                    }
                }
                continue;
            }
        }
        allocation.jobs.push(claimant);
    }
    (allocation.jobs).sort_by_cached_key(|claimant| decisions[claimant.decision].turn.precedence);
    if allocation.is_per_worker() {
        for (id, job) in allocation.jobs.iter().enumerate() {
            for group in job.seats.iter().filter_map(|seat| seat.group) {
                let room = &mut allocation.rooms[allocation.group_workers[group]];
                room.running_jobs.push(id);
            }
        }
    }
    if policy.fair_share {
        add_past_usage(allocation, inventory, &accounts);
    }
}

/// Adds the accounts of the jobs, in the order of their first jobs. Returns the index of each
/// account by name, and that of each job's account.
fn add_accounts<'a>(
    allocation: &mut Allocation<'a>,
    decisions: &[Decision<'a>],
) -> (BTreeMap<&'a str, usize>, Vec<usize>) {
    let policy = allocation.policy;
    let mut names = vec![("", 0); decisions.len()];
    for (index, Decision { job, turn, .. }) in decisions.iter().enumerate() {
        let name = account_name(policy, &job.spec.owner, policy.team_of(&job.spec));
        names[turn.precedence as usize] = (name, index);
    }
    let mut accounts = BTreeMap::new();
    let mut ids = vec![0; decisions.len()];
    for (name, index) in names {
        ids[index] = *accounts.entry(name).or_insert_with(|| {
            allocation.accounts.push(new_account(policy, name));
            allocation.accounts.len() - 1
        });
    }
    (accounts, ids)
}

/// Returns the time at which a job got its current ranks. A world that only hands over the state of
/// leaving ranks does not count.
fn last_resize_ms(job: &Job) -> Option<u64> {
    let has_same_processes = |earlier: &LedgerEntry, later: &LedgerEntry| {
        let mut pairs = earlier.ranks.iter().zip(&later.ranks);
        earlier.ranks.len() == later.ranks.len() && pairs.all(|(a, b)| a.process == b.process)
    };
    match &job.ledger[..] {
        [.., earlier, last] if has_same_processes(earlier, last) => Some(earlier.stamp_ms),
        worlds => worlds.last().map(|world| world.stamp_ms),
    }
}

fn account_name<'a>(policy: &Policy, user: &'a str, team: &'a str) -> &'a str {
    match (policy.teams.is_empty(), policy.fair_share) {
        (false, _) => team,
        (true, true) => user,
        (true, false) => "",
    }
}

fn new_account<'a>(policy: &Policy, name: &'a str) -> Account<'a> {
    let default = Team::default();
    let team = policy.teams.get(name).unwrap_or(&default);
    Account {
        name,
        quota: team.quota,
        cap: team.cap.unwrap_or(u32::MAX),
        weight: team.weight,
        past_usage: 0.0,
        num_held: 0,
        num_occupied: 0,
    }
}

/// Splits the devices among the accounts that have jobs, in proportion to their recent usage.
fn add_past_usage(
    allocation: &mut Allocation<'_>,
    inventory: &Inventory<'_>,
    accounts: &BTreeMap<&str, usize>,
) {
    let policy = allocation.policy;
    let mut total_ms = 0.0;
    for ((user, team), usage) in &inventory.cluster.0.usage.accounts {
        if let Some(account) = accounts.get(account_name(policy, user, team)) {
            let usage = usage.at(allocation.now_ms, policy.half_life_ms);
            allocation.accounts[*account].past_usage += usage.recent_device_ms;
            total_ms += usage.recent_device_ms;
        }
    }
    // Idle devices of a kind that no job wants must not change the shares.
    let mut seen = BTreeSet::new();
    let lists = allocation.jobs.iter().map(|job| &job.sets[..]);
    // Equal jobs share one list.
    let sets = lists
        .filter(|sets| sets.len() == 1 || seen.insert(sets.as_ptr()))
        .flatten();
    let num_devices = sets.map(|set| set.capacity).max().unwrap_or(1);
    let warm_up_ms = WARM_UP_HALF_LIVES * policy.half_life_ms as f64;
    for account in &mut allocation.accounts {
        account.past_usage /= total_ms / f64::from(num_devices) + warm_up_ms;
    }
}

/// Returns the pools that are large enough for a queued job, or its action if there are none.
fn sets_to_start_in<'a>(
    inventory: &mut Inventory<'a>,
    job: &'a Job,
) -> Result<DeviceSets<'a>, Action> {
    let cluster = inventory.cluster;
    let min = job.spec.workers.min;
    let (kind, _) = choose_kind(cluster, job, job.class_of_checkpoint(), inventory.clock);
    let size = job.spec.resources().devices_per_process();
    let all = inventory.sets_for(job, kind);
    let sets = all.iter().filter(|set| set.capacity >= min * size);
    let mut sets: Vec<_> = sets.cloned().collect();
    // Preemption must not change a job's results, so it waits for its own numerics class.
    let has_own_class = |set: &Rc<DeviceSet<'_>>| Some(set.pool.class) == job.class_of_checkpoint();
    if job.queue.eviction.is_some() && sets.iter().any(has_own_class) {
        sets.retain(has_own_class);
    }
    if !sets.is_empty() {
        return Ok(sets.into());
    }
    let capacity = all.iter().map(|set| set.capacity / size).max();
    if let Some(reason) = oversized::explain(cluster.2, job, kind, capacity.unwrap_or(0)) {
        return Err(Action::Wait(reason));
    }
    let spec = &job.spec.queue;
    let labels = (spec.labels.iter()).map(|(key, value)| format!("{key}={value}"));
    let model = spec.gpu_model.iter();
    let selector: Vec<String> =
        (labels.chain(model.map(|model| format!("model {model:?}")))).collect();
    if selector.is_empty() {
        // The placement explains the shortage in more detail.
        return Err(Action::Unrestricted);
    }
    let noun = kind.noun();
    let selector = selector.join(", ");
    let shortage = match capacity {
        Some(capacity) => format!("{min} needed, but the cluster has only {capacity}"),
        None => "the cluster has none (see `muster nodes`)".to_owned(),
    };
    let reason = format!("waiting for {noun} with {selector}: {shortage}");
    Err(Action::Wait(reason + &footprint::describe(&job.spec)))
}

/// Fills in the devices and limits of a running job. Returns the number of devices of its other
/// ranks, which are leaving or unreachable.
fn add_running<'a>(
    claimant: &mut Claimant<'a>,
    inventory: &mut Inventory<'a>,
    rooms: &mut [Room<'a>],
    world: &'a World,
    now_ms: u64,
) -> u32 {
    let job = claimant.job;
    let running = RunningJob::new(claimant.name, job, inventory.cluster, inventory.clock);
    let size = claimant.footprint.num_devices;
    let num_leaving = add_processes(claimant, inventory, rooms, &running, world);

    let (min, max) = running.bounds();
    // The user may raise `workers.min` above the size of a running world. That preempts nobody.
    claimant.min = min.min(world.ranks.len().max(running.required_ranks())) as u32 * size;
    if let Some(groups) = claimant.replica_groups {
        claimant.min = groups.num_members(claimant.min);
    }
    let is_silent = |status: &RankStatus<'_>| matches!(status, RankStatus::Silent);
    claimant.may_be_intact =
        claimant.num_held < claimant.min && running.statuses(world).iter().any(is_silent);
    claimant.num_wanted = (max as u32 + job.spec.workers.spares) * size;
    if job.spec.is_script() && !claimant.has_stable_size {
        // A script restarts whenever it is resized.
        claimant.num_wanted = claimant.num_wanted.min(claimant.num_held);
    }
    if let Some(observed) = running.observed_world {
        if !observed.failures.is_empty()
            || !observed.unusable_hosts.is_empty()
            || !running.isolated_hosts.is_empty()
        {
            // The job may be unable to use the devices that it is given.
            claimant.num_wanted = claimant.num_wanted.min(claimant.num_held + size);
        }
        let end_ms = observed.remaining_ms().map(|ms| now_ms.saturating_add(ms));
        claimant.expected_end_ms = end_ms.into_iter().chain(claimant.deadline_ms).min();
    }

    let class = job.ledger.last().and_then(|entry| entry.class.as_ref());
    if let Some(first) = world.ranks.first().map(|rank| &rank.location) {
        let worker = running.workers.get(&first.worker);
        let is_local = worker.is_some_and(|worker| worker.is_local);
        let machine = worker.and_then(|worker| machine_for(&job.spec, worker.node));
        let all = inventory.sets_for(job, Kind::of(first.device, &job.spec));
        let is_in_pool = |set: &&Rc<DeviceSet<'_>>| {
            Some(set.pool.class) == class && set.pool.is_local == is_local
        };
        let own = all.iter().filter(|set| set.machine == machine);
        claimant.sets = own.filter(is_in_pool).cloned().collect();
        let min = claimant.min;
        let can_stay = claimant.num_held > 0 || claimant.sets.iter().any(|set| set.capacity >= min);
        if job.spec.resources().single_machine && !can_stay {
            // The job has lost its machine, and competes for any other.
            let large = all.iter().filter(|set| set.capacity >= min);
            claimant.sets = large.filter(is_in_pool).cloned().collect();
        }
    }
    num_leaving
}

/// Adds the seats of a job's ranks and standbys. See [`add_running`] for the result.
fn add_processes<'a>(
    claimant: &mut Claimant<'a>,
    inventory: &Inventory<'_>,
    rooms: &mut [Room<'_>],
    running: &RunningJob<'_>,
    world: &World,
) -> u32 {
    let job = claimant.job;
    let size = claimant.footprint.num_devices;
    // The workers of the standbys that have not taken the place of an exited rank there.
    let mut unmatched: Vec<_> = job.standbys.values().map(|it| &it.worker).collect();
    let add_seats = |seats: &mut Vec<Seat<'a>>, location: &DeviceLocation, occupant: Occupant| {
        for device in location.devices() {
            seats.push(Seat {
                group: inventory.group_of(&location.worker, device),
                occupant,
                released: None,
            });
        }
    };
    let mut vacant = Vec::new();
    let mut num_leaving = 0;
    for (rank, placement, is_staying) in standby::ranks(running, world) {
        let location = &placement.location;
        let process = placement.process;
        if is_staying {
            add_seats(&mut claimant.seats, location, Occupant::Rank(process));
        } else if !running.has_exited(rank, placement) {
            num_leaving += size;
        } else if inventory.is_per_worker
            && let Some(index) = unmatched.iter().position(|it| **it == location.worker)
            && let Some(worker) = running.workers.get(&location.worker)
        {
            // The job lists both processes, but they share their CPUs and memory.
            unmatched.swap_remove(index);
            let room = &mut rooms[worker.id];
            room.available = room.available.plus(1, claimant.footprint.amount);
            continue;
        } else if !running.must_leave(&location.worker) {
            // The job keeps the device until its next world, unless a standby replaces the rank.
            let is_usable = |device| inventory.group_of(&location.worker, device).is_some();
            if location.devices().all(is_usable) {
                add_seats(&mut vacant, location, Occupant::Standby(process));
            }
        }
        if !is_staying && !claimant.footprint.is_one_device() {
            let lost = lost_to_fault(inventory, location);
            claimant.lost_processes.extend(lost);
        }
    }
    for (process, location) in &job.standbys {
        add_seats(&mut claimant.seats, location, Occupant::Standby(*process));
    }
    claimant
        .seats
        .extend(vacant.into_iter().skip(unmatched.len() * size as usize));
    claimant.num_held = claimant.seats.len() as u32;
    num_leaving
}

/// Returns the worker and the healthy devices of a process, if one of its GPUs is faulty.
fn lost_to_fault(
    inventory: &Inventory<'_>,
    location: &DeviceLocation,
) -> Option<(usize, Vec<GroupId>)> {
    let worker = inventory.cluster.2.get(&location.worker)?;
    let has_fault = location.devices().any(|it| worker.node.fault(it).is_some());
    let healthy = location
        .devices()
        .filter_map(|it| inventory.group_of(worker.name, it));
    has_fault.then(|| (worker.id, healthy.collect()))
}
