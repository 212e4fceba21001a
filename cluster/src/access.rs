//! The replicated record of who may use a secure cluster.
//!
//! A *token* lets a machine register a key. A *credential* is a registered key, with its role and
//! name. A *root* is the hash of a root CA certificate. Only hashes of tokens and keys are
//! stored, so a copy of the state admits nobody to the coordinators.

mod audit;
mod change;
mod identity;
mod lifetime;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub use audit::{AuditLog, AuditRecord};
pub use change::{AccessCommand, RevokeTarget};
pub use identity::{Actor, Role, check_name};
pub use lifetime::LoginLifetime;

/// A SHA-256 hash.
pub type Digest = [u8; 32];

/// Returns the short id by which people refer to a token or a credential.
#[must_use]
pub fn short_id(digest: &[u8]) -> String {
    let bytes = digest.iter().take(6);
    bytes.map(|byte| format!("{byte:02x}")).collect()
}

/// A join token, without its secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// The hash of the secret.
    pub digest: Digest,
    /// The identity that the token grants. With an empty name, a machine chooses its own.
    pub actor: Actor,
    /// The creation time, in milliseconds since the epoch.
    pub created_ms: u64,
    /// The expiry time; `None` if the token never expires.
    pub expires_ms: Option<u64>,
    /// The number of keys that the token can still register; `None` for any number.
    pub uses_left: Option<u32>,
    /// The time of revocation, if any.
    pub revoked_ms: Option<u64>,
}

impl Token {
    /// The expiry time that marks a pre-shared token. Such a token is kept forever after its
    /// revocation, because the coordinators would otherwise register it again.
    pub const PRESHARED_EXPIRY: Option<u64> = Some(u64::MAX);

    /// Checks that the token can be used at `now_ms`.
    ///
    /// # Errors
    /// Returns the reason why it cannot.
    pub fn check(&self, now_ms: u64) -> Result<(), String> {
        let problem = if self.revoked_ms.is_some() {
            "was revoked".to_owned()
        } else if self.uses_left == Some(0) {
            "has already been used".to_owned()
        } else if let Some(expires_ms) = self.expires_ms.filter(|ms| *ms <= now_ms) {
            format!("expired {} s ago", (now_ms - expires_ms) / 1000)
        } else {
            return Ok(());
        };
        let id = short_id(&self.digest);
        Err(format!("token {id} {problem}; {NEW_TOKEN_HINT}"))
    }
}

/// The remedy for every unusable token or credential.
pub const NEW_TOKEN_HINT: &str = "ask an admin for a new token (`muster token create`)";

/// A registered key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    /// The hash of the public key.
    pub key: Digest,
    /// The identity of the key's holder.
    pub actor: Actor,
    /// The short id of the token that registered the key; empty for a founding coordinator.
    pub token: String,
    /// The registration time, in milliseconds since the epoch.
    pub created_ms: u64,
    /// The time of revocation, if any.
    pub revoked_ms: Option<u64>,
}

/// The roots, tokens and credentials of a cluster. All are empty in an open cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    roots: Vec<Digest>,
    active_root: usize,
    tokens: BTreeMap<Digest, Arc<Token>>,
    credentials: BTreeMap<Digest, Arc<Credential>>,
    /// The workers whose credentials are all revoked. Derived from `credentials`.
    revoked_workers: BTreeSet<String>,
}

impl Access {
    /// Rebuilds the state from a snapshot. `active_root` is an index into `roots`.
    #[must_use]
    pub fn restore(
        roots: Vec<Digest>,
        active_root: usize,
        tokens: impl IntoIterator<Item = Token>,
        credentials: impl IntoIterator<Item = Credential>,
    ) -> Self {
        let tokens = tokens.into_iter().map(Arc::new);
        let credentials = credentials.into_iter().map(Arc::new);
        let mut access = Self {
            active_root: active_root.min(roots.len().saturating_sub(1)),
            roots,
            tokens: tokens.map(|token| (token.digest, token)).collect(),
            credentials: credentials.map(|entry| (entry.key, entry)).collect(),
            revoked_workers: BTreeSet::new(),
        };
        access.index_revoked_workers();
        access
    }

    /// Returns the state for a group that is restored from a backup, whose coordinators have yet to
    /// register their keys and their root.
    #[must_use]
    pub fn for_new_group(&self) -> Self {
        let kept = self.credentials();
        let kept = kept.filter(|credential| credential.actor.role != Role::Coordinator);
        Self::restore(Vec::new(), 0, self.tokens().cloned(), kept.cloned())
    }

    /// Returns all roots, oldest first.
    #[must_use]
    pub fn roots(&self) -> &[Digest] {
        &self.roots
    }

    /// Returns the root that signs new certificates, or `None` in an open cluster.
    #[must_use]
    pub fn active_root(&self) -> Option<&Digest> {
        self.roots.get(self.active_root)
    }

    /// Returns the roots that a rotation has replaced.
    #[must_use]
    pub fn retired_roots(&self) -> &[Digest] {
        &self.roots[..self.active_root]
    }

    /// Iterates over the tokens, including recently expired and revoked ones.
    pub fn tokens(&self) -> impl Iterator<Item = &Token> {
        self.tokens.values().map(Arc::as_ref)
    }

    /// Iterates over the credentials, including recently revoked ones.
    pub fn credentials(&self) -> impl Iterator<Item = &Credential> {
        self.credentials.values().map(Arc::as_ref)
    }

    /// Returns the token whose secret has this hash.
    #[must_use]
    pub fn token(&self, digest: &Digest) -> Option<&Token> {
        self.tokens.get(digest).map(Arc::as_ref)
    }

    /// Returns the credential whose public key has this hash.
    #[must_use]
    pub fn credential(&self, key: &Digest) -> Option<&Credential> {
        self.credentials.get(key).map(Arc::as_ref)
    }

    /// Returns a credential of `actor` that is not revoked. A machine has at most one.
    #[must_use]
    pub fn valid_credential(&self, actor: &Actor) -> Option<&Credential> {
        self.credentials()
            .find(|credential| credential.actor == *actor && credential.revoked_ms.is_none())
    }

    /// Whether a worker was revoked and has not joined again.
    #[must_use]
    pub fn is_worker_revoked(&self, worker: &str) -> bool {
        self.revoked_workers.contains(worker)
    }

    fn index_revoked_workers(&mut self) {
        let workers = |is_revoked: bool| {
            let credentials = self.credentials();
            let matching = credentials.filter(move |credential| {
                credential.actor.role == Role::Worker
                    && credential.revoked_ms.is_some() == is_revoked
            });
            matching.map(|credential| &credential.actor.name)
        };
        let mut revoked: BTreeSet<String> = workers(true).cloned().collect();
        for name in workers(false) {
            revoked.remove(name);
        }
        self.revoked_workers = revoked;
    }
}

/// The private part of a submission. It is erased once the job has ended and stored its outputs.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct JobSecrets {
    /// The random key from which the ranks' tokens are derived; `None` for jobs that an older build
    /// accepted.
    pub key: Option<[u8; 32]>,
    /// The encrypted values of the job's secrets, by variable name.
    pub sealed: BTreeMap<String, Vec<u8>>,
}

impl std::fmt::Debug for JobSecrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.sealed.keys()).finish()
    }
}

#[cfg(test)]
mod tests;
