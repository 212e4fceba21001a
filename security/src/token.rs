//! The text form of a join token: `muster1.ID.SECRET.ROOT`, all in hex. A pre-shared token
//! is generated before its cluster, so it names no root: `muster-psk.SECRET`.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use muster_cluster::access::{Digest, short_id};
use ring::hmac;

use crate::error::Error;
use crate::key::{digest, random};

const PREFIX: &str = "muster1.";

/// The length of a token, in characters.
const LEN: usize = PREFIX.len() + 12 + 1 + 32 + 1 + 64;

const PRESHARED_PREFIX: &str = "muster-psk.";

/// The length of a pre-shared secret. Anyone who reaches a coordinator can test guesses offline.
const PRESHARED_SECRET_LEN: RangeInclusive<usize> = 32..=128;

/// A secret that admits its holder to a cluster, and the hash of that cluster's root certificate.
/// Neither `Debug` nor an error shows the secret.
#[derive(Clone)]
pub struct JoinToken {
    secret: [u8; 16],
    root: Digest,
    /// The whole text, if the token is pre-shared.
    preshared: Option<String>,
}

impl JoinToken {
    /// Generates a token for the cluster with this root.
    ///
    /// # Errors
    /// Returns an error if the random source is unavailable.
    pub fn generate(root: Digest) -> Result<Self, Error> {
        Ok(Self {
            secret: random()?,
            root,
            preshared: None,
        })
    }

    /// Parses a pre-shared token.
    ///
    /// # Errors
    /// Returns the expected form if the text does not have it.
    pub fn parse_preshared(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let is_valid = text.strip_prefix(PRESHARED_PREFIX).is_some_and(|secret| {
            PRESHARED_SECRET_LEN.contains(&secret.len())
                && secret.bytes().all(|byte| byte.is_ascii_alphanumeric())
        });
        if !is_valid {
            let (min, max) = PRESHARED_SECRET_LEN.into_inner();
            return Err(format!(
                "a pre-shared token is `{PRESHARED_PREFIX}` followed by {min} to {max} random \
                 letters and digits; generate one with: echo {PRESHARED_PREFIX}$(openssl rand -hex 24)"
            ));
        }
        let mut secret = [0; 16];
        secret.copy_from_slice(&digest(text.as_bytes())[..16]);
        Ok(Self {
            secret,
            root: Digest::default(),
            preshared: Some(text.to_owned()),
        })
    }

    pub(crate) fn is_preshared(&self) -> bool {
        self.preshared.is_some()
    }

    /// Returns the host name with which a certificate proves that the cluster under `root` knows
    /// this token. It cannot be derived from the replicated state, which has only the token's hash.
    pub(crate) fn proof(&self, root: &Digest) -> String {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.secret), root);
        format!("psk-{}.muster.invalid", hex::encode(&tag.as_ref()[..16]))
    }

    /// Returns the hash of the secret, which the cluster stores.
    #[must_use]
    pub fn digest(&self) -> Digest {
        digest(&self.secret)
    }

    /// Returns the public id, as `muster token list` shows it.
    #[must_use]
    pub fn id(&self) -> String {
        short_id(&self.digest())
    }

    /// Returns the hash of the root certificate that the server must have. For a pre-shared token
    /// it matches no certificate; use [`trusted_root`](crate::trusted_root).
    #[must_use]
    pub fn root(&self) -> Digest {
        self.root
    }

    /// Returns the whole token, including the secret.
    #[must_use]
    pub fn expose(&self) -> String {
        if let Some(text) = &self.preshared {
            return text.clone();
        }
        let secret = hex::encode(self.secret);
        let root = hex::encode(self.root);
        format!("{PREFIX}{}.{secret}.{root}", self.id())
    }
}

impl FromStr for JoinToken {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim().trim_start_matches('\u{feff}');
        if text.starts_with(PRESHARED_PREFIX) {
            return Self::parse_preshared(text);
        }
        let problem = |problem: &str| {
            format!("the token {problem}; copy the whole line that `muster token create` printed")
        };
        let Some(rest) = text.strip_prefix(PREFIX) else {
            return Err(problem(&format!("does not start with `{PREFIX}`")));
        };
        let len = text.chars().count();
        if len != LEN {
            let kind = if len < LEN { "truncated" } else { "too long" };
            return Err(problem(&format!(
                "is {kind}: it has {len} characters instead of {LEN}"
            )));
        }
        let parse = || {
            let (id, rest) = rest.split_once('.')?;
            let (secret, root) = rest.split_once('.')?;
            let token = Self {
                secret: hex::decode(secret).ok()?.try_into().ok()?,
                root: hex::decode(root).ok()?.try_into().ok()?,
                preshared: None,
            };
            // The id is derived from the secret, so it also serves as a checksum.
            token.id().eq_ignore_ascii_case(id).then_some(token)
        };
        parse().ok_or_else(|| problem("has a wrong character"))
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JoinToken({})", self.id())
    }
}
