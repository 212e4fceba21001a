//! Sends the first pipeline stage's gradient for a tied weight to the last stage. The last stage
//! adds the two gradients for each shard before any shards are summed. This matches the summation
//! order of an unpartitioned model. For an embedding, only a few rows are sent.
//!
//! ```text
//! message     = a sequence of dense or sparse parts
//! dense part  = 0, all values
//! sparse part = width, number of rows, row indices, row values
//! ```
//! All fields are little-endian 32-bit words.

use muster_tensor::{Device, Indices, Tensor, read_at_once};

use super::ShardPass;
use crate::learner::LearnerError;
use crate::sequential::Contribution;

impl ShardPass<'_> {
    /// Removes this stage's gradient for the tied weight at `index` and encodes it as a message.
    ///
    /// # Errors
    /// Returns an error if the device cannot be read.
    pub fn take_tied(&mut self, index: usize) -> Result<Vec<u8>, LearnerError> {
        let mut bytes = Vec::new();
        for part in self.contributions.take_parts(index) {
            encode(part, &mut bytes)?;
        }
        Ok(bytes)
    }

    /// Adds the gradient in a message from [`Self::take_tied`].
    ///
    /// # Errors
    /// Returns an error if the message is not valid for this entry.
    pub fn receive_tied(&mut self, index: usize, mut bytes: &[u8]) -> Result<(), LearnerError> {
        let entry = &self.model.layout().entries()[index];
        while !bytes.is_empty() {
            let part = decode(&mut bytes, entry.len(), self.model.device());
            let part = part.ok_or_else(|| {
                LearnerError(format!(
                    "the first stage sent an invalid gradient for {}",
                    entry.name
                ))
            })?;
            self.contributions.add(vec![(index, part)]);
        }
        Ok(())
    }
}

fn encode(part: Contribution, bytes: &mut Vec<u8>) -> Result<(), LearnerError> {
    let (header, values) = match part {
        Contribution::Values(values) => (vec![0], values.into_vec()?),
        Contribution::Rows(row_indices, rows) => {
            let [num_rows, width] = rows.dims().map(|size| size as u32);
            let (rows, row_indices) = read_at_once(vec![rows], vec![row_indices])?;
            (
                [vec![width, num_rows], row_indices.concat()].concat(),
                rows.concat(),
            )
        }
    };
    bytes.extend_from_slice(bytemuck::cast_slice(&header));
    bytes.extend_from_slice(bytemuck::cast_slice(&values));
    Ok(())
}

/// Decodes the next part from `bytes`, for an entry of `len` elements.
fn decode(bytes: &mut &[u8], len: usize, device: &Device) -> Option<Contribution> {
    fn read_words<T: bytemuck::Pod>(bytes: &mut &[u8], count: usize) -> Option<Vec<T>> {
        Some(bytemuck::pod_collect_to_vec(
            bytes.split_off(..count.checked_mul(4)?)?,
        ))
    }
    let width = read_words::<u32>(bytes, 1)?[0] as usize;
    if width == 0 {
        return Some(Contribution::Values(Tensor::new(
            read_words(bytes, len)?,
            [len],
            device,
        )));
    }
    let num_rows = read_words::<u32>(bytes, 1)?[0] as usize;
    let row_indices: Vec<u32> = read_words(bytes, num_rows)?;
    let rows = read_words(bytes, num_rows.checked_mul(width)?)?;
    let is_valid =
        len.is_multiple_of(width) && row_indices.iter().all(|row| (*row as usize) < len / width);
    is_valid.then(|| {
        Contribution::Rows(
            Indices::new(row_indices, device),
            Tensor::new(rows, [num_rows, width], device),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_or_out_of_range_rows_are_rejected() {
        let host = &Device::Host;
        let rows = Tensor::new(vec![1.0, 2.0, 3.0, 4.0], [2, 2], host);
        let mut bytes = Vec::new();
        let mut reencoded = Vec::new();
        encode(
            Contribution::Rows(Indices::new(vec![0, 4], host), rows),
            &mut bytes,
        )
        .unwrap();
        encode(decode(&mut &bytes[..], 10, host).unwrap(), &mut reencoded).unwrap();
        assert_eq!(reencoded, bytes);
        for len in [8, 11] {
            assert!(decode(&mut &bytes[..], len, host).is_none(), "{len}");
        }
        for end in 0..bytes.len() {
            assert!(decode(&mut &bytes[..end], 10, host).is_none(), "{end}");
        }
    }
}
