//! Replays a trace with each scheduler and cluster size, and formats the results.

use super::assumptions::quotas;
use super::baselines::Baseline;
use super::planner::Planner;
use super::replay::{Totals, replay};
use super::trace;

const HEADER: &str = "| GPUs | scheduler | utilisation while jobs wait | mean wait, min \
    | p95 wait, min | mean completion, min | lost GPU-hours | resizes | suspensions or kills |\n\
    |---|---|---|---|---|---|---|---|---|";

/// Returns the table for the trace at `path`. Each row is also printed to stderr when it is ready.
pub(super) fn run(path: &str, cluster_sizes: &[u32]) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|error| format!("cannot read {path}: {error}"))?;
    let max_gpus = cluster_sizes.iter().copied().min().unwrap_or_default();
    let trace = trace::parse(&String::from_utf8_lossy(&bytes), path, max_gpus)?;
    let mut table = HEADER.to_owned();
    let mut num_timeouts = 0;
    for &num_gpus in cluster_sizes {
        let mut add_row = |name: &str, totals: Result<Totals, String>| {
            let totals = totals.map_err(|error| format!("{name} on {num_gpus} GPUs: {error}"))?;
            let row = format!("| {num_gpus} | {name} | {} |", format_totals(totals));
            eprintln!("{row}");
            table += &format!("\n{row}");
            Ok::<_, String>(())
        };
        let quotas = quotas(&trace, num_gpus);
        for (name, mut baseline) in [
            ("FIFO", Baseline::Fifo),
            ("EASY backfill", Baseline::Backfill),
            ("kill-based preemption", Baseline::Kill(quotas.clone())),
        ] {
            add_row(name, replay(&trace, num_gpus, &mut baseline))?;
        }
        for (name, elastic_percent) in [
            ("Muster, none elastic", 0),
            ("Muster, half elastic", 50),
            ("Muster, all elastic", 100),
        ] {
            let mut planner = Planner::new(num_gpus, &quotas, elastic_percent)?;
            add_row(name, replay(&trace, num_gpus, &mut planner))?;
            num_timeouts += planner.num_timeouts;
        }
    }
    Ok(format!(
        "{table}\n\nAll {} jobs completed in every replay. Resubmissions after a time limit: \
         {num_timeouts}.",
        trace.len()
    ))
}

fn format_totals(mut totals: Totals) -> String {
    let mean_min =
        |times_s: &[u64]| times_s.iter().sum::<u64>() as f64 / times_s.len() as f64 / 60.0;
    totals.waits_s.sort_unstable();
    let p95_s = totals.waits_s[(totals.waits_s.len() * 95).div_ceil(100) - 1];
    let utilisation = match totals.contended_capacity {
        0 => "no job waits".to_owned(),
        capacity => {
            let percent = 100.0 * totals.contended_work as f64 / capacity as f64;
            format!("{percent:.1} %")
        }
    };
    format!(
        "{utilisation} | {:.1} | {:.1} | {:.1} | {:.1} | {} | {}",
        mean_min(&totals.waits_s),
        p95_s as f64 / 60.0,
        mean_min(&totals.completions_s),
        totals.lost_work as f64 / 3600.0,
        totals.num_resizes,
        totals.num_preemptions
    )
}
