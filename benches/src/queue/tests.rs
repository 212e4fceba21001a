//! Replays small traces whose results are computed by hand. Every start costs 60 s.

use super::assumptions::quotas;
use super::baselines::Baseline;
use super::planner::Planner;
use super::replay::{Cluster, Event, Scheduler, replay};
use super::trace::{TraceJob, parse};

fn trace(rows: &str) -> Vec<TraceJob> {
    parse(&format!("submit_s,duration_s,gpus,team\n{rows}"), "t", 8).unwrap()
}

/// Team a has all 8 GPUs when team b arrives. The demands are 48,000 and 24,000 GPU-seconds, so the
/// quotas are 5 and 2.
fn reclaimed_quota() -> Vec<TraceJob> {
    trace("0,6000,8,a\n2400,12000,2,b")
}

#[test]
fn backfill_starts_only_the_job_that_cannot_delay_the_first() {
    // Job 0 ends at 660, and its limit at 1,200. Job 2's limit is longer, and job 3's shorter.
    let trace = trace("0,600,1,a\n0,600,2,a\n0,900,1,a\n0,300,1,a");
    let fifo = replay(&trace, 2, &mut Baseline::Fifo).unwrap();
    assert_eq!(fifo.waits_s, [0, 660, 1320, 1320]);
    assert_eq!((fifo.contended_work, fifo.contended_capacity), (1800, 2640));
    let backfill = replay(&trace, 2, &mut Baseline::Backfill).unwrap();
    assert_eq!(backfill.waits_s, [0, 660, 1320, 0]);
    assert_eq!(backfill.completions_s, [360, 660, 1320, 2280]);
}

#[test]
fn killed_job_repeats_the_work_since_its_checkpoint() {
    let trace = reclaimed_quota();
    let totals = replay(&trace, 8, &mut Baseline::Kill(quotas(&trace, 8))).unwrap();
    // Job 0 has computed for 2,340 s, and saved 1,800 s. It restarts when job 1 ends at 14,460.
    assert_eq!((totals.lost_work, totals.num_preemptions), (540 * 8, 1));
    assert_eq!(totals.waits_s, [12_060, 0]);
    assert_eq!(totals.completions_s, [12_060, 14_460 + 60 + 4_200]);
}

#[test]
fn suspended_job_keeps_its_work_but_delays_its_successor() {
    let trace = reclaimed_quota();
    let mut planner = Planner::new(8, &quotas(&trace, 8), 0).unwrap();
    let totals = replay(&trace, 8, &mut planner).unwrap();
    // Job 0 saves all 2,340 s until 2,460. It restarts when job 1 ends at 14,520.
    assert_eq!((totals.lost_work, totals.num_preemptions), (0, 1));
    assert_eq!(totals.waits_s, [12_120, 60]);
    assert_eq!(totals.completions_s, [12_120, 14_520 + 60 + 3_660]);
}

#[test]
fn elastic_job_shrinks_instead_of_stopping() {
    // Job 1 has one GPU, so that it starts at its full size. The quotas are 6 and 1.
    let trace = trace("0,6000,8,a\n2400,12000,1,b");
    let mut planner = Planner::new(8, &quotas(&trace, 8), 100).unwrap();
    let totals = replay(&trace, 8, &mut planner).unwrap();
    assert_eq!((totals.num_resizes, totals.num_preemptions), (1, 0));
    assert_eq!((totals.lost_work, totals.waits_s), (0, vec![0, 0]));
    // From 2,460, job 0 computes its remaining 29,280 GPU-seconds on 7 GPUs.
    assert_eq!(totals.completions_s, [2_460 + 4_183, 12_060]);
}

#[test]
fn scheduler_that_uses_a_gpu_twice_is_caught() {
    struct Careless;
    impl Scheduler for Careless {
        fn schedule(&mut self, cluster: &mut Cluster<'_>, _: &[Event]) -> Result<(), String> {
            (0..2).try_for_each(|index| cluster.start(index, vec![0], 0))
        }
    }
    let error = replay(&trace("0,60,1,a\n0,60,1,a"), 2, &mut Careless).unwrap_err();
    assert_eq!(error, "at second 0: job 1 got GPU 0, which is in use");
}
