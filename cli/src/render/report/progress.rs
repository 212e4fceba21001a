//! Tracks a run's progress and estimated time remaining, formatted to fit 80 columns.

use muster_proto::event::{Event, EventKind};

/// The weight of the newest step in the smoothed step time.
const SMOOTHING: f64 = 0.05;

/// The maximum interval in seconds between progress lines in a file.
const MAX_LINE_INTERVAL_S: f64 = 60.0;

#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    pub(super) step: u64,
    /// The number of steps, or 0 if it is unknown.
    pub(super) total: u64,
    /// `None` if the program has logged none.
    loss: Option<f64>,
    samples_per_s: f64,
    /// The smoothed step time in seconds. It leaves out the first step, which includes the warm-up.
    step_s: Option<f64>,
    num_recorded: u32,
    /// The progress (in tenths of the run) and the Unix time at which the last line was printed.
    /// Until the first line, the time is that of the first step.
    last_line: (u64, f64),
}

impl Progress {
    /// Returns the progress of a run whose first steps are not recorded.
    pub(super) fn starting_late() -> Self {
        Self {
            last_line: (u64::MAX, 0.0),
            ..Self::default()
        }
    }

    /// Records an event and returns whether a progress line is due.
    pub(super) fn record(&mut self, event: &Event) -> bool {
        let EventKind::Step {
            step,
            total_steps,
            loss,
            metrics,
            samples_per_s,
            wall_ms,
            ..
        } = &event.what
        else {
            return false;
        };
        let latest_s = wall_ms / 1000.0;
        let mean = self.step_s.unwrap_or(latest_s);
        // This is the plain mean of the first steps.
        let weight = SMOOTHING.max(1.0 / f64::from(self.num_recorded.max(1)));
        *self = Self {
            step: *step,
            total: *total_steps,
            loss: (!loss.is_nan() || metrics.contains_key("loss")).then_some(*loss),
            samples_per_s: *samples_per_s,
            step_s: (self.num_recorded > 0).then_some(mean + weight * (latest_s - mean)),
            num_recorded: self.num_recorded.saturating_add(1),
            last_line: self.last_line,
        };
        let tenth = (step * 10).checked_div(*total_steps).unwrap_or(0);
        if self.last_line.1 == 0.0 {
            self.last_line = (self.last_line.0.min(tenth), event.time);
        }
        let is_due =
            tenth > self.last_line.0 || event.time - self.last_line.1 >= MAX_LINE_INTERVAL_S;
        if is_due {
            self.last_line = (tenth, event.time);
        }
        is_due
    }

    /// Formats the progress as a standalone line.
    pub(super) fn line(&self) -> String {
        match self.total {
            0 => format!("step {}  {}", self.step, self.text()),
            total => format!("step {}/{total}  {}", self.step, self.text()),
        }
    }

    /// Formats the message next to the progress bar.
    pub(super) fn text(&self) -> String {
        let rate = self.samples_per_s;
        let decimals = if rate < 10.0 { 2 } else { 0 };
        let mut text = format!("{rate:.decimals$} samples/s");
        if let Some(loss) = self.loss {
            text = format!("loss {loss:.4}  {text}");
        }
        match self.remaining_s() {
            Some(remaining_s) => format!("{text}  {} left", format_duration(remaining_s)),
            None => text,
        }
    }

    fn remaining_s(&self) -> Option<f64> {
        let remaining_steps = self
            .total
            .checked_sub(self.step)
            .filter(|remaining_steps| *remaining_steps > 0)?;
        #[expect(clippy::cast_precision_loss, reason = "the estimate is only displayed")]
        let remaining_steps = remaining_steps as f64;
        Some(remaining_steps * self.step_s?)
    }
}

/// Formats a duration in its two largest units.
fn format_duration(seconds: f64) -> String {
    const UNITS: [(u64, &str); 4] = [(86_400, "d"), (3_600, "h"), (60, "min"), (1, "s")];
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "the cast saturates, and a duration is never negative"
    )]
    let seconds = seconds.ceil() as u64;
    let largest = UNITS.iter().position(|(unit, _)| seconds >= *unit);
    let largest = largest.unwrap_or(UNITS.len() - 1);
    let (unit, name) = UNITS[largest];
    let number = seconds / unit;
    let rest = seconds % unit;
    match UNITS.get(largest + 1) {
        Some((unit, smaller_name)) if rest >= *unit => {
            format!("{number} {name} {} {smaller_name}", rest / unit)
        }
        _ => format!("{number} {name}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(step: u64, time: f64) -> Event {
        let json = format!(
            r#"{{"time":{time},"job":"digits","history":1,"event":"step","step":{step},"loss":0.25,
            "metrics":{{}},"samples_per_s":12345.6,"learning_rate":0.1,"grad_norm":1.0,"generation":1,
            "total_steps":100000,"wall_ms":2000.0,"contribute_ms":1.0,"reduce_ms":1.0,"update_ms":1.0}}"#
        );
        serde_json::from_str(&json).unwrap()
    }

    #[test]
    fn progress_line_is_due_every_ten_percent_and_every_minute() {
        let mut progress = Progress::default();
        let due = [
            (1, 100.0),
            (2, 159.0),
            (3, 160.0),
            (4, 219.0),
            (10_000, 220.0),
            (10_001, 279.0),
        ]
        .map(|(number, time)| progress.record(&step(number, time)));
        assert_eq!(due, [false, false, true, false, true, false]);
        assert_eq!(
            progress.line(),
            "step 10001/100000  loss 0.2500  12346 samples/s  2 d 1 h left"
        );
        assert!(progress.line().len() < 80);
    }

    #[test]
    fn late_start_adds_no_progress_line() {
        let mut progress = Progress::starting_late();
        let due = [33_000, 39_999, 40_000].map(|number| progress.record(&step(number, 1.0)));
        assert_eq!(due, [false, false, true]);
    }

    #[test]
    fn duration_uses_its_two_largest_units() {
        let durations = [0.2, 59.0, 60.0, 119.5, 3_600.0, 90_061.0].map(format_duration);
        assert_eq!(
            durations,
            ["1 s", "59 s", "1 min", "2 min", "1 h", "1 d 1 h"]
        );
    }
}
