//! Deliberate bugs that the simulator must detect, inserted between a worker's stream and the
//! coordinator state machine. The history id increases each time a job is rolled back to a
//! checkpoint.

use muster_proto::v1;
use v1::from_worker::Message as From;
use v1::rank_report::Report;

use crate::env::{DelayedReport, Env, PlantedBug};
use crate::net::{SECOND, StreamId, Time};

/// How long a report is withheld, unless the job rolls back first.
const REPORT_DELAY: Time = SECOND;

/// Returns the messages to pass to the state machine when `message` arrives.
///
/// With [`PlantedBug::IgnoreHistory`], the file reports of every second checkpoint are delayed. If
/// the job rolls back in the meantime, the reports are relabelled with the new history.
pub(super) fn delay(message: From, stream: StreamId, env: &mut Env) -> Vec<From> {
    if env.bug != PlantedBug::IgnoreHistory {
        return vec![message];
    }
    let mut messages = Vec::new();
    let current_key = match &message {
        From::Report(report) => report.key.clone(),
        _ => None,
    };
    let now = env.net.now;
    env.delayed_reports.retain_mut(|delayed| {
        let history = |key: &v1::RankKey| key.history;
        let is_old = delayed.report.key.as_ref().map(history) < current_key.as_ref().map(history);
        if is_old {
            delayed.report.key.clone_from(&current_key);
        }
        let is_due = is_old || delayed.stream == stream && now > delayed.since + REPORT_DELAY;
        if is_due {
            messages.push(From::Report(delayed.report.clone()));
        }
        !is_due
    });
    match message {
        From::Report(report) if should_delay(&report) => {
            let since = env.net.now;
            env.delayed_reports.push(DelayedReport {
                report,
                stream,
                since,
            });
        }
        message => messages.push(message),
    }
    messages
}

fn should_delay(report: &v1::RankReport) -> bool {
    matches!(&report.report, Some(Report::CheckpointPart(part)) if part.step.is_multiple_of(12))
}
