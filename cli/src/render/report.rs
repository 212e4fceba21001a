//! Reports a run's events: as a progress bar on a terminal, a few lines in a file, JSON for
//! scripts. JSON and the summary go to standard output, all else to standard error.

mod learning_check;
mod progress;

use std::collections::BTreeMap;
use std::io::IsTerminal as _;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use muster_proto::event::{Event, What};

use self::learning_check::LearningCheck;
use self::progress::Progress;
use crate::render::output::{eprint_line, print_lines};
use crate::render::show::{self, short};

/// How events are reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OutputFormat {
    Json,
    /// A progress bar, with remarks above it.
    Terminal,
    /// Lines alone, for files and terminals without a cursor.
    Lines,
}

impl OutputFormat {
    /// The format that suits standard error. A terminal that cannot move its cursor is treated as a
    /// file.
    pub(crate) fn for_people() -> Self {
        let name = std::env::var_os("TERM").unwrap_or_default();
        let has_cursor = !name.is_empty() && name != "dumb";
        match has_cursor && std::io::stderr().is_terminal() {
            true => Self::Terminal,
            false => Self::Lines,
        }
    }
}

/// Turns a run's events into lines for people. Knows nothing of progress bars and streams.
#[derive(Clone, Debug, Default)]
pub(crate) struct EventFormatter {
    progress: Progress,
    learning: LearningCheck,
    /// Ranks lost since the job was submitted.
    num_lost: u64,
    /// The step of the newest evaluation.
    evaluated: Option<u64>,
    /// Whether its ranks run a program.
    is_program: bool,
    /// Of a job that is evaluated all the time: when that was last told, in seconds. Its checkpoints are not told.
    evaluation_told: Option<f64>,
}

impl EventFormatter {
    /// For a job whose model tells so many classes apart; 0 where that is not known.
    pub(crate) fn with_classes(num_classes: u32) -> Self {
        Self {
            learning: LearningCheck::with_classes(num_classes),
            ..Self::default()
        }
    }

    /// For a job that runs a program, which has no steps that Muster knows of.
    pub(crate) fn of_program() -> Self {
        Self {
            is_program: true,
            ..Self::default()
        }
    }

    /// Tells one evaluation a second, if `is_sparing`.
    pub(crate) fn sparing(self, is_sparing: bool) -> Self {
        Self {
            evaluation_told: is_sparing.then_some(0.0),
            ..self
        }
    }

    /// The lines for an event, with those on the run's progress; mostly none or one.
    pub(crate) fn lines(&mut self, event: &Event) -> Vec<String> {
        let is_due = self.progress.take(event);
        let mut lines = self.remarks(event);
        if is_due {
            lines.push(self.progress.line());
        }
        lines
    }

    /// The lines for an event, without the run's progress.
    fn remarks(&mut self, event: &Event) -> Vec<String> {
        self.learning.take(&event.what);
        if let What::Submitted { .. } = event.what {
            // The progress before belongs to another submission, which may have come further.
            self.progress = Progress::default();
            self.num_lost = 0;
        }
        match &event.what {
            What::Step {
                step,
                skipped: Some(why),
                ..
            } => vec![format!("step {step} made no update: {why}")],
            What::Finished { state, reason, .. } if self.is_program => {
                let why = if reason.is_empty() { "" } else { ": " };
                vec![format!("{} {state}{why}{reason}", event.job)]
            }
            What::Finished { .. } => self.summary(event),
            // The first world of a program is what was asked for.
            What::Generation { reason, .. } if self.is_program => match reason.as_str() {
                "first world" => Vec::new(),
                reason => vec![format!("starts again: {reason}")],
            },
            what => {
                self.num_lost += u64::from(matches!(what, What::Lost { .. }));
                if let What::Evaluated { step, .. } = what {
                    self.evaluated = Some(*step);
                }
                match (what, &mut self.evaluation_told) {
                    (What::Evaluated { .. }, Some(told)) if event.time >= *told + 1.0 => {
                        *told = event.time;
                    }
                    (What::Evaluated { .. } | What::Checkpoint { .. }, Some(_)) => {
                        return Vec::new();
                    }
                    _ => {}
                }
                describe(what).into_iter().collect()
            }
        }
    }
}

