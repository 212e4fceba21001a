//! Exports each job submission as an OpenTelemetry trace. The leader emits spans as events are
//! applied. Spans are derived from the replicated state, so a new leader continues the same trace.

use std::time::{Duration, SystemTime};

use muster_coordinator_core::Coordinator;
use muster_proto::event::{Event, What};
use muster_proto::v1::{JobView, LedgerView};
use muster_telemetry::{Attribute, Part, Span, Trace};

/// Exports the spans that an event completes.
pub(crate) fn export(coordinator: &Coordinator, event: &Event) {
    if !muster_telemetry::is_on() || matches!(event.what, What::Step { .. } | What::Rank { .. }) {
        return;
    }
    let Some(job) = coordinator.job_view(&event.job) else {
        return;
    };
    if let Some(trace) = Trace::of(&coordinator.trace_of(&job)) {
        for span in spans(event, &job) {
            trace.export(span);
        }
    }
}

fn at(ms: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(ms)
}

/// Returns the spans that an event of this job completes.
fn spans<'a>(event: &'a Event, job: &JobView) -> Vec<Span<'a>> {
    let now = at((event.time * 1000.0).round().max(0.0) as u64);
    let submitted = at(job.submitted_ms);
    let worlds = job.ledger.iter();
    let worlds: Vec<&LedgerView> = worlds
        .filter(|world| world.stamp_ms >= job.submitted_ms)
        .collect();
    let moment = |name: String, within: Part| Span {
        part: Part::Leaf,
        within,
        name,
        begin: now,
        end: now,
        attributes: Vec::new(),
        failed: None,
    };
    let present = worlds
        .last()
        .map_or(Part::Job, |world| Part::World(world.generation));
    let ended = |world: &LedgerView| Span {
        part: Part::World(world.generation),
        within: Part::Job,
        name: format!("world {}", world.generation),
        begin: at(world.stamp_ms),
        end: now,
        attributes: vec![
            ("muster.ranks", Attribute::Integer(world.world_size.into())),
            ("muster.first_step", Attribute::Integer(world.first_step)),
            ("muster.reason", Attribute::Text(world.reason.clone())),
        ],
        failed: None,
    };
    match &event.what {
        What::Generation { generation, .. } => {
            let before = worlds
                .iter()
                .rev()
                .find(|world| world.generation < *generation);
            vec![before.map_or_else(
                || Span {
                    begin: submitted,
                    ..moment("queued".to_owned(), Part::Job)
                },
                |world| ended(world),
            )]
        }
        What::Checkpoint { step, bytes, .. } => vec![Span {
            attributes: vec![("muster.bytes", Attribute::Integer(*bytes))],
            ..moment(format!("checkpoint of step {step} committed"), present)
        }],
        What::Lost { rank, reason, .. } => vec![Span {
            failed: Some(reason),
            ..moment(format!("rank {rank} is lost"), present)
        }],
        What::Partition { name, .. } => vec![moment(format!("partition: {name}"), present)],
        What::Damaged { reason, .. }
        | What::Unwritten { reason, .. }
        | What::Distrusted { reason, .. } => {
            vec![Span {
                failed: Some(reason),
                ..moment("fault".to_owned(), present)
            }]
        }
        What::Finished {
            state,
            reason,
            step,
            goodput,
            ..
        } => {
            let whole = Span {
                part: Part::Job,
                begin: submitted,
                attributes: vec![
                    ("muster.state", Attribute::Text(state.clone())),
                    ("muster.step", Attribute::Integer(*step)),
                    ("muster.goodput", Attribute::Number(*goodput)),
                    ("muster.owner", Attribute::Text(job.owner.clone())),
                ],
                failed: (state == "failed").then_some(reason),
                ..moment(format!("job {}", event.job), Part::Job)
            };
            worlds
                .last()
                .map(|world| ended(world))
                .into_iter()
                .chain([whole])
                .collect()
        }
        What::Submitted { .. } | What::Step { .. } | What::Evaluated { .. } | What::Rank { .. } => {
            Vec::new()
        }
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
        let spans_at = |time: f64, what: &str| {
            let text = format!(r#"{{"time":{time},"job":"digits","history":1,{what}}}"#);
            let event: Event = serde_json::from_str(&text).expect("the event is valid JSON");
            let millis = |time: SystemTime| {
                let since = time.duration_since(SystemTime::UNIX_EPOCH);
                since.expect("the time is after the Unix epoch").as_millis()
            };
            let spans = spans(&event, &job).into_iter();
            let timed = spans.map(|span| (span.name, millis(span.begin), millis(span.end)));
            timed.collect::<Vec<_>>()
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
