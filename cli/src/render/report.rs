//! Reports a run's events as a progress bar on a terminal, as plain lines in a file, or as JSON.
//! JSON and the final summary go to stdout, everything else to stderr.
//!
//! `arena_hash` is the hash of all parameters, and `trace` is a running hash of the samples that
//! the job has read.

mod learning_check;
mod progress;

use std::collections::BTreeMap;
use std::io::IsTerminal as _;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use muster_data::BASELINES;
use muster_inference::Score;
use muster_proto::JobState;
use muster_proto::event::{Event, EventKind};

use self::learning_check::LearningCheck;
pub(crate) use self::learning_check::forecast_problem;
use self::progress::Progress;
use crate::render::output::{eprint_line, escape_control_chars, has_cursor_control, print_lines};
use crate::render::show::{self, short_hash};

fn bar_style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

/// The format in which events are reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutputFormat {
    Json,
    /// A progress bar with messages above it.
    Terminal,
    /// Plain lines, for files and terminals without cursor control.
    Lines,
}

impl OutputFormat {
    /// Returns the human-readable format for stderr. A terminal without cursor control is treated
    /// as a file.
    pub(crate) fn for_stderr() -> Self {
        if has_cursor_control() && std::io::stderr().is_terminal() {
            Self::Terminal
        } else {
            Self::Lines
        }
    }
}

/// Formats a run's events as human-readable lines, without doing any IO.
#[derive(Clone, Debug, Default)]
pub(crate) struct EventFormatter {
    progress: Progress,
    learning_check: LearningCheck,
    /// The number of ranks lost since the job was submitted.
    num_lost: u64,
    /// The step of the newest evaluation.
    last_evaluated_step: Option<u64>,
    /// Whether the job runs a program.
    is_program: bool,
    /// The time in seconds at which an evaluation was last printed, or `None` if output is not
    /// throttled. Throttled output also omits checkpoint events.
    last_evaluation_s: Option<f64>,
    /// Whether the job's program displays its own progress.
    has_own_progress: bool,
    /// Whether that display includes the validation metrics.
    has_own_validation: bool,
    /// Whether the job trains with `muster.Run`. A world that differs from the previous one only by
    /// the ranks reported lost is then omitted.
    is_attached_program: bool,
    /// The history of the current world, and the number of its ranks that have not been lost.
    world: (u64, u32),
    /// Whether the current world has lost a rank.
    has_lost_rank: bool,
    /// The way to resume the job, if the same command would not.
    pub(crate) resume_advice: Option<&'static str>,
}

impl EventFormatter {
    /// Creates a formatter for a model with this many classes, or 0 if unknown.
    pub(crate) fn with_classes(num_classes: u32) -> Self {
        Self {
            learning_check: LearningCheck::with_classes(num_classes),
            ..Self::default()
        }
    }

    /// Creates a formatter for a program whose steps are not visible to Muster.
    pub(crate) fn for_program() -> Self {
        Self {
            is_program: true,
            ..Self::default()
        }
    }

    /// Creates a formatter for a program that trains with `muster.Run`.
    pub(crate) fn for_attached_program() -> Self {
        Self {
            is_attached_program: true,
            ..Self::default()
        }
    }

    /// Limits evaluations to one line per second if `is_throttled` is set.
    pub(crate) fn throttled(self, is_throttled: bool) -> Self {
        Self {
            last_evaluation_s: is_throttled.then_some(0.0),
            ..self
        }
    }

    /// Returns the lines for an event, including a progress line if one is due.
    pub(crate) fn lines(&mut self, event: &Event) -> Vec<String> {
        let is_due = self.progress.record(event);
        let mut lines = self.message_lines(event);
        if is_due && !self.has_own_progress {
            lines.push(self.progress.line());
        }
        lines
    }

    /// Records an event, and returns whether it only says that the survivors of a loss continue.
    fn track_world(&mut self, event: &Event) -> bool {
        match event.what {
            EventKind::Lost { .. } => {
                self.world.1 = self.world.1.saturating_sub(1);
                self.has_lost_rank = true;
                false
            }
            EventKind::Generation { world_size, .. } => {
                let survivors = std::mem::replace(&mut self.world, (event.history, world_size));
                std::mem::take(&mut self.has_lost_rank) && self.world == survivors
            }
            _ => false,
        }
    }

