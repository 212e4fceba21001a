//! OTLP exporter configuration: the collector's endpoints and the protocol (gRPC, or protobuf over
//! HTTP).

use std::env;
use std::time::Duration;

use opentelemetry_http::hyper::HyperClient;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{
    ExporterBuildError, LogExporter, MetricExporter, Protocol, SpanExporter, WithExportConfig as _,
    WithHttpConfig as _,
};
use tokio::runtime::Handle;

/// The timeout for a request to the collector.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The default port for OTLP over gRPC.
const GRPC_PORT: &str = ":4317";

/// The collector settings from the environment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Collector {
    uses_grpc: bool,
    /// Whether spans, logs and metrics are exported, in that order.
    enabled: [bool; 3],
}

/// The exporters of the enabled signals.
pub(crate) struct Exporters {
    pub(crate) spans: Option<SpanExporter>,
    pub(crate) logs: Option<LogExporter>,
    pub(crate) metrics: Option<MetricExporter>,
}

pub(crate) fn from_env() -> Result<Option<Collector>, String> {
    from_variables(|name| env::var(name).ok().filter(|value| !value.is_empty()))
}

/// Reads the settings from these variables. Returns `None` if no signal is enabled.
fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Result<Option<Collector>, String> {
    let signals = ["TRACES", "LOGS", "METRICS"];
    let endpoint = |signal: &str| variable(&format!("OTEL_EXPORTER_OTLP_{signal}ENDPOINT"));
    let endpoints = signals.map(|signal| endpoint(&format!("{signal}_")).or_else(|| endpoint("")));
    let is_disabled =
        variable("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"));
    let enabled = [0, 1, 2].map(|signal: usize| {
        let exporter = variable(&format!("OTEL_{}_EXPORTER", signals[signal]));
        !is_disabled
            && endpoints[signal].is_some()
            && exporter.is_none_or(|exporter| exporter == "otlp")
    });
    if enabled == [false; 3] {
        return Ok(None);
    }
    let mut configured = endpoints.iter().flatten();
    if let Some(endpoint) = configured
        .clone()
        .find(|endpoint| !endpoint.starts_with("http://"))
    {
        return Err(format!(
            "OpenTelemetry export is disabled: {endpoint} is not an http:// endpoint; use a \
             collector on this machine to forward the data"
        ));
    }
    let uses_grpc = match variable("OTEL_EXPORTER_OTLP_PROTOCOL").as_deref() {
        Some("grpc") => true,
        Some("http/protobuf") => false,
        None => configured.any(|endpoint| endpoint.trim_end_matches('/').ends_with(GRPC_PORT)),
        Some(other) => {
            return Err(format!(
                "OpenTelemetry export is disabled: OTEL_EXPORTER_OTLP_PROTOCOL is {other}; \
                 expected grpc or http/protobuf"
            ));
        }
    };
    Ok(Some(Collector { uses_grpc, enabled }))
}

impl Collector {
    /// Builds the exporters, whose connections run on `runtime`.
    pub(crate) fn exporters(&self, runtime: &Handle) -> Result<Exporters, String> {
        let exporters = if self.uses_grpc {
            self.grpc_exporters()
        } else {
            self.http_exporters(runtime)
        };
        exporters.map_err(|error| format!("OpenTelemetry export is disabled: {error}"))
    }

    fn grpc_exporters(&self) -> Result<Exporters, ExporterBuildError> {
        let [spans, logs, metrics] = self.enabled;
        Ok(Exporters {
            spans: spans
                .then(|| SpanExporter::builder().with_tonic().build())
                .transpose()?,
            logs: logs
                .then(|| LogExporter::builder().with_tonic().build())
                .transpose()?,
            metrics: metrics
                .then(|| MetricExporter::builder().with_tonic().build())
                .transpose()?,
        })
    }

    fn http_exporters(&self, runtime: &Handle) -> Result<Exporters, ExporterBuildError> {
        let client = || RuntimeHttpClient {
            client: HyperClient::with_default_connector(REQUEST_TIMEOUT, None),
            runtime: runtime.clone(),
        };
        let [spans, logs, metrics] = self.enabled;
        let protocol = Protocol::HttpBinary;
        let spans = spans.then(|| {
            let builder = SpanExporter::builder().with_http().with_protocol(protocol);
            builder.with_http_client(client()).build()
        });
        let logs = logs.then(|| {
            let builder = LogExporter::builder().with_http().with_protocol(protocol);
            builder.with_http_client(client()).build()
        });
        let metrics = metrics.then(|| {
            let builder = MetricExporter::builder()
                .with_http()
                .with_protocol(protocol);
            builder.with_http_client(client()).build()
        });
        Ok(Exporters {
            spans: spans.transpose()?,
            logs: logs.transpose()?,
            metrics: metrics.transpose()?,
        })
    }
}

/// An HTTP client that forwards requests to the runtime, because exporters block on separate
/// threads that have none.
#[derive(Debug)]
struct RuntimeHttpClient {
    client: HyperClient,
    runtime: Handle,
}

#[tonic::async_trait]
impl HttpClient for RuntimeHttpClient {
    async fn send_bytes(&self, request: Request<Bytes>) -> Result<Response<Bytes>, HttpError> {
        let client = self.client.clone();
        self.runtime
            .spawn(async move { client.send_bytes(request).await })
            .await?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(variables: &[(&str, &str)]) -> Result<Option<Collector>, String> {
        from_variables(|name| {
            let found = variables.iter().find(|(key, _)| *key == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn environment_selects_signals_and_protocol() {
        let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:4317");
        let expected = Collector {
            uses_grpc: true,
            enabled: [true; 3],
        };
        assert_eq!(parse(&[]), Ok(None));
        assert_eq!(parse(&[endpoint]), Ok(Some(expected)));
        assert_eq!(parse(&[endpoint, ("OTEL_SDK_DISABLED", "true")]), Ok(None));
        let http = [
            endpoint,
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
            ("OTEL_LOGS_EXPORTER", "none"),
        ];
        let expected = Collector {
            uses_grpc: false,
            enabled: [true, false, true],
        };
        assert_eq!(parse(&http), Ok(Some(expected)));
        let traces = [(
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
            "http://127.0.0.1:4318/v1/traces",
        )];
        let expected = Collector {
            uses_grpc: false,
            enabled: [true, false, false],
        };
        assert_eq!(parse(&traces), Ok(Some(expected)));
        for (name, value) in [
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"),
            (
                "OTEL_EXPORTER_OTLP_LOGS_ENDPOINT",
                "https://collector.example",
            ),
        ] {
            let error = parse(&[endpoint, (name, value)]).unwrap_err();
            assert!(error.contains(value), "{error}");
        }
    }
}
