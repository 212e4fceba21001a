//! The identity of a machine, and the credentials of a worker's file server. The worker shares one
//! secret with the leader, which gives other workers a ticket for each folder that they may use.

use std::os::unix::fs::MetadataExt as _;

/// The key from which a file server's credentials are derived.
pub type Secret = [u8; 32];

/// Returns the key of a file server's handshake.
#[must_use]
pub fn token(secret: &Secret) -> [u8; 16] {
    let key = blake3::derive_key("muster file server token v1", secret);
    std::array::from_fn(|index| key[index])
}

/// Returns the proof that its bearer may use `folder`. Hashes are compared in constant time.
#[must_use]
pub fn ticket(secret: &Secret, folder: &str) -> blake3::Hash {
    blake3::keyed_hash(secret, folder.as_bytes())
}

/// Returns an id of this machine: the kernel's boot id, a slash, and an id of the network
/// namespace. Containers on one host differ only in the second part.
#[must_use]
pub fn machine_id() -> String {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let network = std::fs::metadata("/proc/self/ns/net").map_or(0, |namespace| namespace.ino());
    format!("{}/{network}", boot.trim())
}