    /// Returns the lines for an event, without progress lines.
    fn message_lines(&mut self, event: &Event) -> Vec<String> {
        self.learning_check.record(&event.what);
        if let EventKind::Submitted { .. } = event.what {
            // Earlier progress belongs to another submission, which may have reached a later step.
            self.progress = Progress::default();
            self.num_lost = 0;
        }
        if self.track_world(event) && self.is_attached_program {
            return Vec::new();
        }
        match &event.what {
            EventKind::Step {
                step,
                skipped: Some(reason),
                ..
            } => vec![format!("skipped the update of step {step}: {reason}")],
            EventKind::Finished { state, reason, .. } if self.is_program => {
                let separator = if reason.is_empty() { "" } else { ": " };
                vec![format!("{} {state}{separator}{reason}", event.job)]
            }
            EventKind::Finished { .. } => self.summary(event),
            // The first start of a program needs no message.
            EventKind::Generation { generation: 1, .. } if self.is_program => Vec::new(),
            kind => {
                self.num_lost += u64::from(matches!(kind, EventKind::Lost { .. }));
                if let EventKind::Evaluated { step, .. } = kind {
                    self.last_evaluated_step = Some(*step);
                }
                match (kind, &mut self.last_evaluation_s) {
                    (EventKind::Evaluated { .. }, _) if self.has_own_validation => {
                        return Vec::new();
                    }
                    (EventKind::Evaluated { .. }, Some(last_printed))
                        if event.time >= *last_printed + 1.0 =>
                    {
                        *last_printed = event.time;
                    }
                    (EventKind::Evaluated { .. } | EventKind::Checkpoint { .. }, Some(_)) => {
                        return Vec::new();
                    }
                    _ => {}
                }
                describe(kind).into_iter().collect()
            }
        }
    }
}

/// Prints events as they arrive.
pub(crate) struct Reporter {
    format: OutputFormat,
    bar: ProgressBar,
    formatter: EventFormatter,
}

impl Reporter {
    pub(crate) fn new(format: OutputFormat, formatter: EventFormatter) -> Self {
        let target = if format == OutputFormat::Terminal {
            ProgressDrawTarget::stderr()
        } else {
            ProgressDrawTarget::hidden()
        };
        let bar = ProgressBar::with_draw_target(None, target);
        // The bar fills the width that the message does not use.
        bar.set_style(bar_style("{wide_bar} {pos}/{len}  {msg}"));
        Self {
            format,
            bar,
            formatter,
        }
    }

    /// Prints a message, except in JSON mode.
    pub(crate) fn print_message(&self, text: &str) {
        match self.format {
            OutputFormat::Json => {}
            OutputFormat::Terminal => self.bar.suspend(|| eprint_line(text)),
            OutputFormat::Lines => eprint_line(text),
        }
    }

    /// Stops printing progress lines, because the job's program displays its own progress.
    pub(crate) fn hide_progress(&mut self, has_own_validation: bool) {
        self.formatter.has_own_validation = has_own_validation;
        self.formatter.has_own_progress = true;
    }

    /// Reports an event; `json` is its line in the event log.
    pub(crate) fn event(&mut self, event: &Event, json: &str) {
        let lines = match self.format {
            OutputFormat::Json => {
                // A closed pipe must not stop training.
                print_lines([json.to_owned()]);
                return;
            }
            OutputFormat::Lines => self.formatter.lines(event),
            OutputFormat::Terminal => self.formatter.message_lines(event),
        };
        if let EventKind::Finished { .. } = event.what {
            self.bar.finish_and_clear();
            if self.formatter.is_program {
                // Stdout is reserved for the program's output.
                lines.iter().for_each(|line| eprint_line(line));
            } else {
                print_lines(lines);
            }
            return;
        }
        lines.iter().for_each(|line| self.print_message(line));
        if self.format == OutputFormat::Terminal && matches!(event.what, EventKind::Step { .. }) {
            let progress = &mut self.formatter.progress;
            progress.record(event);
            if progress.total == 0 {
                self.bar.set_style(bar_style("step {pos}  {msg}"));
            } else {
                self.bar.set_length(progress.total);
            }
            self.bar.set_position(progress.step);
            self.bar.set_message(progress.text());
        }
    }
}

