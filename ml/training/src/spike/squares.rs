//! The squared norm of one shard's gradient in a built-in model.

use crate::finite::NotFinite;
use crate::flat_params::{Entry, Group};

/// The fixed-point value of 1. Norms saturate at about 7e10.
const ONE: f64 = (1_u64 << 56) as f64;

/// The number of independent sums, and the number of terms that each adds in f32.
const LANES: usize = 64;
const ROWS: usize = 256;

/// A sum of squares in fixed point. Pipeline stages add their tensors in an order that depends on
/// the number of ranks, which must not change the result.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Squares(u128);

impl Squares {
    /// Converts a sum of squares to fixed point.
    #[must_use]
    pub fn new(squares: f64) -> Self {
        Self((squares * ONE) as u128)
    }

    /// Adds the gradient of one tensor, and returns its first non-finite value.
    pub fn scan(&mut self, entry: &Entry, values: &[f32]) -> Option<NotFinite> {
        let squares: f64 = values.chunks(LANES * ROWS).map(block_squares).sum();
        if entry.group != Group::Buffer {
            *self = self.plus(Self::new(squares));
        }
        if squares.is_finite() {
            None
        } else {
            NotFinite::find_in_part(None, entry.offset, values)
        }
    }

    /// Returns the sum of both.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }

    /// Returns the square root of the sum.
    #[must_use]
    pub fn norm(self) -> f64 {
        (self.0 as f64 / ONE).sqrt()
    }

    /// Encodes the sum as the payload of a shard's metadata.
    #[must_use]
    pub fn encode(self) -> Vec<u8> {
        self.0.to_le_bytes().to_vec()
    }

    /// Decodes the output of [`Self::encode`]. Any other payload reads as zero.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Self {
        Self(payload.try_into().map_or(0, u128::from_le_bytes))
    }
}

fn block_squares(values: &[f32]) -> f64 {
    let (rows, rest) = values.as_chunks::<LANES>();
    let sums = muster_tensor::vectorized(
        #[inline(always)]
        || {
            let mut sums = [0.0_f32; LANES];
            for row in rows {
                for (sum, value) in sums.iter_mut().zip(row) {
                    // The square of a smaller value could be subnormal, which is slow on CPUs.
                    let value = if value.abs() < 1e-18 { 0.0 } else { *value };
                    *sum += value * value;
                }
            }
            sums
        },
    );
    let rest = rest.iter().map(|value| value * value);
    sums.into_iter().chain(rest).map(f64::from).sum()
}
