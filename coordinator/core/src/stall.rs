//! Explains why a job with running ranks is not completing steps. Each rank of the job's world
//! reports when it spends a long time on one activity.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use muster_cluster::ids::ProcessId;
use muster_cluster::state::World;
use muster_proto::v1;

/// An activity counts as a stall only if it lasts longer than this many typical steps.
const STALL_STEPS: u64 = 10;

/// The time after which a rank's report expires.
const REPORT_TTL_MS: u64 = 25_000;

/// The time after which the report of a script's hang expires.
const HANG_TTL_MS: u64 = 5000;

/// The number of ranks that an explanation names.
const MAX_NAMED_RANKS: usize = 8;

/// The latest report of each process, and its arrival time on the leader's monotonic clock in
/// milliseconds.
pub(crate) type BusyReports = BTreeMap<ProcessId, (v1::Busy, u64)>;

/// Returns a phrase that describes a rank's current activity and its duration, and a flag that is
/// true if the rank is waiting for other ranks. Returns `None` if the rank is making progress or
/// may just be slow.
pub(crate) fn describe_activity(
    reports: &BusyReports,
    process: ProcessId,
    (step, step_us, now_ms): (u64, u32, u64),
) -> Option<(String, bool)> {
    let (busy, received_ms) = reports.get(&process)?;
    let age_ms = now_ms.saturating_sub(*received_ms);
    // A rank repeats its report for as long as the activity lasts.
    if age_ms > REPORT_TTL_MS {
        return None;
    }
    let duration_ms = busy.duration_ms.saturating_add(age_ms);
    let is_long = duration_ms > STALL_STEPS * u64::from(step_us) / 1000;
    (is_long && busy.step >= step).then(|| {
        let seconds = duration_ms / 1000;
        (
            format!("{} for {seconds} s", busy.activity),
            busy.is_waiting,
        )
    })
}

/// Describes the hang of a torchrun script. Returns `None` if the report has expired.
pub(crate) fn explain_hang(hang: &v1::ScriptHang, age_ms: u64) -> Option<String> {
    let seconds = hang.duration_ms / 1000;
    (age_ms <= HANG_TTL_MS).then(|| format!("no progress for {seconds} s: {}", hang.reason))
}

/// Explains in one sentence why the job is stalled. Returns `None` if the job is not stalled.
pub(crate) fn explain(
    world: &World,
    reports: &BusyReports,
    now: (u64, u32, u64),
) -> Option<String> {
    let ranks = (0u32..).zip(&world.ranks);
    let ranks = ranks.map(|(rank, placement)| {
        let name = format!("rank {rank} on {}", placement.location.worker);
        (name, describe_activity(reports, placement.process, now))
    });
    let ranks: Vec<_> = ranks.collect();
    let num_waiting = ranks
        .iter()
        .filter(|(_, busy)| matches!(busy, Some((_, true))))
        .count();
    let blockers: Vec<String> = ranks
        .iter()
        .filter_map(|(name, busy)| match busy {
            Some((activity, false)) => Some(format!("{name} {activity}")),
            _ => None,
        })
        .collect();
    let silent: Vec<&str> = ranks
        .iter()
        .filter(|(_, busy)| busy.is_none())
        .map(|(name, _)| name.as_str())
        .collect();
    let others = match num_waiting {
        0 => String::new(),
        1 => "; 1 other rank is waiting".to_owned(),
        num_waiting => format!("; {num_waiting} other ranks are waiting"),
    };
    let next = now.0 + 1;
    match (blockers.as_slice(), silent.as_slice()) {
        ([], _) if num_waiting == 0 => None,
        ([], []) => Some(format!(
            "step {next} is stalled: all ranks are waiting for each other; check the \
             network between them"
        )),
        ([], silent) => Some(format!(
            "step {next} is stalled: {} has not finished its work{others}",
            name_some(silent)
        )),
        (blockers, _) => Some(format!(
            "step {next} is stalled: {}{others}",
            name_some(blockers)
        )),
    }
}

