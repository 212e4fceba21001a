//! What the first stage contributes to a tied entry, on its way to the last one, which adds it to its own before any
//! two shards are summed: as a whole model does. Of an embedding that is a few rows.
//!
//! ```text
//! message = parts;  part = 0, all values | width, number of rows, their places, their values
//! ```
//! All of it is words of four bytes, little-endian.

use muster_tensor::{Device, Places, Tensor, read_at_once};

use super::Passage;
use crate::chain::Contribution;
use crate::learner::LearnerError;

impl Passage<'_> {
    /// Gives up the shard's contribution to a tied entry, as a message.
    ///
    /// # Errors
    /// When the device cannot be read.
    pub fn hand_on_tied(&mut self, number: usize) -> Result<Vec<u8>, LearnerError> {
        let mut bytes = Vec::new();
        for part in self.contributions.take_parts(number) {
            encode(part, &mut bytes)?;
        }
        Ok(bytes)
    }

    /// Takes such a message.
    ///
    /// # Errors
    /// When it is none for this entry.
    pub fn receive_tied(&mut self, number: usize, mut bytes: &[u8]) -> Result<(), LearnerError> {
        let entry = &self.chain.layout().entries()[number];
        while !bytes.is_empty() {
            let part = decode(&mut bytes, entry.len(), self.chain.device());
            let part = part.ok_or_else(|| {
                LearnerError(format!(
                    "the first stage sent what is no gradient of {}",
                    entry.name
                ))
            })?;
            self.contributions.add(vec![(number, part)]);
        }
        Ok(())
    }
}

fn encode(part: Contribution, bytes: &mut Vec<u8>) -> Result<(), LearnerError> {
    let (head, values) = match part {
        Contribution::Values(values) => (vec![0], values.into_vec()?),
        Contribution::Rows(places, rows) => {
            let [num_rows, width] = rows.dims().map(|size| size as u32);
            let (rows, places) = read_at_once(vec![rows], vec![places])?;
            (
                [vec![width, num_rows], places.concat()].concat(),
                rows.concat(),
            )
        }
    };
    bytes.extend_from_slice(bytemuck::cast_slice(&head));
    bytes.extend_from_slice(bytemuck::cast_slice(&values));
    Ok(())
}

/// The first part of `bytes`, for an entry of `len` elements.
fn decode(bytes: &mut &[u8], len: usize, device: &Device) -> Option<Contribution> {
    fn words<T: bytemuck::Pod>(bytes: &mut &[u8], count: usize) -> Option<Vec<T>> {
        Some(bytemuck::pod_collect_to_vec(
            bytes.split_off(..count.checked_mul(4)?)?,
        ))
    }
    let width = words::<u32>(bytes, 1)?[0] as usize;
    if width == 0 {
        return Some(Contribution::Values(Tensor::new(
            words(bytes, len)?,
            [len],
            device,
        )));
    }
    let num_rows = words::<u32>(bytes, 1)?[0] as usize;
    let places: Vec<u32> = words(bytes, num_rows)?;
    let rows = words(bytes, num_rows.checked_mul(width)?)?;
    let fits =
        len.is_multiple_of(width) && places.iter().all(|place| (*place as usize) < len / width);
    fits.then(|| {
        Contribution::Rows(
            Places::new(places, device),
            Tensor::new(rows, [num_rows, width], device),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_that_are_cut_off_or_beside_their_table_are_refused() {
        let host = &Device::Host;
        let rows = Tensor::new(vec![1.0, 2.0, 3.0, 4.0], [2, 2], host);
        let (mut bytes, mut again) = (Vec::new(), Vec::new());
        encode(
            Contribution::Rows(Places::new(vec![0, 4], host), rows),
            &mut bytes,
        )
        .unwrap();
        encode(decode(&mut &bytes[..], 10, host).unwrap(), &mut again).unwrap();
        assert_eq!(again, bytes);
        for len in [8, 11] {
            assert!(decode(&mut &bytes[..], len, host).is_none(), "{len}");
        }
        for end in 0..bytes.len() {
            assert!(decode(&mut &bytes[..end], 10, host).is_none(), "{end}");
        }
    }
}
