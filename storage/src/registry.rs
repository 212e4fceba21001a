//! Looks up container images in a registry, with the OCI distribution API. Layers are downloaded by
//! the container runtime, not here.

mod authentication;
mod rate_limit;
mod reference;
#[cfg(test)]
mod tests;

use std::io::{self, ErrorKind};
use std::time::{Duration, SystemTime};

use reqwest::header::{ACCEPT, RETRY_AFTER, WWW_AUTHENTICATE};
use reqwest::{Client, RequestBuilder, Response, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};

use crate::bucket::block_on;
use crate::variables::Variables;
use authentication::{Credentials, PASSWORD_ENV_VAR, TokenReply, USERNAME_ENV_VAR, token_url};
pub use rate_limit::RateLimit;
pub use reference::ImageReference;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The size limit of a reply. The specification lets registries refuse larger manifests.
const MAX_REPLY_BYTES: usize = 4 << 20;

const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
    application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, \
    application/vnd.docker.distribution.manifest.v2+json";

/// A registry's description of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageInfo {
    /// The reference by digest. For a multi-platform image, it covers all platforms.
    pub pinned: ImageReference,
    /// The platforms, such as `linux/amd64`.
    pub platforms: Vec<String>,
}

/// An image manifest, or an index of several.
#[derive(Deserialize)]
struct Manifest {
    config: Option<Descriptor>,
    #[serde(default)]
    manifests: Vec<Descriptor>,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
    platform: Option<Platform>,
}

#[derive(Deserialize)]
struct Platform {
    os: String,
    architecture: String,
}

/// Asks an image's registry for its digest and platforms.
///
/// # Errors
/// Returns an error of kind `NotFound` or `PermissionDenied` if the registry refuses the request.
/// Any other kind may be temporary, including an error with a [`RateLimit`].
pub fn inspect(image: &ImageReference) -> io::Result<ImageInfo> {
    inspect_with(image, &Variables::of_process())
}

fn inspect_with(image: &ImageReference, variables: &Variables) -> io::Result<ImageInfo> {
    block_on(async || {
        let mut session = Session::new(image, variables)?;
        let bytes = session.get("manifests", image.version()).await?;
        let manifest: Manifest = session.parse(&bytes)?;
        let listed = manifest.manifests.into_iter().filter_map(|it| it.platform);
        let mut platforms = Vec::from_iter(listed);
        if let Some(config) = manifest.config {
            let config = session.get("blobs", &config.digest).await?;
            platforms.push(session.parse(&config)?);
        }
        // BuildKit lists its attestations under this name.
        platforms.retain(|it| it.os != "unknown");
        let name = |it: &Platform| format!("{}/{}", it.os, it.architecture);
        Ok(ImageInfo {
            pinned: image.with_digest(&Sha256::digest(&bytes)),
            platforms: platforms.iter().map(name).collect(),
        })
    })
}

/// The requests for one image.
struct Session<'a> {
    image: &'a ImageReference,
    client: Client,
    /// The user's credentials, which are sent only once the registry asks for them.
    login: Credentials,
    current: Credentials,
}

impl<'a> Session<'a> {
    fn new(image: &'a ImageReference, variables: &Variables) -> io::Result<Self> {
        // This fails only if a provider is already installed.
        #[expect(
            deprecated,
            reason = "ring lacks post-quantum key exchange, but builds quickly"
        )]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let mut client = Client::builder().timeout(REQUEST_TIMEOUT);
        if image.is_on_loopback() {
            client = client.no_proxy();
        } else {
            client = client.https_only(true);
        }
        Ok(Self {
            image,
            client: client.build().map_err(io::Error::other)?,
            login: Credentials::find(image.registry(), variables),
            current: Credentials::None,
        })
    }

    async fn get(&mut self, collection: &str, name: &str) -> io::Result<Vec<u8>> {
        let url = format!("{}/{collection}/{name}", self.image.api_url());
        let request = || self.client.get(&url).header(ACCEPT, MANIFEST_TYPES);
        let mut response = self.send(request(), &self.current).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            self.current = self.authenticate(&response).await?;
            response = self.send(request(), &self.current).await?;
        }
        self.read(response).await
    }

    /// Returns the credentials that answer the challenge in `refusal`.
    async fn authenticate(&self, refusal: &Response) -> io::Result<Credentials> {
        let challenge = refusal.headers().get(WWW_AUTHENTICATE);
        let challenge = challenge.and_then(|value| value.to_str().ok());
        let Some(url) = challenge.and_then(|it| token_url(it, self.image.repository())) else {
            return Ok(self.login.clone());
        };
        let response = self.send(self.client.get(url), &self.login).await?;
        let reply: TokenReply = self.parse(&self.read(response).await?)?;
        Ok(reply.into())
    }

    async fn send(&self, request: RequestBuilder, login: &Credentials) -> io::Result<Response> {
        let response = login.add_to(request).send().await;
        response.map_err(|error| self.unreachable(&error))
    }

    async fn read(&self, mut response: Response) -> io::Result<Vec<u8>> {
        if !response.status().is_success() {
            return Err(self.refusal(&response));
        }
        let mut bytes = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(|it| self.unreachable(&it))? {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > MAX_REPLY_BYTES {
                return Err(self.invalid_reply());
            }
        }
        Ok(bytes)
    }

    fn parse<T: DeserializeOwned>(&self, bytes: &[u8]) -> io::Result<T> {
        serde_json::from_slice(bytes).map_err(|_| self.invalid_reply())
    }

    fn invalid_reply(&self) -> io::Error {
        let registry = self.image.registry();
        let message = format!("{registry} did not reply with a container image; check the name");
        io::Error::new(ErrorKind::InvalidData, message)
    }

    fn refusal(&self, response: &Response) -> io::Error {
        let registry = self.image.registry();
        let status = response.status();
        match status {
            StatusCode::NOT_FOUND => io::Error::new(
                ErrorKind::NotFound,
                format!("{registry} has no such image; check its name and tag"),
            ),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                let problem = match self.login {
                    Credentials::None => "needs credentials",
                    _ => "refused the credentials",
                };
                // Registries do not reveal which private repositories exist.
                let message = format!(
                    "{registry} {problem}, or has no such repository; set {USERNAME_ENV_VAR} and \
                     {PASSWORD_ENV_VAR}, and on a cluster pass both with --secret"
                );
                io::Error::new(ErrorKind::PermissionDenied, message)
            }
            StatusCode::TOO_MANY_REQUESTS => {
                let header = response.headers().get(RETRY_AFTER);
                let retry_after = header
                    .and_then(|value| value.to_str().ok())
                    .and_then(|value| rate_limit::parse_retry_after(value, SystemTime::now()));
                io::Error::other(RateLimit::new(self.image, retry_after))
            }
            _ => io::Error::other(format!("{registry} replied with {status}; try again later")),
        }
    }

    fn unreachable(&self, error: &reqwest::Error) -> io::Error {
        let mut cause: &dyn std::error::Error = error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        let message = format!("cannot reach {}: {cause}", self.image.registry());
        io::Error::new(ErrorKind::HostUnreachable, message)
    }
}