/// Lists the first of these phrases about ranks, and counts the others.
fn name_some(ranks: &[impl Borrow<str>]) -> String {
    let (named, others) = ranks.split_at(ranks.len().min(MAX_NAMED_RANKS));
    let named = named.join(", ");
    match others.len() {
        0 => named,
        num_others => format!("{named} (and {num_others} more)"),
    }
}

#[cfg(test)]
mod tests {
    use muster_cluster::ids::{Generation, History, Incarnation, Step, WorkerName};
    use muster_cluster::state::{DeviceLocation, Placement};
    use muster_cluster::tree::IndexRange;

    use super::*;

    fn world(num_ranks: u64) -> World {
        let rank = |process: u64| Placement {
            process: ProcessId(process),
            location: DeviceLocation {
                worker: WorkerName::new(&format!("w{process}")).expect("the name is valid"),
                incarnation: Incarnation(1),
                device: muster_cluster::device::Device::Cpu,
                extra_gpus: Vec::new(),
            },
            shards: IndexRange { start: 0, end: 1 },
        };
        World {
            history: History(1),
            generation: Generation(1),
            first_step: Step(0),
            ranks: (0..num_ranks).map(rank).collect(),
            recovery: None,
            segments: Vec::new(),
        }
    }

    fn reports(activities: &[(u64, &str, bool, u64)]) -> BusyReports {
        let busy = activities
            .iter()
            .map(|(process, activity, is_waiting, step)| {
                let busy = v1::Busy {
                    activity: (*activity).to_owned(),
                    step: *step,
                    duration_ms: 20_000,
                    is_waiting: *is_waiting,
                    is_pulling: false,
                    is_skipping: false,
                };
                (ProcessId(*process), (busy, 1000))
            });
        busy.collect()
    }

    #[test]
    fn reason_names_only_a_few_of_a_thousand_ranks() {
        let waiting = reports(&[(0, "has been connecting", true, 7)]);
        let reason = explain(&world(1024), &waiting, (7, 1000, 5000)).expect("the job is stalled");
        let end = "rank 8 on w8 (and 1015 more) has not finished its work; 1 other rank is waiting";
        assert!(reason.ends_with(end), "{reason}");
    }

    #[test]
    fn reason_names_the_rank_that_blocks_the_others() {
        let all_reduce = "has been waiting in an all-reduce";
        let now = (7, 1000, 5000);
        let all_reports = reports(&[
            (0, all_reduce, true, 7),
            (1, "has been computing shard 3", false, 7),
            (2, all_reduce, true, 7),
        ]);
        let explain_now = |reports: &BusyReports| explain(&world(3), reports, now);
        assert_eq!(
            explain_now(&all_reports).expect("the job is stalled"),
            "step 8 is stalled: rank 1 on w1 has been computing shard 3 for 24 s; 2 other ranks \
             are waiting"
        );
        let silent = reports(&[(0, all_reduce, true, 7), (2, all_reduce, true, 7)]);
        assert_eq!(
            explain_now(&silent).expect("the job is stalled"),
            "step 8 is stalled: rank 1 on w1 has not finished its work; 2 other ranks are \
             waiting"
        );
        let partitioned = reports(&[
            (0, all_reduce, true, 7),
            (1, all_reduce, true, 7),
            (2, all_reduce, true, 7),
        ]);
        assert!(
            explain_now(&partitioned)
                .expect("the job is stalled")
                .contains("all ranks are waiting for each other")
        );
        // No stall if the job has advanced, or if its steps are always this slow.
        assert_eq!(explain(&world(3), &all_reports, (8, 1000, 5000)), None);
        assert_eq!(
            explain(&world(3), &all_reports, (7, 10_000_000, 5000)),
            None
        );
        assert_eq!(explain_now(&BusyReports::new()), None);
    }
}
