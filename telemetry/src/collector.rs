//! Where the collector is, and how it is spoken to: over gRPC, or over HTTP with messages of protobuf.

use std::env;
use std::time::Duration;

use opentelemetry_http::hyper::HyperClient;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{
    ExporterBuildError, LogExporter, MetricExporter, Protocol, SpanExporter, WithExportConfig as _,
    WithHttpConfig as _,
};
use tokio::runtime::Handle;

/// How long a collector may take to answer.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The port of collectors that speak gRPC.
const GRPC_PORT: &str = ":4317";

/// A collector, by what the environment says.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Collector {
    speaks_grpc: bool,
    /// Which of spans, logs and metrics it is told.
    told: [bool; 3],
}

/// What speaks to it.
pub(crate) struct Exporters {
    pub(crate) spans: Option<SpanExporter>,
    pub(crate) logs: Option<LogExporter>,
    pub(crate) numbers: Option<MetricExporter>,
}

pub(crate) fn of_environment() -> Result<Option<Collector>, String> {
    of(|name| env::var(name).ok().filter(|value| !value.is_empty()))
}

/// The collector by these variables; `None` where they name none.
fn of(variable: impl Fn(&str) -> Option<String>) -> Result<Option<Collector>, String> {
    let signals = ["TRACES", "LOGS", "METRICS"];
    let endpoint = |signal: &str| variable(&format!("OTEL_EXPORTER_OTLP_{signal}ENDPOINT"));
    let endpoints = signals.map(|signal| endpoint(&format!("{signal}_")).or_else(|| endpoint("")));
    let is_off =
        variable("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"));
    let told = [0, 1, 2].map(|signal: usize| {
        let exporter = variable(&format!("OTEL_{}_EXPORTER", signals[signal]));
        !is_off && endpoints[signal].is_some() && exporter.is_none_or(|exporter| exporter == "otlp")
    });
    if told == [false; 3] {
        return Ok(None);
    }
    let mut known = endpoints.iter().flatten();
    if let Some(endpoint) = known
        .clone()
        .find(|endpoint| !endpoint.starts_with("http://"))
    {
        return Err(format!(
            "nothing is told to the collector at {endpoint}: only http:// is spoken here; a collector on this machine can \
             pass it on"
        ));
    }
    let speaks_grpc = match variable("OTEL_EXPORTER_OTLP_PROTOCOL").as_deref() {
        Some("grpc") => true,
        Some("http/protobuf") => false,
        None => known.any(|endpoint| endpoint.trim_end_matches('/').ends_with(GRPC_PORT)),
        Some(other) => {
            return Err(format!(
                "nothing is told to the collector: OTEL_EXPORTER_OTLP_PROTOCOL is {other}; expected grpc or http/protobuf"
            ));
        }
    };
    Ok(Some(Collector { speaks_grpc, told }))
}

impl Collector {
    /// What speaks to it; connections are made on this runtime.
    pub(crate) fn exporters(&self, runtime: &Handle) -> Result<Exporters, String> {
        let built = if self.speaks_grpc {
            self.over_grpc()
        } else {
            self.over_http(runtime)
        };
        built.map_err(|error| format!("nothing is told to the collector: {error}"))
    }

    fn over_grpc(&self) -> Result<Exporters, ExporterBuildError> {
        let [spans, logs, numbers] = self.told;
        Ok(Exporters {
            spans: spans
                .then(|| SpanExporter::builder().with_tonic().build())
                .transpose()?,
            logs: logs
                .then(|| LogExporter::builder().with_tonic().build())
                .transpose()?,
            numbers: numbers
                .then(|| MetricExporter::builder().with_tonic().build())
                .transpose()?,
        })
    }

    fn over_http(&self, runtime: &Handle) -> Result<Exporters, ExporterBuildError> {
        let client = || Http {
            client: HyperClient::with_default_connector(TIMEOUT, None),
            runtime: runtime.clone(),
        };
        let [spans, logs, numbers] = self.told;
        let protocol = Protocol::HttpBinary;
        let spans = spans.then(|| {
            let builder = SpanExporter::builder().with_http().with_protocol(protocol);
            builder.with_http_client(client()).build()
        });
        let logs = logs.then(|| {
            let builder = LogExporter::builder().with_http().with_protocol(protocol);
            builder.with_http_client(client()).build()
        });
        let numbers = numbers.then(|| {
            let builder = MetricExporter::builder()
                .with_http()
                .with_protocol(protocol);
            builder.with_http_client(client()).build()
        });
        Ok(Exporters {
            spans: spans.transpose()?,
            logs: logs.transpose()?,
            numbers: numbers.transpose()?,
        })
    }
}

/// A client for exporters, which wait on threads of their own without a runtime.
#[derive(Debug)]
struct Http {
    client: HyperClient,
    runtime: Handle,
}

#[tonic::async_trait]
impl HttpClient for Http {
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

    fn by(variables: &[(&str, &str)]) -> Result<Option<Collector>, String> {
        of(|name| {
            let found = variables.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn the_environment_says_what_is_told_and_how() {
        let endpoint = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:4317");
        let all = Collector {
            speaks_grpc: true,
            told: [true; 3],
        };
        assert_eq!(by(&[]), Ok(None));
        assert_eq!(by(&[endpoint]), Ok(Some(all)));
        assert_eq!(by(&[endpoint, ("OTEL_SDK_DISABLED", "true")]), Ok(None));
        let http = [
            endpoint,
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
            ("OTEL_LOGS_EXPORTER", "none"),
        ];
        let some = Collector {
            speaks_grpc: false,
            told: [true, false, true],
        };
        assert_eq!(by(&http), Ok(Some(some)));
        let traces = [(
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
            "http://127.0.0.1:4318/v1/traces",
        )];
        let some = Collector {
            speaks_grpc: false,
            told: [true, false, false],
        };
        assert_eq!(by(&traces), Ok(Some(some)));
        for (name, value) in [
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"),
            (
                "OTEL_EXPORTER_OTLP_LOGS_ENDPOINT",
                "https://collector.example",
            ),
        ] {
            let error = by(&[endpoint, (name, value)]).unwrap_err();
            assert!(error.contains(value), "{error}");
        }
    }
}
