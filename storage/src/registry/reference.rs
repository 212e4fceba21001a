//! The name of a container image, as Docker writes it.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use crate::location::consists_of;

pub(super) const DOCKER_HUB: &str = "docker.io";
const DOCKER_HUB_API: &str = "registry-1.docker.io";
const DIGEST_PREFIX: &str = "sha256:";
const MAX_CHARS: usize = 512;

const EXPECTED: &str = "expected [REGISTRY/]NAME[:TAG][@sha256:DIGEST] with a lowercase NAME, \
    such as pytorch/pytorch:latest";

/// An image in a registry. A digest takes the place of the tag.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImageReference {
    registry: String,
    repository: String,
    /// A tag, or a digest with its prefix.
    version: String,
}

impl ImageReference {
    /// Returns the hex digits of the digest, if the reference has one.
    #[must_use]
    pub fn digest(&self) -> Option<&str> {
        self.version.strip_prefix(DIGEST_PREFIX)
    }

    /// Whether the registry is on this machine. Only such a registry is reached without TLS.
    #[must_use]
    pub fn is_on_loopback(&self) -> bool {
        let host = self.registry.split(':').next().unwrap_or_default();
        host == "localhost" || host.parse().is_ok_and(|it: IpAddr| it.is_loopback())
    }

    pub(super) fn registry(&self) -> &str {
        &self.registry
    }

    pub(super) fn repository(&self) -> &str {
        &self.repository
    }

    pub(super) fn version(&self) -> &str {
        &self.version
    }

    pub(super) fn with_digest(&self, digest: &[u8]) -> Self {
        let digits = String::from_iter(digest.iter().map(|byte| format!("{byte:02x}")));
        Self {
            version: format!("{DIGEST_PREFIX}{digits}"),
            ..self.clone()
        }
    }

    pub(super) fn api_url(&self) -> String {
        let scheme = if self.is_on_loopback() {
            "http"
        } else {
            "https"
        };
        let host = match self.registry() {
            DOCKER_HUB => DOCKER_HUB_API,
            other => other,
        };
        format!("{scheme}://{host}/v2/{}", self.repository)
    }
}

impl FromStr for ImageReference {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.strip_prefix("docker://").unwrap_or(text);
        if text.starts_with(['/', '.']) || text.contains("://") || text.ends_with(".sif") {
            return Err("expected an image in a Docker or OCI registry, not a file or a URL");
        }
        let (name, digest) = match text.split_once('@') {
            Some((name, digest)) => (name, Some(digest)),
            None => (text, None),
        };
        let (registry, path) = match name.split_once('/') {
            Some((host, path)) if host == "localhost" || host.contains(['.', ':']) => (host, path),
            _ => (DOCKER_HUB, name),
        };
        let (repository, tag) = path.split_once(':').unwrap_or((path, "latest"));
        let is_valid = text.len() <= MAX_CHARS
            && is_word(registry, ".-:")
            && repository.split('/').all(|part| is_word(part, "._-"))
            && repository == repository.to_lowercase()
            && is_word(tag.trim_start_matches('_'), "._-")
            && digest.is_none_or(is_digest);
        if !is_valid {
            return Err(EXPECTED);
        }
        let is_official = registry == DOCKER_HUB && !repository.contains('/');
        let namespace = if is_official { "library/" } else { "" };
        Ok(Self {
            registry: registry.to_owned(),
            repository: format!("{namespace}{repository}"),
            version: digest.unwrap_or(tag).to_owned(),
        })
    }
}

impl fmt::Display for ImageReference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.digest().is_some() { '@' } else { ':' };
        write!(
            formatter,
            "{}/{}{separator}{}",
            self.registry, self.repository, self.version
        )
    }
}

fn is_word(text: &str, punctuation: &str) -> bool {
    text.starts_with(|first: char| first.is_ascii_alphanumeric()) && consists_of(text, punctuation)
}

fn is_digest(text: &str) -> bool {
    let digits = text.strip_prefix(DIGEST_PREFIX).unwrap_or_default();
    digits.len() == 64
        && digits
            .bytes()
            .all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f'))
}