/// Prints events as they come.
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
        // The bar takes the rest of the line beside the message.
        let style = ProgressStyle::with_template("{wide_bar} {pos}/{len}  {msg}");
        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()));
        Self {
            format,
            bar,
            formatter,
        }
    }

    /// Prints a remark for people; JSON leaves it out.
    pub(crate) fn say(&self, text: &str) {
        match self.format {
            OutputFormat::Json => {}
            OutputFormat::Terminal => self.bar.suspend(|| eprint_line(text)),
            OutputFormat::Lines => eprint_line(text),
        }
    }

    /// Reports an event; `json` is its line in the event log.
    pub(crate) fn event(&mut self, event: &Event, json: &str) {
        let lines = match self.format {
            OutputFormat::Json => {
                // A reader that went away is no reason to stop training.
                print_lines([json.to_owned()]);
                return;
            }
            OutputFormat::Lines => self.formatter.lines(event),
            OutputFormat::Terminal => self.formatter.remarks(event),
        };
        if let What::Finished { .. } = event.what {
            self.bar.finish_and_clear();
            if self.formatter.is_program {
                // Standard output is the program's.
                lines.iter().for_each(|line| eprint_line(line));
            } else {
                print_lines(lines);
            }
            return;
        }
        lines.iter().for_each(|line| self.say(line));
        if self.format == OutputFormat::Terminal && matches!(event.what, What::Step { .. }) {
            let progress = &mut self.formatter.progress;
            progress.take(event);
            self.bar.set_length(progress.total);
            self.bar.set_position(progress.step);
            self.bar.set_message(progress.text());
        }
    }
}

/// An event in one line, if people want to know of it.
fn describe(what: &What) -> Option<String> {
    match what {
        What::Submitted { from_step: 0, .. }
        | What::Step { .. }
        | What::Rank { .. }
        | What::Finished { .. } => None,
        What::Submitted { from_step, .. } => Some(format!("goes on from step {from_step}")),
        What::Generation {
            generation,
            world_size,
            from_step,
            reason,
            ..
        } => {
            let ranks = if *world_size == 1 { "rank" } else { "ranks" };
            Some(format!(
                "world {generation}: {world_size} {ranks} from step {from_step} ({reason})"
            ))
        }
        What::Partition { name, reason, .. } => Some(format!("partition: {name} ({reason})")),
        // A program evaluates by itself.
        What::Evaluated { metrics, .. } if metrics.is_empty() => None,
        What::Evaluated { step, metrics } => {
            Some(format!("step {step}: held-out {}", numbers(metrics)))
        }
        What::Checkpoint { step, .. } => Some(format!("step {step}: checkpoint")),
        What::Damaged { step, reason } => Some(format!(
            "the checkpoint of step {step} is damaged: {reason}"
        )),
        What::Unwritten {
            step,
            rank,
            worker,
            reason,
            ..
        } => Some(format!(
            "step {step}: no checkpoint, since rank {rank} on {worker} cannot write its files: {reason}"
        )),
        What::Distrusted { worker, reason } => {
            Some(format!("worker {worker} is used no more: {reason}"))
        }
        What::Lost {
            rank,
            worker,
            reason,
        } => Some(format!("rank {rank} on {worker} is lost: {reason}")),
    }
}

fn numbers(metrics: &BTreeMap<String, f64>) -> String {
    let number = |(name, value): (&String, &f64)| match name.as_str() {
        "accuracy" => format!("{name} {:.2} %", value * 100.0),
        _ => format!("{name} {value:.4}"),
    };
    metrics.iter().map(number).collect::<Vec<_>>().join(", ")
}

