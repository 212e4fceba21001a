//! Point-to-point transfer of arbitrarily long vectors, as a sequence of bounded messages.
//!
//! The first message is the element count (8 bytes), so a length mismatch is detected before any
//! data is transferred. The elements follow, at most [`MESSAGE_ELEMENTS`] per message. All values
//! are little-endian. The timeout applies to each message, so it does not limit a vector's length.

use std::time::Duration;

use muster_cluster::RankId;

use super::Group;
use crate::error::Error;
use crate::values::le_bytes;

/// The number of elements per message (64 MiB). One message fits in the receiver's queue without
/// blocking the sender.
const MESSAGE_ELEMENTS: usize = (64 << 20) / size_of::<f32>();

impl Group {
    /// Sends a vector of any length to another rank, which receives it with [`Self::recv_vector`].
    /// Returns once the entire vector is queued.
    ///
    /// About two messages' worth of data can be buffered. Beyond that, the call blocks until the
    /// receiver reads, or until the receiver itself blocks in a send.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::send`].
    pub fn send_vector(
        &mut self,
        to: RankId,
        values: &[f32],
        timeout: Duration,
    ) -> Result<(), Error> {
        let num_elements = values.len() as u64;
        self.send(to, num_elements.to_le_bytes().to_vec(), timeout)?;
        for message in values.chunks(MESSAGE_ELEMENTS) {
            self.send(to, le_bytes(message).into_owned(), timeout)?;
        }
        Ok(())
    }

    /// Receives the next vector from another rank into a pooled buffer of `num_elements` elements.
    ///
    /// # Errors
    /// Returns the errors of [`Self::recv`], or [`Error::Protocol`] if the sender's vector has a
    /// different length. After [`Error::TimedOut`], the group remains usable only if no part of the
    /// vector had arrived. Otherwise it fails, because the rest may still arrive.
    pub fn recv_vector(
        &mut self,
        from: RankId,
        num_elements: usize,
        timeout: Duration,
    ) -> Result<Vec<f32>, Error> {
        let length_prefix = self.recv(from, timeout)?;
        if length_prefix != (num_elements as u64).to_le_bytes() {
            let detail = match <[u8; 8]>::try_from(length_prefix.as_slice()) {
                Ok(len) => format!("a vector of {} elements", u64::from_le_bytes(len)),
                Err(_) => format!("a message of {} bytes", length_prefix.len()),
            };
            let detail = format!("received {detail}: expected a vector of {num_elements} elements");
            return Err(self.fail(Error::Protocol { rank: from, detail }));
        }
        let mut values = self.pool.take(num_elements);
        for part in values.chunks_mut(MESSAGE_ELEMENTS) {
            let message = self.recv(from, timeout);
            let message = message.map_err(|error| self.fail(error))?;
            let len = message.len();
            let expected = size_of_val(part);
            if len != expected {
                let detail = format!("received {len} bytes of vector data: expected {expected}");
                return Err(self.fail(Error::Protocol { rank: from, detail }));
            }
            let (bytes, _) = message.as_chunks();
            for (value, bytes) in part.iter_mut().zip(bytes) {
                *value = f32::from_le_bytes(*bytes);
            }
        }
        Ok(values)
    }
}
