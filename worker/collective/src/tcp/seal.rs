//! The signed envelope shared by all handshakes between a job's processes. It is 80 bytes long,
//! with little-endian integers:
//!
//! | bytes | content |
//! |---|---|
//! | 0..8 | magic number that identifies the protocol |
//! | 8..12 | protocol version |
//! | 12..16 | total length |
//! | 16..48 | the body |
//! | 48..80 | BLAKE3 hash of bytes 0..48, keyed with the job's secret token |

use std::fmt;

use crate::frame::RejectReason;

/// The length of a handshake.
pub const HANDSHAKE_BYTES: usize = 80;

/// The length of the body, whose meaning each protocol defines.
pub const BODY_BYTES: usize = 32;

const BODY_OFFSET: usize = 16;
const SIGNED_BYTES: usize = BODY_OFFSET + BODY_BYTES;

/// The secret that a job's ranks share. It is used to sign handshakes and is never transmitted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Token(pub [u8; 16]);

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(secret)")
    }
}

/// Signs and verifies the handshakes of one protocol. No other protocol accepts them.
#[derive(Clone, Copy, Debug)]
pub struct HandshakeCodec {
    /// The magic number that identifies the protocol.
    pub magic: [u8; 8],
    /// The version of the protocol.
    pub version: u32,
    /// The context string from which, together with the token, the key is derived.
    pub context: &'static str,
}

impl HandshakeCodec {
    /// Encodes and signs a handshake.
    #[must_use]
    pub fn sign(&self, body: [u8; BODY_BYTES], token: Token) -> [u8; HANDSHAKE_BYTES] {
        let mut bytes = [0; HANDSHAKE_BYTES];
        bytes[0..8].copy_from_slice(&self.magic);
        bytes[8..12].copy_from_slice(&self.version.to_le_bytes());
        bytes[12..BODY_OFFSET].copy_from_slice(&(HANDSHAKE_BYTES as u32).to_le_bytes());
        bytes[BODY_OFFSET..SIGNED_BYTES].copy_from_slice(&body);
        let signature = self.signature(&bytes, token);
        bytes[SIGNED_BYTES..].copy_from_slice(signature.as_bytes());
        bytes
    }

    /// Verifies a possibly incomplete handshake and returns its body, or `None` if `bytes` is only
    /// a valid prefix.
    ///
    /// # Errors
    /// Returns an error as soon as the bytes cannot be a valid handshake.
    pub fn verify(
        &self,
        bytes: &[u8],
        token: Token,
    ) -> Result<Option<[u8; BODY_BYTES]>, RejectReason> {
        let prefix_len = bytes.len().min(self.magic.len());
        if bytes[..prefix_len] != self.magic[..prefix_len] {
            return Err(RejectReason::Magic);
        }
        if bytes.len() >= 12 && bytes[8..12] != self.version.to_le_bytes() {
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
        let signature = blake3::Hash::from_slice(&bytes[SIGNED_BYTES..]);
        // BLAKE3 hashes are compared in constant time.
        if signature.map_err(|_| RejectReason::Field)? != self.signature(bytes, token) {
            return Err(RejectReason::Token);
        }
        let body = bytes[BODY_OFFSET..SIGNED_BYTES].try_into();
        Ok(Some(body.expect("the range has the length of a body")))
    }

    fn signature(&self, bytes: &[u8; HANDSHAKE_BYTES], token: Token) -> blake3::Hash {
        let key = blake3::derive_key(self.context, &token.0);
        blake3::keyed_hash(&key, &bytes[..SIGNED_BYTES])
    }
}
