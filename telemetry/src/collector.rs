//! OTLP exporter configuration: the collector's endpoints and the protocol (gRPC, or protobuf over
//! HTTP).

use std::env;
use std::time::Duration;

use opentelemetry_http::hyper::HyperClient;
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{
    LogExporter, MetricExporter, Protocol, SpanExporter, WithExportConfig as _, WithHttpConfig as _,
};
use tokio::runtime::Handle;

/// The timeout for a request to the collector.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The default port for OTLP over gRPC.
const GRPC_PORT: &str = ":4317";

/// The collector settings from the environment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Collector {
    /// The transports of spans, logs and metrics, in that order. `None` disables the signal.
    transports: [Option<Transport>; 3],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Transport {
    Grpc,
    Http,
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
    if variable("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
        return Ok(None);
    }
    let [spans, logs, metrics] = ["TRACES", "LOGS", "METRICS"].map(|signal| {
        transport(signal, &variable)
            .map_err(|error| format!("OpenTelemetry export is disabled: {error}"))
    });
    let transports = [spans?, logs?, metrics?];
    Ok((transports != [None; 3]).then_some(Collector { transports }))
}

/// Returns the transport of one signal, or `None` if the signal is not exported.
fn transport(
    signal: &str,
    variable: impl Fn(&str) -> Option<String>,
) -> Result<Option<Transport>, String> {
    // A signal-specific variable takes precedence over the general one.
    let setting = |suffix: &str| {
        let names = [
            format!("OTEL_EXPORTER_OTLP_{signal}_{suffix}"),
            format!("OTEL_EXPORTER_OTLP_{suffix}"),
        ];
        names
            .into_iter()
            .find_map(|name| variable(&name).map(|value| (name, value)))
    };
    let is_otlp = |exporter: &str| exporter.trim().eq_ignore_ascii_case("otlp");
    let exporters = variable(&format!("OTEL_{signal}_EXPORTER"));
    let is_enabled = exporters.is_none_or(|exporters| exporters.split(',').any(is_otlp));
    let Some((_, endpoint)) = setting("ENDPOINT").filter(|_| is_enabled) else {
        return Ok(None);
    };
    if !endpoint.starts_with("http://") {
        return Err(format!(
            "{endpoint} is not an http:// endpoint; use a collector on this machine to forward \
             the data"
        ));
    }
    match setting("PROTOCOL") {
        Some((_, protocol)) if protocol == "grpc" => Ok(Some(Transport::Grpc)),
        Some((_, protocol)) if protocol == "http/protobuf" => Ok(Some(Transport::Http)),
        Some((name, other)) => Err(format!("{name} is {other}; expected grpc or http/protobuf")),
        None if endpoint.trim_end_matches('/').ends_with(GRPC_PORT) => Ok(Some(Transport::Grpc)),
        None => Ok(Some(Transport::Http)),
    }
}

impl Collector {
    /// Builds the exporters, whose connections run on `runtime`.
    pub(crate) fn exporters(&self, runtime: &Handle) -> Result<Exporters, String> {
        let client = || RuntimeHttpClient {
            client: HyperClient::with_default_connector(REQUEST_TIMEOUT, None),
            runtime: runtime.clone(),
        };
        // The three builders have the same methods, but no common trait.
        macro_rules! build {
            ($exporter:ty, $transport:expr) => {
                $transport
                    .map(|transport| match transport {
                        Transport::Grpc => <$exporter>::builder().with_tonic().build(),
                        Transport::Http => <$exporter>::builder()
                            .with_http()
                            .with_protocol(Protocol::HttpBinary)
                            .with_http_client(client())
                            .build(),
                    })
                    .transpose()
                    .map_err(|error| format!("OpenTelemetry export is disabled: {error}"))
            };
        }
        let [spans, logs, metrics] = self.transports;
        Ok(Exporters {
            spans: build!(SpanExporter, spans)?,
            logs: build!(LogExporter, logs)?,
            metrics: build!(MetricExporter, metrics)?,
        })
    }
}

/// An HTTP client that runs its requests on the Tokio runtime, because the exporters block on their
/// own threads, which have no runtime.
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

    const GRPC: Option<Transport> = Some(Transport::Grpc);
    const HTTP: Option<Transport> = Some(Transport::Http);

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
            transports: [GRPC; 3],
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
            transports: [HTTP, None, HTTP],
        };
        assert_eq!(parse(&http), Ok(Some(expected)));
        let traces = [(
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
            "http://127.0.0.1:4318/v1/traces",
        )];
        let expected = Collector {
            transports: [HTTP, None, None],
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

    #[test]
    fn each_signal_has_its_own_protocol_and_list_of_exporters() {
        let variables = [
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://127.0.0.1:4318"),
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf"),
            ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "grpc"),
            ("OTEL_TRACES_EXPORTER", "otlp,console"),
            ("OTEL_LOGS_EXPORTER", "console, OTLP"),
            ("OTEL_METRICS_EXPORTER", "console"),
        ];
        let transports = [GRPC, HTTP, None];
        assert_eq!(parse(&variables), Ok(Some(Collector { transports })));
        let by_port = [
            variables[0],
            ("OTEL_EXPORTER_OTLP_LOGS_ENDPOINT", "http://127.0.0.1:4317"),
        ];
        let transports = [HTTP, GRPC, HTTP];
        assert_eq!(parse(&by_port), Ok(Some(Collector { transports })));
    }
}
