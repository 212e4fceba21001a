//! The gRPC refusals of a secure coordinator that a client acts on.

use muster_cluster::access::Digest;
use tonic::{Code, Status};

/// Marks a refusal that a new certificate resolves.
const RENEW_KEY: &str = "muster-renew";
/// Marks the refusal of a revoked credential.
const REVOKED_KEY: &str = "muster-revoked";
/// Lists the server's roots in the refusal of a caller without a certificate.
const ROOTS_KEY: &str = "muster-ca";

/// Returns the refusal of a certificate that has expired, or whose root is retired.
#[must_use]
pub fn stale() -> Status {
    let message = "the certificate has expired or is from a replaced CA, and must be renewed";
    with_metadata(message, RENEW_KEY, "1")
}

/// Whether the caller should renew its certificate and retry.
#[must_use]
pub fn is_stale(status: &Status) -> bool {
    status.metadata().contains_key(RENEW_KEY)
}

/// Returns the refusal of a revoked credential.
#[must_use]
pub fn revoked(message: &str) -> Status {
    with_metadata(message, REVOKED_KEY, "1")
}

/// Whether the caller's credential was revoked.
#[must_use]
pub fn is_revoked(status: &Status) -> bool {
    status.metadata().contains_key(REVOKED_KEY)
}

/// Returns the refusal of a caller without a certificate. It lists the server's roots, so that the
/// caller can find a stored login that knows the cluster under another address.
#[must_use]
pub fn login_required(roots: &[Digest]) -> Status {
    let message = "this coordinator is secure, and requires a login: run `muster login HOST:PORT \
                   --token TOKEN`, or pass --token to a worker; an admin creates tokens with \
                   `muster token create`";
    let roots: Vec<String> = roots.iter().map(hex::encode).collect();
    with_metadata(message, ROOTS_KEY, &roots.join(","))
}

/// Whether a status is a [`login_required`] refusal from a server that has this root.
#[must_use]
pub fn requires_login_with(status: &Status, root: &Digest) -> bool {
    let roots = status.metadata().get(ROOTS_KEY);
    let roots = roots.and_then(|roots| roots.to_str().ok());
    roots.is_some_and(|roots| roots.contains(&hex::encode(root)))
}

fn with_metadata(message: &str, key: &'static str, value: &str) -> Status {
    let mut status = Status::new(Code::Unauthenticated, message);
    if let Ok(value) = value.parse() {
        status.metadata_mut().insert(key, value);
    }
    status
}
