//! Formats job and worker views as aligned text. `muster-client` formats them as JSON.

mod workers;

use std::sync::LazyLock;

use muster_client::{json, reasons};
use muster_cluster::partition::format_bytes;
use muster_local::rank_log;
use muster_proto::event::RankTime;
use muster_proto::{JobState, v1};
use muster_runs::changes::split_reason;
use muster_runs::notice::warning;

use crate::render::output::escape_control_chars;
use crate::render::{queue, resources, revisions};
pub(crate) use workers::nodes;

/// Formats rows as a table whose columns are as wide as their widest cell. Control characters are
/// escaped, and cells beyond the last title are omitted.
pub(crate) fn table(header: &[&str], rows: &[Vec<String>]) -> String {
    let column_width = |column: usize, title: &str| {
        let cells = rows
            .iter()
            .filter_map(|row| row.get(column))
            .map(|cell| escape_control_chars(cell).chars().count());
        cells
            .chain([escape_control_chars(title).chars().count()])
            .max()
            .unwrap_or_default()
            // Formatting panics for larger widths.
            .min(u16::MAX.into())
    };
    let widths: Vec<usize> = header
        .iter()
        .enumerate()
        .map(|(column, title)| column_width(column, title))
        .collect();
    let line = |cells: &mut dyn Iterator<Item = &str>| {
        let padded: Vec<String> = cells
            .zip(&widths)
            .map(|(cell, width)| format!("{:width$}", escape_control_chars(cell)))
            .collect();
        padded.join("  ").trim_end().to_owned()
    };
    let mut lines = vec![line(&mut header.iter().copied())];
    lines.extend(
        rows.iter()
            .map(|row| line(&mut row.iter().map(String::as_str))),
    );
    lines.join("\n")
}

/// Formats the list of jobs, with one line per job. On a terminal with `width` columns, a reason
/// that does not fit beside its job is printed below it.
pub(crate) fn jobs(jobs: &[v1::JobView], now_s: u64, width: Option<usize>) -> String {
    if jobs.is_empty() {
        return "no jobs; submit one with `muster submit -- python train.py`".to_owned();
    }
    let summaries: Vec<_> = jobs.iter().map(json::job_summary).collect();
    let columns = queue::columns(&summaries, now_s);
    let mut header = vec!["JOB", "STATE", "STEP", "RANKS", "LOSS"];
    header.extend(columns.iter().map(|column| column.title));
    let row = |(index, job): (usize, &v1::JobView)| {
        let mut row = vec![
            job.job.clone(),
            json::status(job).to_owned(),
            progress(job),
            workers(job).unwrap_or_else(|| "-".to_owned()),
            loss(job),
        ];
        row.extend(columns.iter().map(|column| column.cells[index].clone()));
        row
    };
    let rows: Vec<Vec<String>> = jobs.iter().enumerate().map(row).collect();
    let reasons = summaries.iter().map(queue::reason).zip(jobs);
    let reasons = reasons.map(|(reason, job)| super::stored_outputs::add_to_reason(reason, job));
    add_reasons(&table(&header, &rows), reasons, width.unwrap_or(usize::MAX))
}

/// Appends the column REASON to a formatted table. A reason that would exceed `width` is wrapped
/// and indented below its row.
fn add_reasons(table: &str, reasons: impl Iterator<Item = String>, width: usize) -> String {
    let len = |text: &str| text.chars().count();
    let offset = table.lines().map(len).max().unwrap_or_default() + 2;
    let reasons = std::iter::once("REASON".to_owned()).chain(reasons);
    let mut lines = Vec::new();
    for (index, (row, reason)) in table.lines().zip(reasons).enumerate() {
        let reason = escape_control_chars(&reason);
        if offset + len(&reason) <= width {
            let line = format!("{row}{}{reason}", " ".repeat(offset - len(row)));
            lines.push(line.trim_end().to_owned());
            continue;
        }
        lines.push(row.to_owned());
        if index == 0 {
            continue;
        }
        let mut wrapped: Vec<String> = Vec::new();
        for word in reason.split_whitespace() {
            match wrapped.last_mut() {
                Some(line) if len(line) + 1 + len(word) <= width => *line += &format!(" {word}"),
                _ => wrapped.push(format!("    {word}")),
            }
        }
        lines.extend(wrapped);
    }
    lines.join("\n")
}

