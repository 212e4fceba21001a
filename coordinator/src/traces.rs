//! Exports each job submission as an OpenTelemetry trace, with a span for each world (the job's
//! process group at one time).
//!
//! The leader emits spans as events are applied. Spans are derived from the job's ledger, the
//! replicated list of its worlds by generation number, so a new leader continues the same trace.

use std::time::{Duration, SystemTime};

use muster_coordinator_core::Coordinator;
use muster_proto::JobState;
use muster_proto::event::{Event, EventKind};
use muster_proto::v1::{JobView, LedgerView};
use muster_telemetry::{Attribute, Span, SpanKey, Trace};

/// Exports the spans that an event completes.
pub(crate) fn export(coordinator: &Coordinator, event: &Event) {
    if !muster_telemetry::is_enabled()
        || matches!(event.what, EventKind::Step { .. } | EventKind::Rank { .. })
    {
        return;
    }
    let Some(job) = coordinator.view().job_view(&event.job) else {
        return;
    };
    if let Some(trace) = Trace::from_id(&coordinator.replicated().job_trace_id(&job)) {
        for span in spans(event, &job) {
            trace.export(span);
        }
    }
}

fn ms_to_time(ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(ms)
}

/// Returns the spans that an event of this job completes.
fn spans<'a>(event: &'a Event, job: &JobView) -> Vec<Span<'a>> {
    let now = ms_to_time((event.time * 1000.0).round().max(0.0) as u64);
    let submitted = ms_to_time(job.submitted_ms);
    let worlds = job.ledger.iter();
    let worlds: Vec<&LedgerView> = worlds
        .filter(|world| world.stamp_ms >= job.submitted_ms)
        .collect();
    let instant_span = |name: String, parent: SpanKey| Span {
        key: SpanKey::Leaf,
        parent,
        name,
        begin: now,
        end: now,
        attributes: Vec::new(),
        error: None,
    };
    let current_parent = worlds
        .last()
        .map_or(SpanKey::Job, |world| SpanKey::World(world.generation));
    match &event.what {
        EventKind::Generation { generation, .. } => {
            let previous = worlds
                .iter()
                .rev()
                .find(|world| world.generation < *generation);
            vec![previous.map_or_else(
                || Span {
                    begin: submitted,
                    ..instant_span("queued".to_owned(), SpanKey::Job)
                },
                |world| world_span(world, now),
            )]
        }
        EventKind::Checkpoint { step, bytes, .. } => vec![Span {
            attributes: vec![("muster.bytes", Attribute::Integer(*bytes))],
            ..instant_span(
                format!("checkpoint of step {step} committed"),
                current_parent,
            )
        }],
        EventKind::Lost { rank, reason, .. } => vec![Span {
            error: Some(reason),
            ..instant_span(format!("rank {rank} is lost"), current_parent)
        }],
        EventKind::Partition { name, .. } => {
            vec![instant_span(format!("partition: {name}"), current_parent)]
        }
        EventKind::Spike { step, .. } => {
            vec![instant_span(
                format!("spike at step {step}"),
                current_parent,
            )]
        }
        EventKind::Suspended { reason, .. } => vec![instant_span(reason.clone(), current_parent)],
        EventKind::Damaged { reason, .. }
        | EventKind::Unwritten { reason, .. }
        | EventKind::Stalled { reason, .. }
        | EventKind::Distrusted { reason, .. } => {
            vec![Span {
                error: Some(reason),
                ..instant_span("fault".to_owned(), current_parent)
            }]
        }
        EventKind::Finished {
            state,
            reason,
            step,
            goodput,
            ..
        } => {
            let job_span = Span {
                key: SpanKey::Job,
                begin: submitted,
                attributes: vec![
                    ("muster.state", Attribute::Text(state.clone())),
                    ("muster.step", Attribute::Integer(*step)),
                    ("muster.goodput", Attribute::Number(*goodput)),
                    ("muster.owner", Attribute::Text(job.owner.clone())),
                ],
                error: (*state == JobState::Failed).then_some(reason),
                ..instant_span(format!("job {}", event.job), SpanKey::Job)
            };
            worlds
                .last()
                .map(|world| world_span(world, now))
                .into_iter()
                .chain([job_span])
                .collect()
        }
        EventKind::Submitted { .. }
        | EventKind::Step { .. }
        | EventKind::Evaluated { .. }
        | EventKind::Rank { .. } => Vec::new(),
    }
}

/// Returns the span of a world that has ended.
fn world_span(world: &LedgerView, end: SystemTime) -> Span<'static> {
    Span {
        key: SpanKey::World(world.generation),
        parent: SpanKey::Job,
        name: format!("world {}", world.generation),
        begin: ms_to_time(world.stamp_ms),
        end,
        attributes: vec![
            ("muster.ranks", Attribute::Integer(world.world_size.into())),
            ("muster.first_step", Attribute::Integer(world.first_step)),
            ("muster.reason", Attribute::Text(world.reason.clone())),
        ],
        error: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_has_queue_world_and_job_spans() {
        let world = |generation: u64, stamp_ms: u64| LedgerView {
            generation,
            stamp_ms,
            ..LedgerView::default()
        };
        let job = JobView {
            submitted_ms: 1000,
            // The first world belongs to an earlier submission.
            ledger: vec![world(1, 500), world(2, 1500), world(3, 4000)],
            ..JobView::default()
        };
        let spans_at = |time: f64, fields: &str| {
            let text = format!(r#"{{"time":{time},"job":"digits","history":1,{fields}}}"#);
            let event: Event = serde_json::from_str(&text).expect("the event is valid JSON");
            let millis = |time: SystemTime| {
                let since = time.duration_since(SystemTime::UNIX_EPOCH);
                since.expect("the time is after the Unix epoch").as_millis()
            };
            let spans = spans(&event, &job).into_iter();
            let intervals = spans.map(|span| (span.name, millis(span.begin), millis(span.end)));
            intervals.collect::<Vec<_>>()
        };
        let generation = |number: u64| {
            format!(
                r#""event":"generation","generation":{number},"world_size":2,"from_step":0,"reason":"""#
            )
        };
        assert_eq!(
            spans_at(1.5, &generation(2)),
            [("queued".to_owned(), 1000, 1500)]
        );
        assert_eq!(
            spans_at(4.0, &generation(3)),
            [("world 2".to_owned(), 1500, 4000)]
        );
        let finished = r#""event":"finished","state":"completed","step":9,"steps_run":9,"arena_hash":"",
            "optimizer_hash":"","trace":"","metrics":{},"goodput":1,"wall_s":8,"reason":"","path":"""#;
        let last = [
            ("world 3".to_owned(), 4000, 9000),
            ("job digits".to_owned(), 1000, 9000),
        ];
        assert_eq!(spans_at(9.0, finished), last);
    }
}
