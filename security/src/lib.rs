//! Certificates, join tokens and TLS connections for secure clusters. The replicated list of tokens
//! and credentials is in `muster_cluster::access`, and the coordinator enforces the roles.
//!
//! 1. [`JoinToken`]: the text that an admin hands to a user or a machine.
//! 2. [`Key`]: a private key. `chain`: the verification of certificate chains. `authority`: a CA
//!    that issues them.
//! 3. [`Login`]: the key and certificate of a user or a worker. [`logins`]: the user's stored
//!    logins. [`Keyring`]: the keys and CAs of a coordinator.
//! 4. [`Connector`]: opens gRPC channels, and renews certificates. [`join()`]: exchanges a token
//!    for a login. [`Acceptor`]: the server's side of a handshake.
//! 5. [`status`]: the refusals that clients act on. [`SealingKey`]: authenticated encryption.
//!    [`Session`]: an encrypted exchange between peers that share a secret.
//!
//! Guarantees:
//!
//! - A private key is never sent, and its file is readable only by its owner.
//! - A client verifies the server against its pinned root before it sends anything.
//! - A connector with a login never falls back to plaintext.
//! - Invalid input produces an error, never a panic.

mod acceptor;
mod authority;
mod chain;
mod connector;
mod dial;
mod error;
pub mod files;
mod join;
mod key;
mod keyring;
mod login;
pub mod logins;
mod sealing;
mod session;
pub mod status;
mod token;

pub use acceptor::{Acceptor, PeerCertificate, TLS_HANDSHAKE_BYTE, TlsStream};
pub use connector::{Channel, Connector};
pub use dial::{probe, speaks_tls, trusted_root};
pub use error::{Error, Mismatch};
pub use join::{join, join_with_key};
pub use key::{Key, digest, random};
pub use keyring::{DEFAULT_CERTIFICATE_LIFETIME, Keyring};
pub use login::Login;
pub use muster_cluster::access::{Actor, Digest, Role};
pub use sealing::SealingKey;
pub use session::{KeyExchange, Session, SharedSecret};
pub use token::JoinToken;

#[cfg(test)]
mod tests;