/// Describes an event in one line, or returns `None` if it is not shown.
fn describe(kind: &EventKind) -> Option<String> {
    match kind {
        EventKind::Submitted { from_step: 0, .. }
        | EventKind::Step { .. }
        | EventKind::Rank { .. }
        | EventKind::Finished { .. } => None,
        EventKind::Submitted { from_step, .. } => Some(format!("resuming from step {from_step}")),
        EventKind::Generation {
            generation,
            world_size,
            reason,
            ..
        } => {
            let ranks = if *world_size == 1 { "rank" } else { "ranks" };
            // The reason is a complete sentence that already names the step.
            Some(format!(
                "{reason} (generation {generation}, {world_size} {ranks})"
            ))
        }
        EventKind::Partition { name, reason, .. } => Some(format!("partition: {name} ({reason})")),
        // A program runs its own evaluation.
        EventKind::Evaluated { metrics, .. } if metrics.is_empty() => None,
        EventKind::Evaluated { step, metrics } => Some(format!(
            "step {step}: validation {}",
            format_metrics(metrics)
        )),
        EventKind::Checkpoint { step, .. } => Some(format!("step {step}: checkpoint saved")),
        EventKind::Damaged { step, reason } => Some(format!(
            "the checkpoint of step {step} is corrupt: {reason}"
        )),
        EventKind::Unwritten {
            step,
            rank,
            worker,
            reason,
            ..
        } => Some(format!(
            "step {step}: checkpoint failed because rank {rank} on {worker} cannot write \
             its files: {reason}"
        )),
        EventKind::Spike { step, reason, .. } => {
            Some(format!("warning: spike at step {step}: {reason}"))
        }
        EventKind::Stalled {
            step: 0,
            stalled_s,
            reason,
        } => Some(format!(
            "warning: no progress for {stalled_s} s: {}",
            escape_control_chars(reason)
        )),
        EventKind::Stalled {
            stalled_s, reason, ..
        } => Some(format!("no step for {stalled_s} s; {reason}")),
        // A torchrun script has no steps.
        EventKind::Suspended { step: 0, reason } => {
            Some(format!("{reason}; the job is queued again"))
        }
        EventKind::Suspended { step, reason } => {
            Some(format!("{reason}; the job will resume from step {step}"))
        }
        EventKind::Distrusted { worker, reason } => Some(format!(
            "worker {worker} is excluded from the job: {reason}"
        )),
        EventKind::Lost {
            rank,
            worker,
            reason,
        } => Some(format!("lost rank {rank} on {worker}: {reason}")),
    }
}

/// Formats metrics as `name value` pairs on one line.
pub(crate) fn format_metrics(metrics: &BTreeMap<String, f64>) -> String {
    let number = |(name, value): (&String, &f64)| match name.as_str() {
        "accuracy" => format!("{name} {:.2} %", value * 100.0),
        _ => format!("{} {value:.4}", escape_control_chars(name)),
    };
    metrics.iter().map(number).collect::<Vec<_>>().join(", ")
}

impl EventFormatter {
    /// Formats the last and best validation metrics, and warns if the model did not learn.
    fn metric_lines(
        &self,
        metrics: &BTreeMap<String, f64>,
        state: &str,
        last_step: u64,
    ) -> Vec<String> {
        let mut lines = Vec::new();
        let mut metrics = metrics.clone();
        let mut best = BTreeMap::new();
        let best_step = metrics.remove("best_step");
        for name in Score::METRICS.into_iter().filter(|_| best_step.is_some()) {
            best.extend(
                metrics
                    .remove(&format!("best_{name}"))
                    .map(|value| (name.to_owned(), value)),
            );
        }
        let baselines: BTreeMap<_, _> = (BASELINES.iter())
            .filter_map(|(name, _)| metrics.remove_entry(*name))
            .collect();
        if !metrics.is_empty() {
            // An interrupted run was usually last evaluated at an earlier step.
            let step_suffix = self
                .last_evaluated_step
                .filter(|evaluated| *evaluated != last_step);
            let step_suffix =
                step_suffix.map_or_else(String::new, |step| format!(", at step {step}"));
            lines.push(format!(
                "validation  {}{step_suffix}",
                format_metrics(&metrics)
            ));
        }
        if let Some(step) = best_step {
            lines.push(format!(
                "best        {}, at step {step}",
                format_metrics(&best)
            ));
            metrics = best;
        }
        if !baselines.is_empty() {
            lines.push(format!("baselines   {}", format_metrics(&baselines)));
            metrics.extend(baselines);
        }
        if *state == JobState::Completed
            && let Some(problem) = self.learning_check.diagnose(&metrics)
        {
            lines.push(format!("warning     {problem}"));
        }
        lines
    }

