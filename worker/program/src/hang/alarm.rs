//! The job's policy for hangs, and the decision when to warn about one and when to restart.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::time::Duration;

use muster_cluster::quantity::parse_duration_ms;

use super::diagnosis::Hang;

const WARN_AFTER_MS: u64 = 60_000;

/// The shortest timeout. The probe needs most of this time to identify a wait.
const MIN_TIMEOUT_MS: u64 = 10_000;

/// A warning is repeated for the same line only if the wait is this many times as long. An
/// evaluation on one rank in every epoch is thus reported once.
const REPEAT_FACTOR: u64 = 3;

/// The value of `program.hang_timeout`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HangPolicy {
    /// The script is not observed.
    Off,
    /// A hang is only reported.
    #[default]
    Warn,
    /// A hang that lasts for this many milliseconds also restarts the script.
    RestartAfterMs(u64),
}

impl HangPolicy {
    /// Returns the least time that the ranks of a `muster.Run` program wait for each other.
    #[must_use]
    pub fn hang_limit(self) -> Duration {
        match self {
            Self::Off => Duration::from_hours(365 * 24),
            // This is the default `ddp_timeout` of Transformers, and Lightning's default timeout.
            Self::Warn => Duration::from_mins(30),
            Self::RestartAfterMs(ms) => Duration::from_millis(ms),
        }
    }
}

impl FromStr for HangPolicy {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match (text, parse_duration_ms(text)) {
            ("off", _) => Ok(Self::Off),
            (_, Ok(ms)) if ms >= MIN_TIMEOUT_MS => Ok(Self::RestartAfterMs(ms)),
            _ => Err("expected a duration of at least 10s, such as \"5m\", or \"off\""),
        }
    }
}

/// The response to a hang that is long enough to appear in the job's status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Response {
    /// Whether to publish an event.
    pub warns: bool,
    /// Whether to restart the script.
    pub restarts: bool,
}

/// Applies a [`HangPolicy`] during one run of a script.
#[derive(Debug)]
pub struct Alarm {
    timeout_ms: Option<u64>,
    /// The duration in the latest warning about each blocking rank and waiting line.
    warned_ms: BTreeMap<(u32, Option<String>), u64>,
}

impl Alarm {
    /// Creates an alarm that has not warned yet.
    #[must_use]
    pub fn new(policy: HangPolicy) -> Self {
        Self {
            timeout_ms: match policy {
                HangPolicy::RestartAfterMs(ms) => Some(ms),
                HangPolicy::Off | HangPolicy::Warn => None,
            },
            warned_ms: BTreeMap::new(),
        }
    }

    /// Returns the response to the current diagnosis, or `None` if it is too early for one.
    pub fn respond(&mut self, hang: &Hang) -> Option<Response> {
        let restarts = hang.is_blocked && self.timeout_ms.is_some_and(|ms| hang.duration_ms >= ms);
        if !restarts && hang.duration_ms < WARN_AFTER_MS {
            return None;
        }
        let warned_ms = self
            .warned_ms
            .entry((hang.rank, hang.location.clone()))
            .or_default();
        let warns = hang.duration_ms >= warned_ms.saturating_mul(REPEAT_FACTOR);
        if warns {
            *warned_ms = hang.duration_ms;
        }
        Some(Response { warns, restarts })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds of the warnings and of the restart, for a hang of ten minutes.
    fn run(alarm: &mut Alarm, location: &str, is_blocked: bool) -> (Vec<u64>, Option<u64>) {
        let mut warnings = Vec::new();
        let restart = (0..600).find(|seconds| {
            let response = alarm.respond(&Hang {
                rank: 0,
                duration_ms: seconds * 1000,
                reason: String::new(),
                is_blocked,
                location: Some(location.to_owned()),
            });
            if response.is_some_and(|response| response.warns) {
                warnings.push(*seconds);
            }
            response.is_some_and(|response| response.restarts)
        });
        (warnings, restart)
    }

    #[test]
    fn default_warns_at_growing_intervals_for_each_line() {
        let mut alarm = Alarm::new(HangPolicy::default());
        assert_eq!(run(&mut alarm, "a", true), (vec![60, 180, 540], None));
        assert_eq!(run(&mut alarm, "a", true), (vec![], None));
        assert_eq!(run(&mut alarm, "b", true), (vec![60, 180, 540], None));
    }

    #[test]
    fn timeout_restarts_only_a_blocked_script() {
        let alarm = |text: &str| Alarm::new(text.parse().unwrap());
        assert_eq!(run(&mut alarm("5m"), "a", true), (vec![60, 180], Some(300)));
        assert_eq!(run(&mut alarm("10s"), "a", true), (vec![10], Some(10)));
        assert_eq!(
            run(&mut alarm("10s"), "a", false),
            (vec![60, 180, 540], None)
        );
    }

    #[test]
    fn timeout_needs_a_unit_and_a_minimum() {
        assert_eq!("off".parse(), Ok(HangPolicy::Off));
        for text in ["300", "9s", "", "never"] {
            assert!(text.parse::<HangPolicy>().is_err(), "{text}");
        }
    }
}