fn progress(job: &v1::JobView) -> String {
    match job.total_steps {
        0 => job.step.to_string(),
        total => format!("{}/{total}", job.step),
    }
}

/// Formats a job's current and allowed numbers of ranks, unless it has ended or they are unknown.
fn workers(job: &v1::JobView) -> Option<String> {
    if job.workers_max == 0 || JobState::parse(&job.state).is_some_and(JobState::has_ended) {
        return None;
    }
    let range = if job.workers_min == job.workers_max {
        job.workers_max.to_string()
    } else {
        format!("{}-{}", job.workers_min, job.workers_max)
    };
    Some(format!("{} of {range}", json::num_live_ranks(job)))
}

fn loss(job: &v1::JobView) -> String {
    if job.step == 0 || job.loss.is_nan() {
        "-".to_owned()
    } else {
        format!("{:.4}", job.loss)
    }
}

/// Formats a per-step time, or returns an empty string if it is unknown.
fn millis(micros: u32) -> String {
    match micros {
        0 => String::new(),
        micros => format!("{:.1} ms", f64::from(micros) / 1000.0),
    }
}

/// Returns a checkpoint's folder, and the machines that keep its files if that folder is not
/// shared.
fn checkpoint_place(manifest: &v1::Manifest) -> String {
    let holders = manifest.files.iter().flat_map(|file| &file.holders);
    let holders: std::collections::BTreeSet<&str> = holders.map(String::as_str).collect();
    if holders.is_empty() {
        return manifest.folder.clone();
    }
    let holders = Vec::from_iter(holders).join(", ");
    format!("{} (not shared; kept on {holders})", manifest.folder)
}

/// Returns the failure of a job's checkpoints, or else the age of the last one if that is known.
fn checkpoint_status(job: &v1::JobView, now_s: u64) -> Option<String> {
    if let Some(failure) = &job.checkpoint_failure {
        return Some(warning!(
            Service,
            "{}",
            escape_control_chars(&failure.message)
        ));
    }
    let last = job.last_checkpoint?;
    let age = queue::short_duration(now_s.saturating_sub(last.committed_ms? / 1000));
    Some(format!("last checkpoint: step {}, {age} ago", last.step))
}

/// Formats a job's status and progress.
fn heading(job: &v1::JobView) -> String {
    let mut text = format!("job {}: {}", job.job, json::status(job));
    if !job.reason.is_empty() {
        let reason = reasons::plain_for_ranks(&job.reason, max_ranks(job));
        text += &format!(" ({reason})");
    }
    // A script has no steps.
    let has_steps = job.step > 0 || job.total_steps > 0;
    let step = has_steps.then(|| format!("step {}", progress(job)));
    let ranks = workers(job).map(|ranks| format!("ranks {ranks}"));
    let parts: Vec<String> = step.into_iter().chain(ranks).collect();
    if !parts.is_empty() {
        text += &format!("\n{}", parts.join(", "));
    }
    text
}

fn max_ranks(job: &v1::JobView) -> u32 {
    let sizes = job.ledger.iter().map(|entry| entry.world_size);
    sizes.max().unwrap_or_default()
}

/// Formats one job with its ranks, standbys (processes waiting to join), checkpoints and membership
/// changes (its ledger).
pub(crate) fn job(job: &v1::JobView, now_s: u64) -> String {
    let mut text = heading(job);
    if !job.owner.is_empty() {
        // The owner is an arbitrary string supplied by the client.
        text += &format!("\nsubmitted by {}", job.owner.escape_debug());
    }
    for line in revisions::lines(job) {
        text += &format!("\n{line}");
    }
    for line in queue::details(&json::job_summary(job), now_s) {
        text += &format!("\n{line}");
    }
    text.extend(resources::requests(job).map(|line| format!("\n{line}")));
    if let Some(line) = checkpoint_status(job, now_s) {
        text += &format!("\n{line}");
    }
    for line in super::stored_outputs::lines(job) {
        text += &format!("\n{line}");
    }
    // All of a script's time would appear to be wasted, because it reports no steps.
    if let Some(time) = job.rank_time.filter(|time| time.useful_s > 0.0) {
        text += &format!("\nrank time {}", rank_time(&time.into()));
    }
    text.extend(resources::memory_use(job).map(|line| format!("\n{line}")));
    // A distrusted worker is one that produced incorrect results.
    for distrusted in &job.distrusted {
        let v1::DistrustedView { worker, reason } = distrusted;
        text += &format!("\nworker {worker} is excluded from the job: {reason}");
    }
    for spike in &job.spikes {
        let label = if spike.skipped {
            "skipped spike"
        } else {
            "spike"
        };
        let reason = escape_control_chars(&spike.reason);
        text += &format!("\n{label} at step {}: {reason}", spike.step);
    }
    if !job.ranks.is_empty() {
        text += &format!("\n\n{}", rank_table(&job.ranks));
        text.extend(job.ranks.iter().filter_map(straggler_line));
    }
    if let Some(partition) = &job.arrangement {
        text += &format!("\n\n{}", arrangement(partition));
    }
    if !job.standbys.is_empty() {
        text += &format!("\n\n{}", standby_table(&job.standbys));
    }
    if !job.manifests.is_empty() {
        text += &format!("\n\n{}", checkpoint_table(&job.manifests));
    }
    if !job.revisions.is_empty() {
        text += &format!("\n\n{}", revisions::revision_table(&job.revisions));
    }
    if !job.ledger.is_empty() {
        text += &format!("\n\n{}", ledger_table(job));
    }
    text
}

