//! Detects NaN and infinite values, and builds the messages that explain why an update was not
//! applied. The trainer decides whether the job stops or skips such a step.

use std::fmt;

use muster_cluster::ShardId;

use crate::flat_params::Layout;

/// The number of values per scan block. The search can exit early only between blocks.
const SCAN_BLOCK_LEN: usize = 4096;

/// The maximum number of data rows listed in a message.
const MAX_ROWS: usize = 8;

/// The first NaN or infinite value in a vector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotFinite {
    /// The zero-based element index.
    pub index: u64,
    /// The kind of value.
    pub value: NonFiniteKind,
}

/// The norm and the first non-finite value of a vector. Both are needed before an update.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct VectorStats {
    /// The L2 norm excluding buffers, as computed by [`crate::clip::global_norm`].
    pub norm: f64,
    /// The first non-finite value.
    pub not_finite: Option<NotFinite>,
}

/// The kind of a non-finite value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NonFiniteKind {
    /// A NaN with any payload.
    Nan,
    /// Positive infinity.
    Infinity,
    /// Negative infinity.
    NegativeInfinity,
}

impl fmt::Display for NonFiniteKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            NonFiniteKind::Nan => "NaN",
            NonFiniteKind::Infinity => "inf",
            NonFiniteKind::NegativeInfinity => "-inf",
        })
    }
}

impl NotFinite {
    /// Finds the first NaN or infinite value.
    #[must_use]
    pub fn find(values: &[f32]) -> Option<Self> {
        // Having no early exit inside a block lets the compiler vectorize the loop.
        let has_non_finite = |block: &[f32]| {
            let largest = muster_tensor::vectorized(
                #[inline(always)]
                || {
                    block
                        .iter()
                        .fold(0, |largest, x| x.abs().to_bits().max(largest))
                },
            );
            largest >= f32::INFINITY.to_bits()
        };
        let block = values.chunks(SCAN_BLOCK_LEN).position(has_non_finite)?;
        let start = block * SCAN_BLOCK_LEN;
        let index = start + values[start..].iter().position(|x| !x.is_finite())?;
        let value = values[index];
        Some(Self {
            index: index as u64,
            value: if value.is_nan() {
                NonFiniteKind::Nan
            } else if value > 0.0 {
                NonFiniteKind::Infinity
            } else {
                NonFiniteKind::NegativeInfinity
            },
        })
    }

    /// Searches `values`, a slice that begins at offset `start` of a larger vector. `previous` is
    /// the result from other slices. Returns whichever result has the lower index.
    #[must_use]
    pub fn find_in_part(previous: Option<Self>, start: usize, values: &[f32]) -> Option<Self> {
        let found = Self::find(values).map(|found| Self {
            index: found.index + start as u64,
            ..found
        });
        Self::first([previous, found])
    }

    /// Returns the value with the lower index.
    #[must_use]
    pub fn first(candidates: [Option<Self>; 2]) -> Option<Self> {
        candidates
            .into_iter()
            .flatten()
            .min_by_key(|candidate| candidate.index)
    }

    /// Describes the value and the tensor it is in, for example `NaN in conv1.weight, element 12`.
    #[must_use]
    pub fn describe(self, layout: &Layout) -> String {
        let index = self.index;
        let entry = layout.entries().iter().find(|entry| {
            let range = entry.range();
            (range.start as u64..range.end as u64).contains(&index)
        });
        match entry {
            Some(entry) => {
                let element = index - entry.offset as u64;
                format!("{} in {}, element {element}", self.value, entry.name)
            }
            None => format!("{} in element {index}", self.value),
        }
    }
}

/// The reason why a step's update cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NonFiniteCause {
    /// The gradient of a shard is not finite.
    Contribution {
        /// The first affected shard.
        shard: ShardId,
        /// A description of the first non-finite value in that shard's gradient.
        description: String,
        /// The zero-based data file rows of the shard's samples.
        rows: Vec<u64>,
        /// The number of other affected shards.
        num_others: usize,
    },
    /// Each shard's gradient is finite, but their sum is not.
    Sum {
        /// A description of the first non-finite value.
        description: String,
    },
}

impl fmt::Display for NonFiniteCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NonFiniteCause::Contribution {
                shard,
                description,
                rows,
                num_others,
            } => {
                let listed = &rows[..rows.len().min(MAX_ROWS)];
                let listed: Vec<String> = listed.iter().map(u64::to_string).collect();
                write!(
                    f,
                    "the gradient of shard {shard} is not finite ({description}); its samples are rows {}",
                    listed.join(", ")
                )?;
                match rows.len().saturating_sub(MAX_ROWS) {
                    0 => {}
                    more => write!(f, " and {more} more")?,
                }
                f.write_str(" of the data, counted from 0")?;
                match num_others {
                    0 => Ok(()),
                    1 => f.write_str("; 1 other shard is also affected"),
                    others => write!(f, "; {others} other shards are also affected"),
                }
            }
            NonFiniteCause::Sum { description } => write!(
                f,
                "the gradient is not finite ({description}): each shard's gradient is finite, but \
                 their sum overflows"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flat_params::Group;

    #[test]
    fn first_non_finite_value_is_found_at_any_position() {
        let finite = vec![f32::MAX; 3 * SCAN_BLOCK_LEN + 5];
        assert_eq!(NotFinite::find(&finite), None);
        assert_eq!(NotFinite::find(&[]), None);
        let kinds = [
            (f32::NAN, NonFiniteKind::Nan),
            (-f32::NAN, NonFiniteKind::Nan),
            (f32::INFINITY, NonFiniteKind::Infinity),
            (f32::NEG_INFINITY, NonFiniteKind::NegativeInfinity),
        ];
        for index in [
            0,
            1,
            SCAN_BLOCK_LEN - 1,
            SCAN_BLOCK_LEN,
            2 * SCAN_BLOCK_LEN + 17,
            3 * SCAN_BLOCK_LEN + 4,
        ] {
            for (non_finite, value) in kinds {
                let mut values = finite.clone();
                values[index] = non_finite;
                // A later non-finite value is not reported.
                values[3 * SCAN_BLOCK_LEN + 4] = non_finite;
                let index = index as u64;
                assert_eq!(NotFinite::find(&values), Some(NotFinite { index, value }));
            }
        }
    }

    #[test]
    fn messages_name_the_entry_shard_and_sample_rows() {
        let mut layout = Layout::default();
        layout.push("weight", [2, 3], Group::Weight);
        layout.push("bias", [3], Group::Bias);
        let describe = |index| {
            let value = NonFiniteKind::NegativeInfinity;
            NotFinite { index, value }.describe(&layout)
        };
        assert_eq!(describe(5), "-inf in weight, element 5");
        assert_eq!(describe(6), "-inf in bias, element 0");
        // An index received from another rank may be out of range.
        assert_eq!(describe(9), "-inf in element 9");
        let fault = |num_rows, num_others| {
            let fault = NonFiniteCause::Contribution {
                shard: ShardId(3),
                description: "NaN in bias, element 0".to_owned(),
                rows: (10..).take(num_rows).collect(),
                num_others,
            };
            fault.to_string()
        };
        assert_eq!(
            fault(3, 0),
            "the gradient of shard 3 is not finite (NaN in bias, element 0); its samples are rows \
             10, 11, 12 of the data, counted from 0"
        );
        assert!(
            fault(10, 0).contains("rows 10, 11, 12, 13, 14, 15, 16, 17 and 2 more of the data")
        );
        assert!(fault(1, 1).ends_with("; 1 other shard is also affected"));
        assert!(fault(1, 4).ends_with("; 4 other shards are also affected"));
    }
}
