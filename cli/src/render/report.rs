//! Reports a run's events as a progress bar on a terminal, as plain lines in a file, or as JSON.
//! JSON and the final summary go to stdout, everything else to stderr.

mod learning_check;
mod membership;
mod progress;
mod spikes;
mod stalls;
mod summary;

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::os::unix::fs::FileTypeExt as _;

use muster_client::reasons;
use muster_proto::JobState;
use muster_proto::event::{Event, EventKind};
use muster_runs::notice::warning;

use self::learning_check::LearningCheck;
pub(crate) use self::learning_check::forecast_problem;
use self::membership::Membership;
use self::progress::Progress;
use self::spikes::ReportedSpikes;
use self::stalls::FirstStep;
use crate::render::output::{eprint_line, escape_control_chars, has_cursor_control, print_lines};
use crate::render::status_bar::StatusBar;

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

    /// Like [`Self::for_stderr`], for a run that also prints its program's output. If that goes
    /// through a pipe, as to `tee`, it may reach the terminal while the bar is drawn.
    pub(crate) fn beside_stdout() -> Self {
        let stdout = std::fs::metadata("/proc/self/fd/1");
        if stdout.is_ok_and(|it| it.file_type().is_fifo()) {
            Self::Lines
        } else {
            Self::for_stderr()
        }
    }
}

/// Formats a run's events as human-readable lines, without doing any IO.
#[derive(Clone, Debug, Default)]
pub(crate) struct EventFormatter {
    progress: Progress,
    learning_check: LearningCheck,
    spikes: ReportedSpikes,
    /// Whether the start of the submission was not read, so that `num_lost` may be too low.
    has_started_late: bool,
    /// The number of ranks lost since the job was submitted.
    num_lost: u64,
    /// The step of the newest evaluation.
    last_evaluated_step: Option<u64>,
    /// Whether the job is known to train a built-in model. Its events do not say.
    is_built_in: bool,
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
    membership: Membership,
    first_step: FirstStep,
    /// Whether the program was only asked for its help text, so that its completion is no news.
    pub(crate) is_help_request: bool,
    /// The way to resume the job, if the same command would not.
    pub(crate) resume_advice: Option<&'static str>,
    /// The options with which another command finds the job, each after a space.
    pub(crate) locator_options: String,
    /// The lines about a resume, until the program has accepted the checkpoint.
    withheld: Option<Vec<String>>,
    /// The step from which the job was submitted.
    from_step: u64,
}

