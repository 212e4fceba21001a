//! The text that `muster bench` prints.

use muster_cluster::text::format_count;

use super::profile::{PARTS, Part, Profile};
use super::traffic::TrafficReport;
use crate::render::show::table;

/// Formats a run that was meant to measure `requested_steps`.
pub(super) fn lines(profile: &Profile, requested_steps: u32) -> Vec<String> {
    let program = &profile.program;
    let mut lines = vec![
        format!(
            "{} on {}, {}, {}, PyTorch {}",
            format_count(profile.ranks as u64, "rank"),
            program.device,
            format_count(program.shards, "shard"),
            format_count(program.parameters, "trainable parameter"),
            program.torch
        ),
        format!(
            "state on the {}, {}",
            program.state_location,
            determinism(program.deterministic)
        ),
    ];
    lines.extend(timings(profile));
    lines.extend(profile.traffic.iter().flat_map(TrafficReport::lines));
    lines.push(match profile.checkpoints {
        0 => "note: no checkpoint was due; --checkpoint-every STEPS includes some".to_owned(),
        count => format!(
            "{} paused training, for {:.2} ms on average",
            format_count(count as u64, "checkpoint"),
            profile.parts_ms[&Part::Checkpoints] * profile.steps as f64 / count as f64
        ),
    });
    if profile.steps < requested_steps as usize {
        lines.push(format!(
            "note: the program ended early, so only {} of {requested_steps} steps were measured",
            profile.steps
        ));
    }
    lines.extend(
        profile
            .warnings
            .iter()
            .map(|text| format!("warning: {text}")),
    );
    lines
}

/// Formats a second run, which differs from the first in its use of deterministic algorithms.
pub(super) fn comparison(first: &Profile, second: &Profile) -> Vec<String> {
    let (on, off) = if first.program.deterministic {
        (first, second)
    } else {
        (second, first)
    };
    let mut lines = vec![
        String::new(),
        determinism(second.program.deterministic).to_owned(),
    ];
    lines.extend(timings(second));
    lines.push(format!(
        "with deterministic algorithms, the median step takes {:.2} times as long",
        on.median_step_ms / off.median_step_ms
    ));
    lines
}

pub(super) fn determinism(is_on: bool) -> &'static str {
    if is_on {
        "deterministic algorithms on"
    } else {
        "deterministic algorithms off"
    }
}

fn timings(profile: &Profile) -> [String; 4] {
    let row = |title: &str, time_ms: f64| {
        let share = time_ms / profile.step_ms * 100.0;
        vec![
            title.to_owned(),
            format!("{time_ms:11.2}"),
            format!("{share:5.1} %"),
        ]
    };
    let mut rows = Vec::new();
    for (part, title) in PARTS {
        let mut cells = row(title, profile.parts_ms[&part]);
        cells.push(format!("{:12.2}", profile.max_parts_ms[&part]));
        rows.push(cells);
    }
    rows.push(row("step", profile.step_ms));
    let mut header = vec!["PART", "MS PER STEP", "  SHARE"];
    header.extend((profile.ranks > 1).then_some("MAX OF RANKS"));
    let summary = format!(
        "{}: median {:.2} ms, {:.1} samples/s",
        format_count(profile.steps as u64, "step"),
        profile.median_step_ms,
        profile.samples_per_s
    );
    [String::new(), table(&header, &rows), String::new(), summary]
}
