//! What processes tell a collector of OpenTelemetry: spans, logs and numbers. All of it is off unless the usual `OTEL_`
//! variables name a collector, and a collector that is slow or gone costs what it would have been told.
//!
//! 1. [`start`] and [`Telling`]: a process that may tell.
//! 2. [`Trace`]: one submission of a job. Its processes agree on the ids of spans without a word, since each follows from
//!    what it stands for.
//! 3. [`measure`]: numbers of jobs.
//! 4. `collector`: where it is, and how it is spoken to.

mod collector;
mod span;

use std::collections::BTreeMap;
use std::sync::mpsc::channel;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use opentelemetry::KeyValue;
use opentelemetry::metrics::{Histogram, Meter, MeterProvider as _};
use opentelemetry_appender_tracing::layer::OpenTelemetryTracingBridge;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::logs::SdkLoggerProvider;
use opentelemetry_sdk::metrics::SdkMeterProvider;
use opentelemetry_sdk::trace::{BatchSpanProcessor, SpanProcessor as _};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::{Layer, Registry};

pub use span::{Attribute, Part, Span, Trace};

/// How long the end of a process waits for a collector.
const LAST_WORDS: Duration = Duration::from_millis(500);

static PROCESS: OnceLock<Process> = OnceLock::new();

/// What this process tells through.
#[derive(Debug)]
struct Process {
    spans: Option<BatchSpanProcessor>,
    logs: Option<SdkLoggerProvider>,
    numbers: Option<Numbers>,
    /// Carries the connections to the collector.
    _runtime: tokio::runtime::Runtime,
}

#[derive(Debug)]
struct Numbers {
    provider: SdkMeterProvider,
    meter: Meter,
    known: Mutex<BTreeMap<&'static str, Histogram<f64>>>,
}

/// Has the last of it told when it is dropped.
#[derive(Debug)]
pub struct Telling(());

/// Tells from now on as `service`, if the environment names a collector; only the first call counts.
///
/// # Errors
/// When the environment asks for something that this build does not do; the text says what.
pub fn start(service: &'static str) -> Result<Option<Telling>, String> {
    let Some(collector) = collector::of_environment()? else {
        return Ok(None);
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("telemetry")
        .enable_all()
        .build()
        .map_err(|error| format!("nothing is told to the collector: {error}"))?;
    // What `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES` say comes first.
    let mut resource = Resource::builder();
    if std::env::var_os("OTEL_SERVICE_NAME").is_none() {
        resource = resource.with_service_name(service);
    }
    let resource = resource
        .with_attribute(KeyValue::new("process.pid", i64::from(std::process::id())))
        .build();
    let exporters = {
        // Their connections belong to it.
        let _inside = runtime.enter();
        collector.exporters(runtime.handle())?
    };
    let spans = exporters.spans.map(|exporter| {
        let mut processor = BatchSpanProcessor::builder(exporter).build();
        processor.set_resource(&resource);
        processor
    });
    let logs = exporters.logs.map(|exporter| {
        let provider = SdkLoggerProvider::builder().with_resource(resource.clone());
        provider.with_batch_exporter(exporter).build()
    });
    let numbers = exporters.numbers.map(|exporter| {
        let provider = SdkMeterProvider::builder().with_resource(resource);
        let provider = provider.with_periodic_exporter(exporter).build();
        Numbers {
            meter: provider.meter("muster"),
            provider,
            known: Mutex::default(),
        }
    });
    let process = Process {
        spans,
        logs,
        numbers,
        _runtime: runtime,
    };
    Ok(PROCESS.set(process).is_ok().then_some(Telling(())))
}

impl Drop for Telling {
    fn drop(&mut self) {
        let Some(process) = PROCESS.get() else { return };
        let (sender, told) = channel();
        let (spans, logs, numbers) = (&process.spans, &process.logs, &process.numbers);
        let last_words: [Option<Box<dyn FnOnce() + Send>>; 3] = [
            spans
                .as_ref()
                .map(|spans| Box::new(|| drop(spans.shutdown_with_timeout(LAST_WORDS))) as _),
            logs.as_ref()
                .map(|logs| Box::new(|| drop(logs.shutdown_with_timeout(LAST_WORDS))) as _),
            numbers
                .as_ref()
                .map(|numbers| Box::new(|| drop(numbers.provider.shutdown())) as _),
        ];
        let words = last_words.into_iter().flatten().map(|tell| {
            let sender = sender.clone();
            std::thread::spawn(move || {
                tell();
                let _ = sender.send(());
            })
        });
        let num_told = words.count();
        // The libraries may wait longer. A collector that is gone has been told what it has been told.
        let end = Instant::now() + LAST_WORDS;
        for _ in 0..num_told {
            let _ = told.recv_timeout(end.saturating_duration_since(Instant::now()));
        }
    }
}

/// Whether spans are told: who makes them need not otherwise.
#[must_use]
pub fn is_on() -> bool {
    PROCESS.get().is_some_and(|process| process.spans.is_some())
}

/// The layer that tells what this process logs of itself; `None` where nothing is told.
#[must_use]
pub fn logs() -> Option<Box<dyn Layer<Registry> + Send + Sync>> {
    let provider = PROCESS.get()?.logs.as_ref()?;
    let layer = OpenTelemetryTracingBridge::new(provider);
    // The libraries that speak to the collector log, too.
    let own = filter_fn(|metadata| {
        metadata.target().starts_with("muster") && *metadata.level() <= tracing::Level::INFO
    });
    Some(Box::new(layer.with_filter(own)))
}

/// Takes a number of a job into account. `unit` is one of UCUM's, such as `s` or `By`.
pub fn measure(name: &'static str, unit: &'static str, job: &str, value: f64) {
    let Some(numbers) = PROCESS.get().and_then(|process| process.numbers.as_ref()) else {
        return;
    };
    let mut known = numbers.known.lock().unwrap_or_else(PoisonError::into_inner);
    let histogram = known
        .entry(name)
        .or_insert_with(|| numbers.meter.f64_histogram(name).with_unit(unit).build());
    histogram.record(value, &[KeyValue::new("job", job.to_owned())]);
}