fn group_table(ranks: &[v1::RankView]) -> String {
    let row = |rank: &v1::RankView| {
        let mut row = vec![
            rank.rank.to_string(),
            worker_with_device(&rank.worker, &rank.device),
            rank.pid.to_string(),
            rank.state.clone(),
        ];
        row.extend(rank.group.map_or(["-"; 3].map(str::to_owned), |group| {
            let state = if group.is_training {
                "training"
            } else {
                "starting"
            };
            [
                group.index.to_string(),
                group.position.to_string(),
                state.to_owned(),
            ]
        }));
        row
    };
    let rows: Vec<Vec<String>> = ranks.iter().map(row).collect();
    let header = [
        "RANK",
        "WORKER",
        "PID",
        "STATE",
        "GROUP",
        "POSITION",
        "GROUP STATE",
    ];
    table(&header, &rows)
}

fn rank_table(ranks: &[v1::RankView]) -> String {
    if ranks.iter().any(|rank| rank.group.is_some()) {
        return group_table(ranks);
    }
    let row = |rank: &v1::RankView| {
        vec![
            rank.rank.to_string(),
            worker_with_device(&rank.worker, &rank.device),
            rank.pid.to_string(),
            rank.state.clone(),
            format!("{}..{}", rank.shards_start, rank.shards_end),
            millis(
                rank.shard_us
                    .saturating_mul(rank.shards_end - rank.shards_start),
            ),
            millis(rank.awaited_us),
        ]
    };
    let rows: Vec<Vec<String>> = ranks.iter().map(row).collect();
    table(
        &[
            "RANK",
            "WORKER",
            "PID",
            "STATE",
            "SHARDS",
            "COMPUTE",
            "BLOCKING OTHERS",
        ],
        &rows,
    )
}

fn standby_table(standbys: &[v1::StandbyView]) -> String {
    let row = |standby: &v1::StandbyView| {
        vec![
            standby.process.to_string(),
            worker_with_device(&standby.worker, &standby.device),
            standby.pid.to_string(),
            standby_state(standby),
            standby.reason.clone(),
        ]
    };
    let rows: Vec<Vec<String>> = standbys.iter().map(row).collect();
    table(&["STANDBY", "WORKER", "PID", "STATE", "REASON"], &rows)
}

fn checkpoint_table(manifests: &[v1::Manifest]) -> String {
    let row = |manifest: &v1::Manifest| {
        let bytes: u64 = manifest.files.iter().map(|file| file.bytes).sum();
        vec![
            manifest.step.to_string(),
            bytes.to_string(),
            // A checkpoint that was written from shadow copies has no hash.
            match manifest.arena_hash.as_str() {
                "" => "-".to_owned(),
                hash => short_hash(hash),
            },
            checkpoint_place(manifest),
        ]
    };
    let rows: Vec<Vec<String>> = manifests.iter().map(row).collect();
    table(&["CHECKPOINT", "BYTES", "HASH", "FOLDER"], &rows)
}

