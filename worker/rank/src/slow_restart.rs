//! Keeps the time that a program takes to restart from being reported as a slow step.

use std::time::Duration;

use muster_program::attached::LastRestart;
use muster_proto::v1;

/// Corrects the report of a long activity for a restart during it. Returns `None` if neither the
/// restart nor the activity since then has lasted for `threshold`.
pub(crate) fn correct_report(
    mut busy: v1::Busy,
    restart: Option<LastRestart>,
    threshold: Duration,
) -> Option<v1::Busy> {
    let elapsed = match restart {
        None => return Some(busy),
        Some(LastRestart::Running(elapsed)) => {
            "has been restarting its program".clone_into(&mut busy.activity);
            busy.is_waiting = false;
            elapsed
        }
        Some(LastRestart::Ended(elapsed)) => elapsed,
    };
    let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
    busy.duration_ms = busy.duration_ms.min(elapsed_ms);
    (elapsed >= threshold).then_some(busy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restart_does_not_count_as_the_activity_that_it_interrupts() {
        const UPDATING: &str = "has been updating the parameters";
        let report = |activity: &str, seconds: u64| v1::Busy {
            activity: activity.to_owned(),
            duration_ms: seconds * 1000,
            ..v1::Busy::default()
        };
        let running = |seconds| Some(LastRestart::Running(Duration::from_secs(seconds)));
        let ended = |seconds| Some(LastRestart::Ended(Duration::from_secs(seconds)));
        let restarting = report("has been restarting its program", 25);
        for (restart, expected) in [
            (None, Some(report(UPDATING, 30))),
            (running(3), None),
            (running(25), Some(restarting)),
            (ended(3), None),
            (ended(12), Some(report(UPDATING, 12))),
            (ended(500), Some(report(UPDATING, 30))),
        ] {
            let actual = correct_report(report(UPDATING, 30), restart, Duration::from_secs(10));
            assert_eq!(actual, expected, "{restart:?}");
        }
    }
}
