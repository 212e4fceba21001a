//! Encrypts and authenticates one direction of a byte stream, as AES-256-GCM records.
//!
//! | bytes | content |
//! |---|---|
//! | 4, 16 | the encrypted length of the data (little-endian), and its tag |
//! | length, 16 | the encrypted data, and its tag |
//!
//! The length has its own tag, so that a changed length cannot make the receiver wait for data that
//! never arrives. The nonce counts the tags, so a record that is dropped, repeated or moved fails
//! authentication too.

use std::io::{self, ErrorKind, Read};
use std::ops::Range;
use std::{fmt, mem};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use crate::error::RejectReason;

/// The maximum length of a record's data. A 256 KiB piece of a vector and its frame header take
/// three records, each of which fits in the CPU cache.
pub(crate) const MAX_RECORD_BYTES: usize = 96 << 10;

const TAG_BYTES: usize = 16;
const LENGTH_BYTES: usize = size_of::<u32>();
const HEADER_BYTES: usize = LENGTH_BYTES + TAG_BYTES;

/// The number of bytes to read while the next record's length is unknown.
const READ_AHEAD_BYTES: usize = 16 << 10;

/// The number of tags after which a key is replaced. A key then encrypts at most 48 GiB, which is
/// below the limit for AES-GCM in TLS 1.3 (RFC 8446, section 5.5).
const TAGS_PER_KEY: u64 = if cfg!(test) { 5 } else { 1 << 20 };

/// Both directions of one end of a stream.
#[derive(Debug)]
pub(crate) struct Cipher {
    pub(crate) sealer: Sealer,
    pub(crate) opener: Opener,
}

/// The sequence of keys and nonces of one direction.
struct Keys {
    secret: [u8; 32],
    key: LessSafeKey,
    num_tags: u64,
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Keys(secret)")
    }
}

impl Keys {
    fn new(secret: [u8; 32]) -> Self {
        let key = blake3::derive_key("muster record key v1", &secret);
        let key = UnboundKey::new(&AES_256_GCM, &key).expect("the key has 32 bytes");
        Self {
            secret,
            key: LessSafeKey::new(key),
            num_tags: 0,
        }
    }

    /// Returns a pair of key and nonce that has not been used before.
    fn advance(&mut self) -> (&LessSafeKey, Nonce) {
        if self.num_tags == TAGS_PER_KEY {
            *self = Self::new(blake3::derive_key("muster record secret v1", &self.secret));
        }
        let mut nonce = [0; NONCE_LEN];
        nonce[..8].copy_from_slice(&self.num_tags.to_le_bytes());
        self.num_tags += 1;
        (&self.key, Nonce::assume_unique_for_key(nonce))
    }
}

/// The sending end of one direction.
#[derive(Debug)]
pub(crate) struct Sealer(Keys);

impl Sealer {
    /// Creates a sealer. No other sealer may have the same `secret`.
    pub(crate) fn new(secret: [u8; 32]) -> Self {
        Self(Keys::new(secret))
    }

    /// Encrypts the concatenation of `parts`, and appends the records to `output`.
    pub(crate) fn seal<'a>(
        &mut self,
        parts: impl IntoIterator<Item = &'a [u8]> + Clone,
        output: &mut Vec<u8>,
    ) {
        let mut num_left: usize = parts.clone().into_iter().map(<[u8]>::len).sum();
        let mut start = output.len();
        let mut end = output.len();
        for mut part in parts {
            while !part.is_empty() {
                if output.len() >= end {
                    let len = num_left.min(MAX_RECORD_BYTES);
                    num_left -= len;
                    output.extend((len as u32).to_le_bytes());
                    self.seal_from(output.len() - LENGTH_BYTES, output);
                    start = output.len();
                    end = output.len() + len;
                }
                let (taken, rest) = part.split_at(part.len().min(end - output.len()));
                output.extend_from_slice(taken);
                part = rest;
                if output.len() == end {
                    self.seal_from(start, output);
                }
            }
        }
    }

    /// Encrypts `output[start..]` in place, and appends the tag.
    fn seal_from(&mut self, start: usize, output: &mut Vec<u8>) {
        let (key, nonce) = self.0.advance();
        let tag = key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut output[start..]);
        output.extend_from_slice(tag.expect("a record is short enough").as_ref());
    }
}