impl EventFormatter {
    /// The end of a run in a few lines.
    fn summary(&self, event: &Event) -> Vec<String> {
        let What::Finished {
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
        let why = if reason.is_empty() {
            String::new()
        } else {
            format!(": {reason}")
        };
        // A run that failed was mostly some steps behind the state that is left of it.
        let reached = self.progress.step.max(*step);
        let mut lines = vec![format!("{} {state} at step {reached}{why}", event.job)];
        let (mut metrics, mut best) = (metrics.clone(), BTreeMap::new());
        let best_step = metrics.remove("best_step");
        for name in ["accuracy", "loss"]
            .into_iter()
            .filter(|_| best_step.is_some())
        {
            best.extend(
                metrics
                    .remove(&format!("best_{name}"))
                    .map(|value| (name.to_owned(), value)),
            );
        }
        if !metrics.is_empty() {
            // A run that is interrupted was mostly evaluated some steps before.
            let of = self.evaluated.filter(|evaluated| *evaluated != reached);
            let of = of.map_or_else(String::new, |step| format!(", at step {step}"));
            lines.push(format!("held-out    {}{of}", numbers(&metrics)));
        }
        if let Some(step) = best_step {
            lines.push(format!("best        {}, at step {step}", numbers(&best)));
            metrics = best;
        }
        if state == "completed"
            && let Some(problem) = self.learning.problem(&metrics)
        {
            lines.push(format!("learned     {problem}"));
        }
        #[expect(clippy::cast_precision_loss, reason = "a rate for people")]
        let rate = *steps_run as f64 / wall_s.max(f64::MIN_POSITIVE);
        let lost = match self.num_lost {
            0 => String::new(),
            1 => ", 1 rank was lost".to_owned(),
            num => format!(", {num} ranks were lost"),
        };
        lines.push(format!("time        {wall_s:.1} s, {steps_run} steps run, {rate:.0} steps/s, goodput {goodput:.2}{lost}"));
        if rank_time.total_s() > 0.0 {
            lines.push(format!("rank time   {}", show::rank_time(rank_time)));
        }
        match steps_skipped {
            0 => {}
            1 => lines.push("skipped     1 step, whose gradient was not finite".to_owned()),
            num => lines.push(format!(
                "skipped     {num} steps, whose gradients were not finite"
            )),
        }
        if !peak_memory_bytes.is_empty() {
            lines.push(format!("memory      {}", peak_memory(peak_memory_bytes)));
        }
        if !arena_hash.is_empty() {
            lines.push(format!(
                "bits        parameters {}, samples {}",
                short(arena_hash),
                short(trace)
            ));
        }
        match (path.is_empty(), reached == *step) {
            (false, true) => lines.push(format!("checkpoint  {path}")),
            (false, false) => lines.push(format!("checkpoint  {path}, of step {step}")),
            (true, false) => {
                lines.push("checkpoint  none: it begins anew when it is run again".to_owned());
            }
            (true, true) => {}
        }
        if state == "interrupted" {
            lines.push("the same command goes on from here".to_owned());
        }
        lines
    }
}

/// The peak memory of each rank in words; of many ranks, the range.
fn peak_memory(bytes: &[u64]) -> String {
    const MAX_NAMED: usize = 8;
    let mib = |bytes: &u64| (bytes >> 20).to_string();
    match (bytes.iter().min(), bytes.iter().max()) {
        (Some(least), Some(most)) if bytes.len() > MAX_NAMED => {
            let (num, least, most) = (bytes.len(), mib(least), mib(most));
            format!("at most {least} to {most} MiB on each of {num} ranks")
        }
        _ => {
            let all: Vec<String> = bytes.iter().map(mib).collect();
            format!("at most {} MiB, by rank", all.join(", "))
        }
    }
}

#[cfg(test)]
mod tests;
