//! Framing for the loopback socket between a worker and its ranks: each message is prefixed with
//! its length as a little-endian `u32`. This module provides a blocking reader; other IO layers use
//! [`check_len`] and prost directly.

use std::io::{self, Read};

use prost::Message;

/// The maximum message length in bytes. A longer message is a protocol error.
pub const MAX_BYTES: usize = 16 << 20;

/// Encodes a message with its length prefix.
///
/// # Panics
/// Panics if the message is longer than [`MAX_BYTES`]. Muster never builds such a message.
#[must_use]
pub fn encode(message: &impl Message) -> Vec<u8> {
    let len = message.encoded_len();
    assert!(
        len <= MAX_BYTES,
        "a message of {len} bytes exceeds the maximum frame size"
    );
    let mut bytes = Vec::with_capacity(4 + len);
    bytes.extend(u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes());
    bytes.extend(message.encode_to_vec());
    bytes
}

/// Decodes and validates a length prefix.
///
/// # Errors
/// Returns an error if the length exceeds [`MAX_BYTES`], which means that the peer uses another
/// protocol.
pub fn check_len(prefix: [u8; 4]) -> io::Result<usize> {
    let len = u32::from_le_bytes(prefix);
    let is_valid = usize::try_from(len).is_ok_and(|len| len <= MAX_BYTES);
    if !is_valid {
        let text = format!(
            "frame length {len} exceeds the limit of {MAX_BYTES} bytes: the peer is not \
             using the Muster protocol"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidData, text));
    }
    Ok(len as usize)
}

/// Reads the next message, or returns `None` at the end of the stream.
///
/// # Errors
/// Returns an error if reading fails, the stream ends mid-message, or the data is not a valid
/// message.
pub fn read<M: Message + Default>(stream: &mut impl Read) -> io::Result<Option<M>> {
    let mut prefix = [0; 4];
    if stream.read(&mut prefix[..1])? == 0 {
        return Ok(None);
    }
    stream.read_exact(&mut prefix[1..])?;
    let mut bytes = vec![0; check_len(prefix)?];
    stream.read_exact(&mut bytes)?;
    M::decode(&bytes[..])
        .map(Some)
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;

    #[test]
    fn messages_round_trip_in_order() {
        let key = v1::RankKey {
            job: "job".to_owned(),
            history: 1,
            generation: 2,
            rank: 3,
            process: 4,
        };
        let started = v1::RankStarted {
            key: Some(key),
            pid: 77,
        };
        let bytes = [encode(&started), encode(&v1::RankStarted::default())].concat();
        let mut stream = &bytes[..];
        assert_eq!(read(&mut stream).unwrap(), Some(started));
        assert_eq!(read(&mut stream).unwrap(), Some(v1::RankStarted::default()));
        assert_eq!(read::<v1::RankStarted>(&mut stream).unwrap(), None);
    }

    #[test]
    fn malformed_frames_are_rejected() {
        let oversized = u32::MAX.to_le_bytes();
        assert!(
            read::<v1::RankStarted>(&mut &oversized[..])
                .unwrap_err()
                .to_string()
                .contains("not using the Muster protocol")
        );
        assert!(
            read::<v1::RankStarted>(&mut &[1, 0][..]).is_err(),
            "truncated length"
        );
        assert!(
            read::<v1::RankStarted>(&mut &[9, 0, 0, 0, 1][..]).is_err(),
            "truncated message"
        );
        assert!(
            read::<v1::RankStarted>(&mut &[2, 0, 0, 0, 0xff, 0xff][..]).is_err(),
            "garbage"
        );
    }
}
