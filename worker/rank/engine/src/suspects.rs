//! Reports the samples in shards that have repeatedly crashed ranks. The report is sent before the
//! shards are computed, since this rank may crash on them too.

use muster_cluster::ids::{ShardId, Step};
use muster_proto::{convert, v1};
use muster_trainer::Training;
use muster_trainer::log_warning;
use v1::rank_report::Report;

use crate::process::Process;

/// The maximum number of reported shards, and of reported samples per shard.
const MAX_SHARDS: usize = 4;
const MAX_SAMPLES: usize = 4;

/// Logs the samples. Rank 0 also reports them to the coordinator.
pub(crate) fn report<P: Process>(process: &P, trainer: &dyn Training, suspect: &v1::SuspectShards) {
    let step = suspect.step;
    let ranges = convert::ranges_from_proto(suspect.shards.clone()).unwrap_or_default();
    let numbers = ranges
        .into_iter()
        .flat_map(muster_cluster::tree::IndexRange::shards);
    let shards = numbers.take(MAX_SHARDS).map(|shard| {
        let mut rows = trainer.rows(Step(step), ShardId(shard));
        rows.truncate(MAX_SAMPLES);
        v1::ShardSamples { shard, rows }
    });
    let shards: Vec<v1::ShardSamples> = shards.collect();
    for v1::ShardSamples { shard, rows } in &shards {
        log_warning!(
            Unknowable,
            step,
            shard,
            ?rows,
            "ranks crashed while this shard was assigned to them"
        );
    }
    process.update(|control| {
        if control.key().rank == 0 {
            control.report(Report::SuspectSamples(v1::SuspectSamples { step, shards }));
        }
    });
}
