//! Memory savings from `workers.redundancy` and `workers.partition`: the peak memory per rank for
//! each setting, with hashes that show whether the results are bitwise identical.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::Value;

use crate::run::{Run, WaitOutcome};

/// A model with 17 million parameters, or 204 MB of state including Adam's two moments.
const SETTINGS: [&str; 8] = [
    "model.hidden=[1536, 1536, 1536, 1536, 1536, 1536, 1536, 1536]",
    "train.global_batch_size=32",
    "train.logical_shards=8",
    "train.steps=8",
    "schedule.warmup_steps=1",
    "checkpoint.every_steps=4",
    "workers.min=1",
    "optimizer.kind=adamw",
];

/// Measures a job with four ranks and returns the table.
pub(crate) fn run(muster: &Path) -> Result<String, String> {
    let mut lines = vec![
        "| redundancy | partition | largest rank | mean per rank | parameter hash | \
         optimizer hash |"
            .to_owned(),
        "|---|---|---|---|---|---|".to_owned(),
    ];
    for (redundancy, partition) in [
        ("full", "whole"),
        ("shadow", "whole"),
        ("none", "whole"),
        ("shadow", "segments"),
        ("none", "segments"),
        ("shadow", "stages"),
    ] {
        let (peaks, final_event) = measure_peaks(muster, redundancy, partition)?;
        let largest = peaks.iter().copied().fold(0.0, f64::max);
        let mean = peaks.iter().sum::<f64>() / peaks.len().max(1) as f64;
        let hash = |name: &str| {
            let text = final_event[name].as_str().unwrap_or_default();
            text.chars().take(12).collect::<String>()
        };
        lines.push(format!(
            "| {redundancy} | {partition} | {largest:.0} MB | {mean:.0} MB | {} | {} |",
            hash("arena_hash"),
            hash("optimizer_hash")
        ));
    }
    lines.push(String::new());
    lines.push(
        "Four ranks, 17 million parameters, AdamW: 204 MB of state, of which 68 MB are \
         parameters. Figures are the peak resident memory (VmHWM) of each rank process, \
         including checkpointing."
            .to_owned(),
    );
    Ok(lines.join("\n"))
}

/// Returns the peak memory of each rank process in MB, and the job's `finished` event.
fn measure_peaks(
    muster: &Path,
    redundancy: &str,
    partition: &str,
) -> Result<(Vec<f64>, Value), String> {
    let mut arguments = vec!["--nproc".to_owned(), "4".to_owned()];
    let redundancy = format!("workers.redundancy={redundancy}");
    let partition = format!("workers.partition={partition}");
    for setting in SETTINGS.iter().copied().chain([&*redundancy, &*partition]) {
        arguments.extend(["--set".to_owned(), setting.to_owned()]);
    }
    let mut run = Run::start(muster, "mlp.toml", &arguments)?;
    let mut peaks = BTreeMap::new();
    // The last checkpoint event arrives while the ranks are still running.
    while let WaitOutcome::Event(_) = run.wait(None)? {
        for pid in run.pids() {
            if let Some(peak) = peak_mb(pid) {
                peaks.insert(pid, peak);
            }
        }
    }
    let events = run.finish()?;
    let mut newest_first = events.into_iter().rev();
    let final_event = newest_first.find(|event| event["event"] == "finished");
    let final_event = final_event.ok_or("the job has no `finished` event")?;
    Ok((peaks.into_values().collect(), final_event))
}

fn peak_mb(pid: u32) -> Option<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find(|line| line.starts_with("VmHWM:"))?;
    let kib: f64 = line.split_whitespace().nth(1)?.parse().ok()?;
    Some(kib * 1024.0 / 1e6)
}
