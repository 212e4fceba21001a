//! The text form of a join token: `muster1.ID.SECRET.ROOT`, all in hex.

use std::fmt;
use std::str::FromStr;

use muster_cluster::access::{Digest, short_id};

use crate::error::Error;
use crate::key::{digest, random};

const PREFIX: &str = "muster1.";

/// The length of a token, in characters.
const LEN: usize = PREFIX.len() + 12 + 1 + 32 + 1 + 64;

/// A secret that admits its holder to a cluster, and the hash of that cluster's root certificate.
/// Neither `Debug` nor an error shows the secret.
#[derive(Clone)]
pub struct JoinToken {
    secret: [u8; 16],
    root: Digest,
}

impl JoinToken {
    /// Generates a token for the cluster with this root.
    ///
    /// # Errors
    /// Returns an error if the random source is unavailable.
    pub fn generate(root: Digest) -> Result<Self, Error> {
        let secret = random()?;
        Ok(Self { secret, root })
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

    /// Returns the hash of the root certificate that the server must have.
    #[must_use]
    pub fn root(&self) -> Digest {
        self.root
    }

    /// Returns the whole token, including the secret.
    #[must_use]
    pub fn expose(&self) -> String {
        let (secret, root) = (hex::encode(self.secret), hex::encode(self.root));
        format!("{PREFIX}{}.{secret}.{root}", self.id())
    }
}

impl FromStr for JoinToken {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim().trim_start_matches('\u{feff}');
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
