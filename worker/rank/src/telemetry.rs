//! A rank's OpenTelemetry output: a span for its preparation, a duration metric for every step, and
//! spans for one step per second.

use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use muster_proto::v1;
use muster_telemetry::{Attribute, Span, SpanKey, Trace, record_duration};
use v1::step_record::Record;

/// The minimum interval between steps that are exported as spans.
const SPAN_INTERVAL: Duration = Duration::from_secs(1);

/// The trace of the job submission that this process belongs to.
static TRACE: OnceLock<Trace> = OnceLock::new();

/// The id of this process and the time at which it started preparing.
static PREPARE_START: OnceLock<(u64, SystemTime)> = OnceLock::new();

/// Stores the assignment's trace and marks the start of preparation.
pub(crate) fn begin(assignment: &v1::Assignment) {
    if muster_telemetry::is_enabled()
        && let Some(trace) = Trace::from_id(&assignment.trace)
    {
        TRACE.get_or_init(|| trace);
        PREPARE_START.get_or_init(|| (assignment.process, SystemTime::now()));
    }
}

/// Exports the preparation span.
pub(crate) fn export_prepare_span() {
    if let (Some(trace), Some((process, begin))) = (TRACE.get(), PREPARE_START.get()) {
        trace.export(span(
            (SpanKey::Leaf, SpanKey::Process(*process)),
            "prepare".to_owned(),
            (*begin, SystemTime::now()),
        ));
    }
}

fn span(
    (key, parent): (SpanKey, SpanKey),
    name: String,
    (begin, end): (SystemTime, SystemTime),
) -> Span<'static> {
    Span {
        key,
        parent,
        name,
        begin,
        end,
        attributes: Vec::new(),
        error: None,
    }
}

/// Exports the step that was just applied.
pub(crate) fn export_step(record: &v1::StepRecord) {
    let (Some(key), Some(Record::Applied(step))) = (&record.key, &record.record) else {
        return;
    };
    if key.rank == 0 {
        record_duration("muster.step.duration", &key.job, step.wall_ms / 1000.0);
    }
    let Some(trace) = TRACE.get() else { return };
    static LAST: Mutex<Option<Instant>> = Mutex::new(None);
    let mut last = LAST.lock().unwrap_or_else(PoisonError::into_inner);
    if last.is_some_and(|last| last.elapsed() < SPAN_INTERVAL) {
        return;
    }
    *last = Some(Instant::now());
    drop(last);
    for span in spans(key, step, record.time) {
        trace.export(span);
    }
}

/// Returns the spans of a step and its consecutive phases.
fn spans(key: &v1::RankKey, step: &v1::StepApplied, time: f64) -> Vec<Span<'static>> {
    let ago = |ms: f64| {
        let since_epoch = (time - ms.max(0.0) / 1000.0).max(0.0);
        SystemTime::UNIX_EPOCH + Duration::try_from_secs_f64(since_epoch).unwrap_or_default()
    };
    let step_part = SpanKey::Step(key.process, step.step);
    let mut spans = vec![Span {
        attributes: vec![
            ("muster.rank", Attribute::Integer(key.rank.into())),
            ("muster.loss", Attribute::Number(step.loss)),
        ],
        ..span(
            (step_part, SpanKey::World(key.generation)),
            format!("step {}", step.step),
            (ago(step.wall_ms), ago(0.0)),
        )
    }];
    let mut end_ms = 0.0;
    for (name, ms) in [
        ("update", step.update_ms),
        ("reduce", step.reduce_ms),
        ("contribute", step.contribute_ms),
    ] {
        let times = (ago(end_ms + ms), ago(end_ms));
        spans.push(span((SpanKey::Leaf, step_part), name.to_owned(), times));
        end_ms += ms;
    }
    spans
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phase_spans_are_ordered_within_the_step_span() {
        let step = v1::StepApplied {
            step: 7,
            wall_ms: 100.0,
            contribute_ms: 60.0,
            reduce_ms: 20.0,
            update_ms: 10.0,
            ..v1::StepApplied::default()
        };
        let spans = spans(&v1::RankKey::default(), &step, 1000.0);
        let times = spans.iter().map(|span| {
            let ms = |time: SystemTime| {
                let since = time.duration_since(SystemTime::UNIX_EPOCH);
                since
                    .expect("the time is after the epoch")
                    .as_secs_f64()
                    .mul_add(1000.0, -999_900.0)
                    .round()
            };
            (span.name.as_str(), ms(span.begin), ms(span.end))
        });
        let expected = [
            ("step 7", 0.0, 100.0),
            ("update", 90.0, 100.0),
            ("reduce", 70.0, 90.0),
            ("contribute", 10.0, 70.0),
        ];
        assert_eq!(times.collect::<Vec<_>>(), expected);
    }
}
