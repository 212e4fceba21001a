//! The connection to one bucket: its configuration, and the runtime on which requests run. Nothing
//! here is created until a URL is opened.

use std::fmt::Debug;
use std::io;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{HttpClient, HttpConnector as _, ReqwestConnector};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::multipart::MultipartStore;
use object_store::{BackoffConfig, Certificate, ClientOptions, ObjectStore, RetryConfig};
use tokio::runtime::{Handle, Runtime};

use super::explain::explain;
use crate::credentials::{Chain, Profile};
use crate::error::invalid;
use crate::location::{BucketUrl, Service, consists_of};
use crate::variables::Variables;

const TIMEOUT_ENV_VAR: &str = "MUSTER_STORE_TIMEOUT";
const DEFAULT_TIMEOUT_SECONDS: u32 = 30;

static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(2).thread_name("storage");
    builder.enable_all().build()
});

/// The operations that all services offer.
pub(super) trait Backend: ObjectStore + MultipartStore {}

impl<T: ObjectStore + MultipartStore> Backend for T {}

/// The connection to a bucket.
pub(crate) struct Client {
    pub(super) backend: Box<dyn Backend>,
    /// For S3, the means to send the requests that `object_store` lacks.
    pub(super) s3: Option<(AmazonS3, HttpClient)>,
    /// The time limit of a request that carries little data, including its retries.
    pub(super) timeout: Duration,
}

impl Debug for Client {
    /// Omits the configuration, which includes secrets.
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}", self.backend)
    }
}

impl Client {
    pub(crate) fn new(url: &BucketUrl, variables: &Variables) -> io::Result<Self> {
        // This fails only if a provider is already installed.
        #[expect(
            deprecated,
            reason = "ring lacks post-quantum key exchange, but builds quickly"
        )]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let seconds = variables.get(TIMEOUT_ENV_VAR).map(str::parse::<u32>);
        let seconds = seconds.unwrap_or(Ok(DEFAULT_TIMEOUT_SECONDS)).ok();
        let seconds = seconds.filter(|seconds| *seconds > 0).ok_or_else(|| {
            invalid(format!(
                "{TIMEOUT_ENV_VAR} must be a positive number of seconds"
            ))
        })?;
        let timeout = Duration::from_secs(seconds.into());
        let retry = RetryConfig {
            backoff: BackoffConfig {
                init_backoff: Duration::from_millis(100),
                max_backoff: Duration::from_secs(4),
                base: 3.0,
            },
            max_retries: 6,
            // Stop early enough to report the store's last answer instead of a timeout.
            retry_timeout: timeout / 2,
        };
        // Each call has a time limit of its own.
        let options = ClientOptions::new().with_timeout_disabled();
        let mut s3 = None;
        let backend: Box<dyn Backend> = match url.service {
            Service::S3 => {
                let (store, _) = s3.insert(connect_to_s3(url, variables, options, retry)?);
                Box::new(store.clone())
            }
            Service::Google => {
                let mut builder = GoogleCloudStorageBuilder::new().with_client_options(options);
                for (key, value) in variables.config("GOOGLE_") {
                    builder = builder.with_config(key, value);
                }
                let builder = builder.with_bucket_name(&url.bucket).with_retry(retry);
                Box::new(builder.build().map_err(|error| misconfigured(&error))?)
            }
            Service::Azure => {
                let mut builder = MicrosoftAzureBuilder::new().with_client_options(options);
                for (key, value) in variables.config("AZURE_") {
                    builder = builder.with_config(key, value);
                }
                let builder = builder.with_url(url.root()).with_retry(retry);
                Box::new(builder.build().map_err(|error| misconfigured(&error))?)
            }
        };
        Ok(Self {
            backend,
            s3,
            timeout,
        })
    }
}