fn ledger_table(job: &v1::JobView) -> String {
    let max_ranks = max_ranks(job);
    let row = |entry: &v1::LedgerView| {
        let (cause, settings) = split_reason(&entry.reason);
        let cause = reasons::without_program_settings(cause)?;
        let mut reason = reasons::plain_for_ranks(cause, max_ranks);
        // The table of revisions lists the changed settings.
        if let Some(settings) = settings.filter(|_| job.revisions.is_empty()) {
            reason += &format!("; {settings}");
        }
        Some(vec![
            entry.first_step.to_string(),
            entry.world_size.to_string(),
            reason,
        ])
    };
    let rows: Vec<Vec<String>> = job.ledger.iter().filter_map(row).collect();
    table(&["FROM STEP", "RANKS", "REASON"], &rows)
}

/// Formats the parallel layout of a partitioned model: the sections (groups of layers) on each
/// rank, and the reason that this layout was chosen.
fn arrangement(arrangement: &v1::Arrangement) -> String {
    // Each of an arrangement's `fields` is the workload of one rank.
    let row = |(rank, workload): (usize, &v1::Field)| {
        vec![
            rank.to_string(),
            workload.sections.clone(),
            format_bytes(workload.need_bytes),
            format_bytes(workload.room_bytes),
        ]
    };
    let rows: Vec<Vec<String>> = arrangement.fields.iter().enumerate().map(row).collect();
    let mut text = format!("partition: {} ({})\n", arrangement.name, arrangement.reason);
    if let min_ranks @ 2.. = arrangement.fewest_ranks {
        text +=
            &format!("the job needs at least {min_ranks} ranks for the model to fit in memory\n");
    }
    text + &table(&["RANK", "SECTIONS", "MEMORY NEEDED", "AVAILABLE"], &rows)
}

/// Formats the total time of a job's ranks, and the categories that have any of it.
pub(crate) fn rank_time(time: &RankTime) -> String {
    let total_s = time.total_s();
    let describe = |(name, seconds): (&str, f64)| {
        // Most of that time is a program's imports and setup.
        let name = name.replace("waiting for ranks", "starting ranks");
        let percent = 100.0 * seconds / total_s;
        (seconds > 0.0).then(|| format!("{name} {percent:.1} % ({seconds:.1} s)"))
    };
    let parts: Vec<String> = time.parts().into_iter().filter_map(describe).collect();
    format!("{total_s:.1} s: {}", parts.join(", "))
}

/// If the rank is a straggler, returns a line that names its slow phase.
fn straggler_line(rank: &v1::RankView) -> Option<String> {
    let v1::RankView {
        rank,
        worker,
        slow_in,
        slow_percent,
        ..
    } = rank;
    let slowdown = f64::from(*slow_percent) / 100.0;
    (!slow_in.is_empty()).then(|| {
        format!(
            "\nrank {rank} on {worker} is a straggler: {slow_in} takes {slowdown:.1} times as long \
             as on the other ranks"
        )
    })
}

/// Formats a standby's state, including its state transfer progress.
fn standby_state(standby: &v1::StandbyView) -> String {
    match standby.bytes_total {
        0 => standby.state.clone(),
        total => {
            let megabytes = |bytes: u64| bytes.div_ceil(1_000_000);
            let received = megabytes(standby.bytes_taken);
            format!("{}: {received} of {} MB", standby.state, megabytes(total))
        }
    }
}

/// Abbreviates a hash.
pub(crate) fn short_hash(hash: &str) -> String {
    hash.chars().take(12).collect()
}

/// Formats a worker's name, followed by the device if that is a GPU.
fn worker_with_device(worker: &str, device: &str) -> String {
    if device.starts_with("cuda") {
        format!("{worker}/{device}")
    } else {
        worker.to_owned()
    }
}

/// Formats one line of a rank's output, or a notice about missing lines. Returns `None` for a line
/// that is hidden by default.
pub(crate) fn log(line: &v1::LogRecord, is_beside_events: bool) -> Option<String> {
    static IS_VERBOSE: LazyLock<bool> = LazyLock::new(rank_log::is_verbose);
    if line.num_missing > 0 {
        return Some(warning!(Service, "{}", line.text));
    }
    let text = line
        .text
        .trim_end_matches(muster_program::input::PROMPT_END);
    let text = if *IS_VERBOSE {
        text.to_owned()
    } else {
        rank_log::display(text, is_beside_events)?
    };
    Some(format!("[rank {}] {text}", line.rank))
}

#[cfg(test)]
mod tests;