impl EventFormatter {
    /// Creates a formatter for a model with this many classes, or 0 if unknown.
    pub(crate) fn with_classes(num_classes: u32) -> Self {
        Self {
            learning_check: LearningCheck::with_classes(num_classes),
            is_built_in: true,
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

    /// Creates a formatter that does not get a job's first events.
    pub(crate) fn starting_late() -> Self {
        Self {
            has_started_late: true,
            progress: Progress::starting_late(),
            membership: Membership::of_unknown_size(),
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

    /// Returns the line for a new world, if it needs one.
    fn world_line(&mut self, history: u64, num_ranks: u32, reason: &str) -> Option<String> {
        let is_reported =
            self.is_attached_program && self.membership.is_survivors(history, num_ranks);
        // Except for a rewind or a fork, the command has already named a program's changed settings.
        let shows_settings = !self.is_attached_program || self.resume_advice.is_some();
        let line = (self.membership).start_world(history, num_ranks, reason, shows_settings);
        line.filter(|_| !is_reported)
    }

    /// Returns the last line of a program whose steps are not visible.
    fn program_outcome(&self, job: &str, state: &str, reason: &str) -> Option<String> {
        if self.is_help_request && *state == JobState::Completed {
            return None;
        }
        let reason = reasons::plain_for_ranks(reason, self.membership.max_ranks);
        let separator = if reason.is_empty() { "" } else { ": " };
        Some(format!("{job} {state}{separator}{reason}"))
    }

    /// Updates what is known about the current submission.
    fn track(&mut self, kind: &EventKind) {
        self.learning_check.record(kind);
        match kind {
            EventKind::Submitted { from_step, .. } => {
                self.from_step = *from_step;
                // Earlier progress belongs to another submission, which may have reached a later step.
                self.progress = Progress::default();
                self.membership = Membership::submitted_at(*from_step);
                self.first_step = FirstStep::Running;
                self.num_lost = 0;
                self.has_started_late = false;
            }
            EventKind::Step { .. } => self.first_step = FirstStep::Completed,
            EventKind::Evaluated { step, .. } => self.last_evaluated_step = Some(*step),
            EventKind::Lost {
                rank,
                worker,
                reason,
                planned: false,
            } => {
                self.membership.record_loss(*rank, worker, reason);
                self.num_lost += 1;
            }
            _ => {}
        }
    }

    /// Returns the lines for an event, without progress lines. A program may refuse its checkpoint,
    /// so a resume is reported only once it has led to something.
    fn message_lines(&mut self, event: &Event) -> Vec<String> {
        let lines = self.event_lines(event);
        match (&event.what, &mut self.withheld) {
            (EventKind::Submitted { from_step: 1.., .. }, _) if self.is_attached_program => {
                self.withheld = Some(lines);
                Vec::new()
            }
            // A job that then fails has still saved this step.
            (EventKind::Checkpoint { step, .. }, Some(_)) if *step > self.from_step => lines,
            (
                EventKind::Generation { .. }
                | EventKind::Rank { .. }
                | EventKind::Checkpoint { .. },
                Some(withheld),
            ) => {
                withheld.extend(lines);
                Vec::new()
            }
            // After an error in a replica group, the next world may only end the job. A kill is
            // reported at once, because the restart can take long.
            (EventKind::Generation { reason, .. }, None)
                if self.is_attached_program
                    && reason.contains("resuming")
                    && !reason.contains("killed") =>
            {
                self.withheld = Some(lines);
                Vec::new()
            }
            (EventKind::Finished { .. }, withheld) => {
                *withheld = None;
                lines
            }
            (_, withheld) => [withheld.take().unwrap_or_default(), lines].concat(),
        }
    }

    fn event_lines(&mut self, event: &Event) -> Vec<String> {
        self.track(&event.what);
        if let EventKind::Spike {
            shards,
            skipped: false,
            ..
        } = &event.what
            && !self.spikes.insert(shards)
        {
            return Vec::from_iter(self.spikes.take_notice());
        }
        match &event.what {
            EventKind::Step {
                step,
                skipped: Some(reason),
                ..
            } => vec![format!("skipped the update of step {step}: {reason}")],
            EventKind::Finished { state, reason, .. } if self.is_program => {
                Vec::from_iter(self.program_outcome(&event.job, state, reason))
            }
            EventKind::Finished { .. } => self.summary(event),
            EventKind::Generation {
                generation,
                world_size,
                reason,
                ..
            } => {
                let line = self.world_line(event.history, *world_size, reason);
                // The first start of a program needs no message.
                Vec::from_iter(line.filter(|_| !self.is_program || *generation > 1))
            }
            EventKind::Stalled {
                step: 1..,
                stalled_s,
                reason,
            } => {
                let command = format!("muster stacks {}{}", event.job, self.locator_options);
                Vec::from_iter(self.first_step.describe_stall(*stalled_s, reason, &command))
            }
            kind => {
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
                Vec::from_iter(describe(kind).map(|line| reasons::plain(&line)))
            }
        }
    }
}

/// Prints events as they arrive.
pub(crate) struct Reporter {
    format: OutputFormat,
    bar: StatusBar,
    formatter: EventFormatter,
}

impl Reporter {
    pub(crate) fn new(format: OutputFormat, formatter: EventFormatter) -> Self {
        let bar = if format == OutputFormat::Terminal {
            StatusBar::on_terminal()
        } else {
            StatusBar::default()
        };
        Self {
            format,
            bar,
            formatter,
        }
    }

    pub(crate) fn bar(&self) -> &StatusBar {
        &self.bar
    }
}

impl muster_local::Reporter for Reporter {
    fn end_progress(&self) {
        self.bar.hide_until(f64::INFINITY);
    }

    /// Shows what the run is doing until its first step.
    fn activity(&self, text: &str) {
        match self.format {
            OutputFormat::Terminal => self.bar.show_text(format!("{text} ...")),
            _ => self.message(text),
        }
    }

    /// Prints a message, except in JSON mode.
    fn message(&self, text: &str) {
        match self.format {
            OutputFormat::Json => {}
            OutputFormat::Terminal => self.bar.suspend(|| eprint_line(text)),
            OutputFormat::Lines => eprint_line(text),
        }
    }

    /// Stops printing progress lines, because the job's program displays its own progress.
    fn hide_progress(&mut self, has_own_validation: bool) {
        self.formatter.has_own_validation = has_own_validation;
        self.formatter.has_own_progress = true;
        self.bar.hide_until(f64::INFINITY);
    }

    /// Reports an event; `json` is its line in the event log.
    fn event(&mut self, event: &Event, json: &str) {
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
            self.bar.hide_until(0.0);
            if self.formatter.is_program {
                // Stdout is reserved for the program's output.
                lines.iter().for_each(|line| eprint_line(line));
            } else {
                print_lines(lines);
            }
            return;
        }
        lines.iter().for_each(|line| self.message(line));
        if self.format == OutputFormat::Terminal && matches!(event.what, EventKind::Step { .. }) {
            let progress = &mut self.formatter.progress;
            progress.record(event);
            self.bar
                .show_progress(event.time, progress.step, progress.total, progress.text());
        }
    }
}

/// Describes an event that needs no context in one line, or returns `None` if it is not shown.
fn describe(kind: &EventKind) -> Option<String> {
    match kind {
        EventKind::Submitted { from_step: 0, .. }
        | EventKind::Step { .. }
        | EventKind::Rank { .. }
        | EventKind::Generation { .. }
        | EventKind::Stalled { step: 1.., .. }
        | EventKind::Finished { .. } => None,
        EventKind::Submitted { from_step, .. } => Some(format!("resuming from step {from_step}")),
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
            Some(warning!(Unknowable, "spike at step {step}: {reason}"))
        }
        EventKind::Stalled {
            step: 0,
            stalled_s,
            reason,
        } => Some(warning!(
            Speed,
            "no progress for {stalled_s} s: {}",
            escape_control_chars(reason)
        )),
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
            planned: true,
        } => Some(format!("rank {rank} on {worker} stopped: {reason}")),
        EventKind::Lost {
            rank,
            worker,
            reason,
            planned: false,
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

#[cfg(test)]
mod tests;