    /// Formats the final summary of a run.
    fn summary(&self, event: &Event) -> Vec<String> {
        let EventKind::Finished {
            state,
            step,
            steps_run,
            steps_skipped,
            arena_hash,
            trace,
            metrics,
            goodput,
            rank_time,
            wall_s,
            peak_memory_bytes,
            reason,
            path,
            ..
        } = &event.what
        else {
            return Vec::new();
        };
        let detail = if reason.is_empty() {
            String::new()
        } else {
            format!(": {reason}")
        };
        // A failed run has usually completed a few steps since its last checkpoint.
        let last_step = self.progress.step.max(*step);
        let mut lines = vec![format!("{} {state} at step {last_step}{detail}", event.job)];
        lines.extend(self.metric_lines(metrics, state, last_step));
        #[expect(clippy::cast_precision_loss, reason = "the rate is only displayed")]
        let rate = *steps_run as f64 / wall_s.max(f64::MIN_POSITIVE);
        let decimals = if rate < 10.0 { 2 } else { 0 };
        let lost = match self.num_lost {
            0 => String::new(),
            1 => ", 1 rank lost".to_owned(),
            num => format!(", {num} ranks lost"),
        };
        lines.push(format!("time        {wall_s:.1} s, {steps_run} steps run, {rate:.decimals$} steps/s, goodput {goodput:.2}{lost}"));
        if rank_time.total_s() > 0.0 {
            lines.push(format!("rank time   {}", show::rank_time(rank_time)));
        }
        match steps_skipped {
            0 => {}
            1 => lines.push("skipped     1 update".to_owned()),
            num => lines.push(format!("skipped     {num} updates")),
        }
        if !peak_memory_bytes.is_empty() {
            let mut line = format!("memory      {}", peak_memory(peak_memory_bytes));
            if self.is_attached_program {
                line += ", excluding the program";
            }
            lines.push(line);
        }
        if !arena_hash.is_empty() {
            lines.push(format!(
                "hashes      parameters {}, samples {}",
                short_hash(arena_hash),
                short_hash(trace)
            ));
        }
        match (path.is_empty(), last_step == *step) {
            (false, true) => lines.push(format!("checkpoint  {path}")),
            (false, false) => lines.push(format!("checkpoint  {path} (step {step})")),
            (true, false) => {
                lines.push("checkpoint  none; a rerun starts from the beginning".to_owned());
            }
            (true, true) => {}
        }
        if *state == JobState::Interrupted {
            let default = "run the same command to resume";
            lines.push(self.resume_advice.unwrap_or(default).to_owned());
        }
        lines
    }
}

/// Formats the peak memory of each rank, or its range if there are many ranks.
fn peak_memory(bytes: &[u64]) -> String {
    const MAX_LISTED_RANKS: usize = 8;
    let mib = |bytes: &u64| (bytes >> 20).to_string();
    match (bytes.iter().min(), bytes.iter().max()) {
        (Some(min), Some(max)) if bytes.len() > MAX_LISTED_RANKS => {
            let num = bytes.len();
            let min = mib(min);
            let max = mib(max);
            format!("peak {min} to {max} MiB across {num} ranks")
        }
        _ => {
            let per_rank: Vec<String> = bytes.iter().map(mib).collect();
            format!("peak {} MiB per rank", per_rank.join(", "))
        }
    }
}

#[cfg(test)]
mod tests;
