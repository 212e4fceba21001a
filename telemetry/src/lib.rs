//! OpenTelemetry export of spans, logs and metrics. Export is off unless the standard `OTEL_`
//! variables specify a collector. If the collector is slow or unreachable, only telemetry data is
//! lost.
//!
//! 1. [`start`] and [`ExportGuard`]: set up and shut down export for a process.
//! 2. [`Trace`]: one submission of a job. Span ids are derived from what each span represents, so
//!    the job's processes agree on them without communicating.
//! 3. [`record_duration`]: job metrics.
//! 4. `collector`: endpoints and protocols.
//! 5. [`version`]: the version that the process reports.

mod collector;
mod span;
pub mod version;

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::mpsc::channel;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use opentelemetry::KeyValue;
use opentelemetry::metrics::{Histogram, Meter, MeterProvider as _};
use opentelemetry_appender_tracing::layer::OpenTelemetryTracingBridge;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::logs::SdkLoggerProvider;
use opentelemetry_sdk::metrics::SdkMeterProvider;
use opentelemetry_sdk::resource::{EnvResourceDetector, ResourceDetector as _};
use opentelemetry_sdk::trace::{BatchSpanProcessor, SpanProcessor as _};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::{Layer, Registry};

pub use span::{Attribute, Span, SpanKey, Trace};

/// The time limit for flushing telemetry at exit.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// The histogram buckets for durations, in seconds. The SDK's defaults suit milliseconds.
const DURATION_BUCKETS_S: [f64; 19] = [
    0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 25.0, 50.0,
    100.0, 250.0, 500.0, 1000.0,
];

static PIPELINES: OnceLock<Pipelines> = OnceLock::new();

/// The export pipelines of this process.
#[derive(Debug)]
struct Pipelines {
    spans: Option<BatchSpanProcessor>,
    logs: Option<SdkLoggerProvider>,
    metrics: Option<Metrics>,
    /// Drives the connections to the collector.
    _runtime: tokio::runtime::Runtime,
}

#[derive(Debug)]
struct Metrics {
    provider: SdkMeterProvider,
    meter: Meter,
    histograms: Mutex<BTreeMap<&'static str, Histogram<f64>>>,
}

/// A guard that flushes pending telemetry when it is dropped.
#[derive(Debug)]
pub struct ExportGuard(());

/// Starts exporting as `service`, if the environment specifies a collector. Only the first call has
/// an effect.
///
/// # Errors
/// Returns an error message if the environment requests something that this build does not support.
pub fn start(service: &'static str) -> Result<Option<ExportGuard>, String> {
    let Some(collector) = collector::from_env()? else {
        return Ok(None);
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .thread_name("telemetry")
        .enable_all()
        .build()
        .map_err(|error| format!("OpenTelemetry export is disabled: {error}"))?;
    let resource = resource(service);
    let exporters = {
        // The exporters' connections must belong to this runtime.
        let _runtime_guard = runtime.enter();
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
    let metrics = exporters.metrics.map(|exporter| {
        let provider = SdkMeterProvider::builder().with_resource(resource);
        let provider = provider.with_periodic_exporter(exporter).build();
        Metrics {
            meter: provider.meter("muster"),
            provider,
            histograms: Mutex::default(),
        }
    });
    let pipelines = Pipelines {
        spans,
        logs,
        metrics,
        _runtime: runtime,
    };
    Ok(PIPELINES.set(pipelines).is_ok().then_some(ExportGuard(())))
}

/// Describes this process. `OTEL_SERVICE_NAME` takes precedence over `OTEL_RESOURCE_ATTRIBUTES`,
/// and both take precedence over the default service name and instance id.
fn resource(service: &'static str) -> Resource {
    let pid = std::process::id();
    // Backends distinguish time series by this id. A pid alone is not unique across machines and
    // containers.
    let instance = format!("{:016x}", RandomState::new().hash_one(pid));
    let configured = EnvResourceDetector::new().detect();
    let configured = configured
        .iter()
        .map(|(key, value)| KeyValue::new(key.clone(), value.clone()));
    let name = std::env::var("OTEL_SERVICE_NAME")
        .ok()
        .filter(|name| !name.is_empty());
    Resource::builder()
        .with_service_name(service)
        .with_attribute(KeyValue::new("service.instance.id", instance))
        .with_attributes(configured)
        .with_attributes(name.map(|name| KeyValue::new("service.name", name)))
        .with_attribute(KeyValue::new("process.pid", i64::from(pid)))
        .build()
}

impl Drop for ExportGuard {
    fn drop(&mut self) {
        let Some(pipelines) = PIPELINES.get() else {
            return;
        };
        let (sender, done) = channel();
        let spans = &pipelines.spans;
        let logs = &pipelines.logs;
        let metrics = &pipelines.metrics;
        let flushes: [Option<Box<dyn FnOnce() + Send>>; 3] = [
            spans
                .as_ref()
                .map(|spans| Box::new(|| drop(spans.shutdown_with_timeout(FLUSH_TIMEOUT))) as _),
            logs.as_ref()
                .map(|logs| Box::new(|| drop(logs.shutdown_with_timeout(FLUSH_TIMEOUT))) as _),
            metrics
                .as_ref()
                .map(|metrics| Box::new(|| drop(metrics.provider.shutdown())) as _),
        ];
        let threads = flushes.into_iter().flatten().map(|flush| {
            let sender = sender.clone();
            std::thread::spawn(move || {
                flush();
                let _ = sender.send(());
            })
        });
        let num_threads = threads.count();
        // The SDK's shutdown may block for longer than its timeout. Data that is not delivered by
        // the deadline is dropped.
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        for _ in 0..num_threads {
            let _ = done.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
    }
}

/// Whether spans are exported. If not, callers can skip building them.
#[must_use]
pub fn is_enabled() -> bool {
    PIPELINES
        .get()
        .is_some_and(|pipelines| pipelines.spans.is_some())
}

/// Returns the layer that exports this process's logs, or `None` if log export is off.
#[must_use]
pub fn logs() -> Option<Box<dyn Layer<Registry> + Send + Sync>> {
    let provider = PIPELINES.get()?.logs.as_ref()?;
    let layer = OpenTelemetryTracingBridge::new(provider);
    // Exclude logs from other crates, including the exporters themselves.
    let filter = filter_fn(|metadata| {
        metadata.target().starts_with("muster") && *metadata.level() <= tracing::Level::INFO
    });
    Some(Box::new(layer.with_filter(filter)))
}

/// Records a duration in the histogram `name` of a job.
pub fn record_duration(name: &'static str, job: &str, seconds: f64) {
    let Some(metrics) = PIPELINES
        .get()
        .and_then(|pipelines| pipelines.metrics.as_ref())
    else {
        return;
    };
    let mut histograms = metrics
        .histograms
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    let histogram = histograms.entry(name).or_insert_with(|| {
        let histogram = metrics.meter.f64_histogram(name).with_unit("s");
        histogram
            .with_boundaries(DURATION_BUCKETS_S.to_vec())
            .build()
    });
    // Prometheus overwrites `job` with the service name, and turns `muster.job` into `muster_job`.
    let attributes = ["job", "muster.job"].map(|key| KeyValue::new(key, job.to_owned()));
    histogram.record(seconds, &attributes);
}
