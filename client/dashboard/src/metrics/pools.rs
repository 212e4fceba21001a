//! The metrics of an autoscaler's pools.

use muster_client::v1;

use super::gauges::{Gauges, Metric};

const POOL_METRICS: [Metric<v1::PoolStatus>; 5] = [
    (
        "muster_pool_machines",
        "Number of machines that the pool's provider lists.",
        |pool| f64::from(pool.num_machines),
    ),
    (
        "muster_pool_max_machines",
        "Maximum number of machines of the pool.",
        |pool| f64::from(pool.max_machines),
    ),
    (
        "muster_pool_machine_seconds",
        "Machine time that the pool has used since midnight UTC.",
        |pool| pool.machine_ms as f64 / 1000.0,
    ),
    (
        "muster_pool_max_machine_seconds",
        "The pool's daily budget of machine time.",
        |pool| {
            pool.max_machine_ms
                .map_or(f64::NAN, |ms| ms as f64 / 1000.0)
        },
    ),
    (
        "muster_pool_blocked",
        "Whether the budget or a failure keeps the pool from creating machines.",
        |pool| f64::from(u8::from(!pool.obstacle.is_empty())),
    ),
];

pub(super) fn add_pools(gauges: &mut Gauges, report: &v1::PoolsReport) {
    let pools = Vec::from_iter(report.pools.iter().map(|pool| (pool.name.clone(), pool)));
    gauges.add_all(&["pool"], &POOL_METRICS, &pools);

    let failed = report.pools.iter().filter(|it| !it.last_error.is_empty());
    let errors = failed.map(|pool| {
        let labels = vec![pool.name.clone(), pool.last_error.clone()];
        (labels, pool.last_error_ms as f64 / 1000.0)
    });
    gauges.add(
        "muster_pool_provider_error_timestamp_seconds",
        "Unix time of the last failure of the pool's provider.",
        &["pool", "reason"],
        errors,
    );

    let kept = report.kept_machines.iter();
    gauges.add(
        "muster_pool_kept_machine",
        "1 for a machine that is not released, because it may have the only copy of a file.",
        &["machine", "reason"],
        kept.map(|(machine, reason)| (vec![machine.clone(), reason.clone()], 1.0)),
    );
}