/// The receiving end of one direction. It returns only authenticated data.
#[derive(Debug)]
pub(crate) struct Opener {
    keys: Keys,
    buffer: Vec<u8>,
    /// The decrypted bytes in `buffer` that have not been returned yet.
    opened: Range<usize>,
    /// The received bytes in `buffer` that have not been decrypted yet.
    sealed: Range<usize>,
    /// The length of the next record's data, once its header is decrypted.
    next_len: Option<usize>,
    has_failed: bool,
}

impl Opener {
    pub(crate) fn new(secret: [u8; 32]) -> Self {
        Self {
            keys: Keys::new(secret),
            buffer: Vec::new(),
            opened: 0..0,
            sealed: 0..0,
            next_len: None,
            has_failed: false,
        }
    }

    /// Reads decrypted data, like [`Read::read`]. The call may be repeated after `source` would
    /// have blocked. After a record fails authentication, every call fails.
    pub(crate) fn read(&mut self, source: &mut impl Read, into: &mut [u8]) -> io::Result<usize> {
        while self.opened.is_empty() {
            let needed = self.next_len.map_or(HEADER_BYTES, |len| len + TAG_BYTES);
            if self.has_failed {
                return Err(io::Error::other(RejectReason::Authentication));
            } else if self.sealed.len() >= needed {
                self.has_failed = self.open(needed).is_none();
            } else if self.receive(source, needed)? == 0 {
                return if self.sealed.is_empty() && self.next_len.is_none() {
                    Ok(0)
                } else {
                    Err(ErrorKind::UnexpectedEof.into())
                };
            }
        }
        let len = (&self.buffer[self.opened.clone()]).read(into)?;
        self.opened.start += len;
        Ok(len)
    }

    /// Returns whether [`Self::read`] may return data although the source has none.
    pub(crate) fn has_buffered(&self) -> bool {
        !self.opened.is_empty() || self.sealed.len() > HEADER_BYTES
    }

    /// Returns whether a record failed authentication.
    pub(crate) fn has_failed(&self) -> bool {
        self.has_failed
    }

    /// Reads towards `needed` sealed bytes. Of the following record, it reads only the header. A
    /// link delivers all buffered frames at once, so reading further would defeat backpressure.
    fn receive(&mut self, source: &mut impl Read, needed: usize) -> io::Result<usize> {
        let limit = match self.next_len {
            Some(_) => needed + HEADER_BYTES,
            None => READ_AHEAD_BYTES,
        };
        if self.sealed.start > 0 {
            self.buffer.copy_within(self.sealed.clone(), 0);
            self.sealed = 0..self.sealed.len();
        }
        self.buffer.resize(self.buffer.len().max(limit), 0);
        let len = source.read(&mut self.buffer[self.sealed.end..limit])?;
        self.sealed.end += len;
        Ok(len)
    }

    /// Decrypts the next `num_bytes` bytes, a header or data. Returns `None` if they are invalid.
    fn open(&mut self, num_bytes: usize) -> Option<()> {
        let end = self.sealed.start + num_bytes;
        let start = mem::replace(&mut self.sealed.start, end);
        let (key, nonce) = self.keys.advance();
        let opened = key.open_in_place(nonce, Aad::empty(), &mut self.buffer[start..end]);
        let opened = opened.ok()?;
        if self.next_len.take().is_some() {
            self.opened = start..start + opened.len();
        } else {
            let len = u32::from_le_bytes(*opened.first_chunk()?) as usize;
            self.next_len = Some((1..=MAX_RECORD_BYTES).contains(&len).then_some(len)?);
        }
        Some(())
    }
}

#[cfg(test)]
mod tests;
