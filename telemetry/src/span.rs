//! One submission of a job as a trace: every process that has a part in it tells its own spans.

use std::time::SystemTime;

use opentelemetry::trace::{
    SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState,
};
use opentelemetry::{InstrumentationScope, KeyValue, Value};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks, SpanProcessor as _};

use crate::PROCESS;

/// One submission of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trace([u8; 16]);

/// What a span stands for. Those with a name are known to all processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// The whole submission.
    Job,
    /// One of its worlds, by generation.
    World(u64),
    /// One of its processes, by number.
    Process(u64),
    /// A step of one process: the process's number, and the step.
    Step(u64, u64),
    /// Anything that has no parts.
    Leaf,
}

/// What else is known of a span.
#[derive(Clone, Debug, PartialEq)]
pub enum Attribute {
    /// A text.
    Text(String),
    /// A number.
    Number(f64),
    /// A whole number.
    Whole(u64),
}

impl From<Attribute> for Value {
    fn from(attribute: Attribute) -> Self {
        match attribute {
            Attribute::Text(text) => text.into(),
            Attribute::Number(number) => number.into(),
            Attribute::Whole(whole) => i64::try_from(whole).unwrap_or(i64::MAX).into(),
        }
    }
}

/// Something that took time.
#[derive(Clone, Debug)]
pub struct Span<'a> {
    /// What it is.
    pub part: Part,
    /// What it is a part of; of a job itself, nothing.
    pub within: Part,
    /// Its name for people.
    pub name: String,
    /// When it began.
    pub begin: SystemTime,
    /// When it ended.
    pub end: SystemTime,
    /// What else is known of it.
    pub attributes: Vec<(&'static str, Attribute)>,
    /// Why it failed, where it did.
    pub failed: Option<&'a str>,
}

impl Trace {
    /// The trace with this id; `None` where it is none, as in what an older build says.
    #[must_use]
    pub fn of(id: &[u8]) -> Option<Self> {
        id.try_into().ok().map(Self)
    }

    fn id_of(&self, part: Part) -> SpanId {
        let (kind, one, other) = match part {
            Part::Job => (0, 0, 0),
            Part::World(generation) => (1, generation, 0),
            Part::Process(process) => (2, process, 0),
            Part::Step(process, step) => (3, process, step),
            Part::Leaf => return random_id(),
        };
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.0).update(&[kind]);
        hasher
            .update(&one.to_le_bytes())
            .update(&other.to_le_bytes());
        let mut id = [0; 8];
        hasher.finalize_xof().fill(&mut id);
        SpanId::from_bytes(id)
    }

    /// Tells the collector of a span, if there is one; waits for nothing.
    pub fn tell(&self, span: Span<'_>) {
        let Some(spans) = PROCESS.get().and_then(|process| process.spans.as_ref()) else {
            return;
        };
        spans.on_end(self.data(span));
    }

    fn data(&self, span: Span<'_>) -> SpanData {
        let context = SpanContext::new(
            TraceId::from_bytes(self.0),
            self.id_of(span.part),
            TraceFlags::SAMPLED,
            false,
            TraceState::default(),
        );
        let parent = match span.part {
            Part::Job => SpanId::INVALID,
            _ => self.id_of(span.within),
        };
        let attributes = span.attributes.into_iter();
        SpanData {
            span_context: context,
            parent_span_id: parent,
            parent_span_is_remote: true,
            span_kind: SpanKind::Internal,
            name: span.name.into(),
            start_time: span.begin,
            end_time: span.end.max(span.begin),
            attributes: attributes
                .map(|(key, value)| KeyValue::new(key, value))
                .collect(),
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: span
                .failed
                .map_or(Status::Unset, |why| Status::error(why.to_owned())),
            instrumentation_scope: InstrumentationScope::builder("muster").build(),
        }
    }
}

/// An id that no other span has, by far enough.
fn random_id() -> SpanId {
    use opentelemetry_sdk::trace::{IdGenerator as _, RandomIdGenerator};
    RandomIdGenerator::default().new_span_id()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processes_that_never_spoke_agree_on_what_is_a_part_of_what() {
        let span = |part, within| Span {
            part,
            within,
            name: String::new(),
            begin: SystemTime::UNIX_EPOCH,
            end: SystemTime::UNIX_EPOCH,
            attributes: Vec::new(),
            failed: None,
        };
        let (coordinator, rank) = (Trace([7; 16]), Trace::of(&[7; 16]).unwrap());
        let world = coordinator.data(span(Part::World(3), Part::Job));
        let step = rank.data(span(Part::Step(1, 9), Part::World(3)));
        assert_eq!(step.parent_span_id, world.span_context.span_id());
        assert_eq!(step.span_context.trace_id(), world.span_context.trace_id());
        let job = coordinator.data(span(Part::Job, Part::Job));
        assert_eq!(job.parent_span_id, SpanId::INVALID);
        assert_eq!(world.parent_span_id, job.span_context.span_id());
        let other = Trace([8; 16]).data(span(Part::World(3), Part::Job));
        assert_ne!(other.span_context.span_id(), world.span_context.span_id());
        assert_eq!(Trace::of(&[]), None);
    }
}
