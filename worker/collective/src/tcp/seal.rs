//! The challenge-response that opens every connection between a job's processes.
//!
//! ```text
//! acceptor -> dialer   challenge   the acceptor's nonce
//! dialer -> acceptor   hello       the dialer's nonce, and a body that identifies it
//! acceptor -> dialer   reply       a body that accepts or refuses it
//! ```
//!
//! Each message is 112 bytes long, with little-endian integers:
//!
//! | bytes | content |
//! |---|---|
//! | 0..8 | magic number that identifies the protocol |
//! | 8..12 | protocol version |
//! | 12..16 | total length |
//! | 16..48 | the body; zero in a challenge |
//! | 48..80 | the sender's random nonce |
//! | 80..112 | the signature: a keyed BLAKE3 hash of bytes 0..80 |
//!
//! The first signing key is derived from the job's secret token, and each later key from the
//! previous key and message. The hello and the reply therefore depend on their receiver's nonce,
//! and cannot be replayed or reflected. A replayed challenge proves nothing, and is not relied on.
//! The keys of an encrypted connection are derived from the last key, one for each direction.

use std::{fmt, io};

use ring::rand::{SecureRandom as _, SystemRandom};

use crate::error::RejectReason;
use crate::records::{Cipher, Opener, Sealer};

/// The length of a handshake message.
pub const HANDSHAKE_BYTES: usize = 112;

/// The length of the body, whose meaning each protocol defines.
pub const BODY_BYTES: usize = 32;

/// The body of a challenge.
pub(crate) const CHALLENGE: [u8; BODY_BYTES] = [0; BODY_BYTES];

const BODY_OFFSET: usize = 16;
const NONCE_OFFSET: usize = BODY_OFFSET + BODY_BYTES;
const NONCE_BYTES: usize = 32;
const SIGNED_BYTES: usize = NONCE_OFFSET + NONCE_BYTES;

/// The secret that a job's ranks share. It is used to sign handshakes and is never transmitted.
#[derive(Clone, Copy)]
pub struct Token(pub [u8; 16]);

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(secret)")
    }
}

/// The settings that both ends of a connection must share. The handshake fails if either differs.
#[derive(Clone, Copy, Debug)]
pub struct Credentials {
    /// The shared secret.
    pub token: Token,
    /// Whether the data after the handshake is encrypted and authenticated.
    pub is_encrypted: bool,
}

/// The identity of a protocol. No other protocol accepts its handshakes.
#[derive(Clone, Copy, Debug)]
pub struct Protocol {
    /// The magic number that identifies the protocol.
    pub magic: [u8; 8],
    pub version: u32,
    /// The context string from which, together with the token, the keys are derived.
    pub context: &'static str,
}

/// One end of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Side {
    Dialer,
    Acceptor,
}

/// One end's state during one handshake. It performs no IO.
pub(crate) struct Session {
    protocol: Protocol,
    is_encrypted: bool,
    nonce: [u8; NONCE_BYTES],
    /// The key of the next message.
    key: [u8; 32],
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Session(secret)")
    }
}

impl Session {
    /// Starts a handshake with a random nonce.
    pub(crate) fn new(protocol: Protocol, credentials: Credentials) -> io::Result<Self> {
        let mut nonce = [0; NONCE_BYTES];
        let filled = SystemRandom::new().fill(&mut nonce);
        filled.map_err(|_| io::Error::other("the system has no random numbers"))?;
        Ok(Self::with_nonce(protocol, credentials, nonce))
    }

    fn with_nonce(protocol: Protocol, credentials: Credentials, nonce: [u8; NONCE_BYTES]) -> Self {
        let Credentials {
            token,
            is_encrypted,
        } = credentials;
        let material = [&token.0[..], &[u8::from(is_encrypted)]].concat();
        Self {
            key: blake3::derive_key(protocol.context, &material),
            protocol,
            is_encrypted,
            nonce,
        }
    }

    /// Encodes and signs the next message.
    pub(crate) fn sign(&mut self, body: [u8; BODY_BYTES]) -> [u8; HANDSHAKE_BYTES] {
        let mut bytes = [0; HANDSHAKE_BYTES];
        bytes[0..8].copy_from_slice(&self.protocol.magic);
        bytes[8..12].copy_from_slice(&self.protocol.version.to_le_bytes());
        bytes[12..BODY_OFFSET].copy_from_slice(&(HANDSHAKE_BYTES as u32).to_le_bytes());
        bytes[BODY_OFFSET..NONCE_OFFSET].copy_from_slice(&body);
        bytes[NONCE_OFFSET..SIGNED_BYTES].copy_from_slice(&self.nonce);
        let signature = self.hash(&bytes[..SIGNED_BYTES]);
        bytes[SIGNED_BYTES..].copy_from_slice(signature.as_bytes());
        self.key = self.hash(&bytes).into();
        bytes
    }

    /// Verifies the next message and returns its body, or `None` if `bytes` is only a valid prefix.
    /// Returns an error as soon as the bytes cannot be a valid message.
    pub(crate) fn verify(
        &mut self,
        bytes: &[u8],
    ) -> Result<Option<[u8; BODY_BYTES]>, RejectReason> {
        let Protocol { magic, version, .. } = self.protocol;
        let prefix_len = bytes.len().min(magic.len());
        if bytes[..prefix_len] != magic[..prefix_len] {
            return Err(RejectReason::Magic);
        }
        if bytes.len() >= 12 && bytes[8..12] != version.to_le_bytes() {
            return Err(RejectReason::Version);
        }
        if bytes.len() >= BODY_OFFSET
            && bytes[12..BODY_OFFSET] != (HANDSHAKE_BYTES as u32).to_le_bytes()
        {
            return Err(RejectReason::Length);
        }
        let Some(bytes) = bytes.first_chunk::<HANDSHAKE_BYTES>() else {
            return Ok(None);
        };
        // BLAKE3 hashes are compared in constant time.
        if self.hash(&bytes[..SIGNED_BYTES]) != bytes[SIGNED_BYTES..] {
            return Err(RejectReason::Token);
        }
        self.key = self.hash(bytes).into();
        let body = bytes[BODY_OFFSET..NONCE_OFFSET].try_into();
        Ok(Some(body.expect("the range has the length of a body")))
    }

    /// Ends the handshake. Returns the cipher of `side` if the connection is encrypted.
    pub(crate) fn finish(self, side: Side) -> Option<Cipher> {
        let (sent, received) = match side {
            Side::Dialer => ("from the dialer", "from the acceptor"),
            Side::Acceptor => ("from the acceptor", "from the dialer"),
        };
        self.is_encrypted.then(|| Cipher {
            sealer: Sealer::new(self.hash(sent.as_bytes()).into()),
            opener: Opener::new(self.hash(received.as_bytes()).into()),
        })
    }

    /// Hashes with the current key. Signatures, later keys and cipher keys are independent, because
    /// their inputs differ in length.
    fn hash(&self, bytes: &[u8]) -> blake3::Hash {
        blake3::keyed_hash(&self.key, bytes)
    }
}

#[cfg(test)]
mod tests;
