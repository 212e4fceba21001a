//! Traces and spans. Each submission of a job is one trace, to which every participating process
//! exports spans.

use std::time::SystemTime;

use opentelemetry::trace::{
    SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState,
};
use opentelemetry::{InstrumentationScope, KeyValue, Value};
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanLinks, SpanProcessor as _};

use crate::PIPELINES;

/// The trace of one job submission.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trace([u8; 16]);

/// The entity that a span represents. Every process derives the same span id from the same key. The
/// exception is `Leaf`, whose id is random.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpanKey {
    /// The whole submission.
    Job,
    /// A world of the job, identified by its generation number.
    World(u64),
    /// A process of the job, identified by its number.
    Process(u64),
    /// One step of one process: the process number and the step.
    Step(u64, u64),
    /// A span without children, which gets a random id.
    Leaf,
}

/// The value of a span attribute.
#[derive(Clone, Debug, PartialEq)]
pub enum Attribute {
    /// A string.
    Text(String),
    /// A floating-point number.
    Number(f64),
    /// An unsigned integer.
    Integer(u64),
}

impl From<Attribute> for Value {
    fn from(attribute: Attribute) -> Self {
        match attribute {
            Attribute::Text(text) => text.into(),
            Attribute::Number(number) => number.into(),
            Attribute::Integer(integer) => i64::try_from(integer).unwrap_or(i64::MAX).into(),
        }
    }
}

/// A completed operation.
#[derive(Clone, Debug)]
pub struct Span<'a> {
    /// The entity that the span represents.
    pub key: SpanKey,
    /// The parent span. Ignored for [`SpanKey::Job`], which is the root.
    pub parent: SpanKey,
    /// The display name.
    pub name: String,
    /// The start time.
    pub begin: SystemTime,
    /// The end time.
    pub end: SystemTime,
    /// Additional key-value pairs.
    pub attributes: Vec<(&'static str, Attribute)>,
    /// The error message, if the operation failed.
    pub error: Option<&'a str>,
}

impl Trace {
    /// Returns the trace with this id, or `None` if the id is not 16 bytes long.
    #[must_use]
    pub fn from_id(id: &[u8]) -> Option<Self> {
        id.try_into().ok().map(Self)
    }

    fn span_id_for(&self, key: SpanKey) -> SpanId {
        let (kind, first, second) = match key {
            SpanKey::Job => (0, 0, 0),
            SpanKey::World(generation) => (1, generation, 0),
            SpanKey::Process(process) => (2, process, 0),
            SpanKey::Step(process, step) => (3, process, step),
            SpanKey::Leaf => return random_id(),
        };
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.0).update(&[kind]);
        hasher
            .update(&first.to_le_bytes())
            .update(&second.to_le_bytes());
        let mut id = [0; 8];
        hasher.finalize_xof().fill(&mut id);
        SpanId::from_bytes(id)
    }

    /// Queues a span for export, if export is on. Does not block.
    pub fn export(&self, span: Span<'_>) {
        let Some(spans) = PIPELINES
            .get()
            .and_then(|pipelines| pipelines.spans.as_ref())
        else {
            return;
        };
        spans.on_end(self.span_data(span));
    }

    fn span_data(&self, span: Span<'_>) -> SpanData {
        let context = SpanContext::new(
            TraceId::from_bytes(self.0),
            self.span_id_for(span.key),
            TraceFlags::SAMPLED,
            false,
            TraceState::default(),
        );
        let parent = match span.key {
            SpanKey::Job => SpanId::INVALID,
            _ => self.span_id_for(span.parent),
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
                .error
                .map_or(Status::Unset, |message| Status::error(message.to_owned())),
            instrumentation_scope: InstrumentationScope::builder("muster").build(),
        }
    }
}

/// Returns a random id. Collisions are negligible.
fn random_id() -> SpanId {
    use opentelemetry_sdk::trace::{IdGenerator as _, RandomIdGenerator};
    RandomIdGenerator::default().new_span_id()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn independent_processes_agree_on_span_parents() {
        let span = |key, parent| Span {
            key,
            parent,
            name: String::new(),
            begin: SystemTime::UNIX_EPOCH,
            end: SystemTime::UNIX_EPOCH,
            attributes: Vec::new(),
            error: None,
        };
        let coordinator = Trace([7; 16]);
        let rank = Trace::from_id(&[7; 16]).unwrap();
        let world = coordinator.span_data(span(SpanKey::World(3), SpanKey::Job));
        let step = rank.span_data(span(SpanKey::Step(1, 9), SpanKey::World(3)));
        assert_eq!(step.parent_span_id, world.span_context.span_id());
        assert_eq!(step.span_context.trace_id(), world.span_context.trace_id());
        let job = coordinator.span_data(span(SpanKey::Job, SpanKey::Job));
        assert_eq!(job.parent_span_id, SpanId::INVALID);
        assert_eq!(world.parent_span_id, job.span_context.span_id());
        let other = Trace([8; 16]).span_data(span(SpanKey::World(3), SpanKey::Job));
        assert_ne!(other.span_context.span_id(), world.span_context.span_id());
        assert_eq!(Trace::from_id(&[]), None);
    }
}
