//! Posts a message to a URL, with the machine's CA certificates and proxy variables. The URL is
//! usually a secret, so no error contains it.

use std::time::Duration;

use muster_cluster::error_chain;
use reqwest::header::CONTENT_TYPE;
use reqwest::redirect::Policy;
use reqwest::{Certificate, Client, StatusCode};

/// The time limit for one request.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A variable that replaces the CA certificates, like `SSL_CERT_FILE`. Older releases ran curl.
const CA_BUNDLE_ENV_VAR: &str = "CURL_CA_BUNDLE";

/// Posts `json`, and returns the status of the response. A redirect is not followed, because most
/// would turn the request into a GET without the message.
pub(super) async fn post(url: &str, json: String) -> Result<StatusCode, String> {
    let needs_certificates = url.starts_with("https://");
    // This reads the certificates from disk, so renewing them needs no restart.
    let client = crate::task::spawn_blocking(move || client(needs_certificates)).await;
    let request = client.map_err(|error| error.to_string())??.post(url);
    let request = request.header(CONTENT_TYPE, "application/json").body(json);
    Ok(request.send().await.map_err(describe)?.status())
}

fn client(needs_certificates: bool) -> Result<Client, String> {
    // This fails only if a provider is already installed.
    #[expect(
        deprecated,
        reason = "ring lacks post-quantum key exchange, but builds quickly"
    )]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = || {
        Client::builder()
            .user_agent(concat!("muster/", env!("CARGO_PKG_VERSION")))
            .redirect(Policy::none())
            .timeout(TIMEOUT)
    };
    let client = match std::env::var_os(CA_BUNDLE_ENV_VAR).filter(|path| !path.is_empty()) {
        Some(path) if needs_certificates => {
            let pem = std::fs::read(&path).map_err(|error| {
                format!(
                    "cannot read {CA_BUNDLE_ENV_VAR}={}: {error}",
                    path.display()
                )
            })?;
            let certificates = Certificate::from_pem_bundle(&pem).map_err(describe)?;
            builder().tls_certs_only(certificates).build()
        }
        _ => builder().build(),
    };
    match client {
        // A minimal image has no CA certificates.
        Err(_) if !needs_certificates => builder().tls_certs_only([]).build().map_err(describe),
        client => client.map_err(|error| {
            let error = describe(error);
            format!("{error}; install the system's CA certificates, or set SSL_CERT_FILE")
        }),
    }
}

fn describe(error: reqwest::Error) -> String {
    if error.is_timeout() {
        format!("timed out after {} s", TIMEOUT.as_secs())
    } else {
        error_chain(&error.without_url())
    }
}