fn connect_to_s3(
    url: &BucketUrl,
    variables: &Variables,
    mut options: ClientOptions,
    retry: RetryConfig,
) -> io::Result<(AmazonS3, HttpClient)> {
    let profile = Profile::read(variables);
    let setting = |names: [&str; 2], key: &str| {
        let value = names.into_iter().find_map(|name| variables.get(name));
        value.or_else(|| profile.get(key)).map(str::to_owned)
    };
    let region = setting(["AWS_REGION", "AWS_DEFAULT_REGION"], "region");
    let region = region.unwrap_or_else(|| "us-east-1".to_owned());
    if !consists_of(&region, "-_") {
        return Err(invalid(
            "the AWS region is invalid; expected one like us-east-1",
        ));
    }
    // Signing a payload costs a pass of SHA-256. TLS protects it in transit, and readers verify
    // checkpoints by their own hashes.
    let mut builder = AmazonS3Builder::new()
        .with_unsigned_payload(true)
        .with_disable_bulk_delete(true);
    for (key, value) in variables.config::<AmazonS3ConfigKey>("AWS_") {
        match key {
            AmazonS3ConfigKey::Client(key) => options = options.with_config(key, value),
            key => builder = builder.with_config(key, value),
        }
    }
    let endpoint = setting(["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"], "endpoint_url");
    if let Some(endpoint) = endpoint.as_deref().or(variables.get("AWS_ENDPOINT")) {
        let endpoint = reqwest::Url::parse(endpoint).ok().filter(|endpoint| {
            matches!(endpoint.scheme(), "http" | "https")
                && consists_of(endpoint.as_str(), ":/.-_[]")
        });
        let endpoint = endpoint.ok_or_else(|| {
            invalid("AWS_ENDPOINT_URL is invalid; expected a URL like https://HOST:PORT")
        })?;
        if endpoint.scheme() == "http" {
            // A minimal image has no root certificates.
            options = options
                .with_allow_http(true)
                .with_no_system_certificates(true);
        }
        let endpoint = endpoint.as_str().trim_end_matches('/');
        builder = builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint);
    }
    if let Some(path) = variables.get("AWS_CA_BUNDLE").or(profile.get("ca_bundle")) {
        for certificate in read_ca_bundle(path)? {
            options = options.with_root_certificate(certificate);
        }
    }
    let http = ReqwestConnector::default().connect(&options);
    let store = builder
        .with_bucket_name(&url.bucket)
        .with_region(&region)
        .with_credentials(Arc::new(Chain::new(variables.clone(), region)))
        .with_client_options(options)
        .with_retry(retry)
        .build();
    let both = store.and_then(|store| Ok((store, http?)));
    both.map_err(|error| misconfigured(&error))
}

fn read_ca_bundle(path: &str) -> io::Result<Vec<Certificate>> {
    let problem = match std::fs::read(path).map(|pem| Certificate::from_pem_bundle(&pem)) {
        Ok(Ok(certificates)) if !certificates.is_empty() => return Ok(certificates),
        Ok(_) => "expected certificates in PEM format".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(invalid(format!(
        "cannot use the CA bundle {path}: {problem}; correct AWS_CA_BUNDLE, or ca_bundle in the \
         AWS profile"
    )))
}

fn misconfigured(error: &object_store::Error) -> io::Error {
    invalid(format!("{}; check the store's settings", explain(error)))
}

/// Runs a future to its end, on any thread.
pub(crate) fn block_on<T: Send>(work: impl AsyncFnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let runtime = RUNTIME.as_ref();
    let runtime = runtime.map_err(|error| io::Error::other(format!("no threads: {error}")))?;
    let run = move || runtime.block_on(work());
    if Handle::try_current().is_err() {
        return run();
    }
    // Tokio does not let a thread of one runtime block on another.
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, run)?;
        let result = thread.join();
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Awaits a request for at most `limit`, and explains its failure.
pub(super) async fn within<T, E: std::error::Error + 'static>(
    limit: Duration,
    request: impl Future<Output = Result<T, E>>,
) -> io::Result<T> {
    match tokio::time::timeout(limit, request).await {
        Ok(result) => result.map_err(|error| explain(&error)),
        Err(_) => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!(
                "the store did not answer within {} s; check the network, or raise \
                 {TIMEOUT_ENV_VAR}",
                limit.as_secs()
            ),
        )),
    }
}
