//! Run-length encoding of the layout, which lists the logical shards (slices of each batch)
//! assigned to each rank. Every rank receives the whole layout, so one entry per rank would make
//! the traffic quadratic in the world size.

use muster_cluster::tree::IndexRange;

use super::error::BadMessage;
use crate::v1;

/// A limit above any real world size, so that a short message cannot cause a huge allocation.
const MAX_RANKS: u64 = 1 << 20;

/// Encodes the shards of each rank. Consecutive ranks with the same number of shards share one
/// entry. The default split therefore needs at most two entries. A rebalanced split needs a new
/// entry wherever the number of shards changes.
#[must_use]
pub fn layout(runs: &[IndexRange]) -> Vec<v1::EqualRanks> {
    let mut layout: Vec<v1::EqualRanks> = Vec::new();
    let mut last_end = None;
    for run in runs {
        let shards_each = run.num_shards();
        let is_contiguous = last_end == Some(run.start);
        match layout.last_mut() {
            Some(ranks) if is_contiguous && ranks.shards_each == shards_each => {
                ranks.num_ranks += 1;
            }
            _ => layout.push(v1::EqualRanks {
                num_ranks: 1,
                start: run.start,
                shards_each,
            }),
        }
        last_end = Some(run.end);
    }
    layout
}

/// Decodes the shards of each rank. This is the inverse of [`layout`].
///
/// # Errors
/// Returns an error if a rank has no shards, there are more than 2^20 ranks, or a shard index
/// overflows.
pub fn decode_layout(layout: &[v1::EqualRanks]) -> Result<Vec<IndexRange>, BadMessage> {
    let invalid = |reason: String| BadMessage::Invalid {
        field: "layout",
        reason,
    };
    let num_ranks: u64 = layout.iter().map(|ranks| u64::from(ranks.num_ranks)).sum();
    if num_ranks > MAX_RANKS {
        return Err(invalid(format!("too many ranks: {num_ranks}")));
    }
    let mut runs = Vec::new();
    for ranks in layout {
        let v1::EqualRanks {
            num_ranks,
            start,
            shards_each,
        } = *ranks;
        if shards_each == 0 {
            return Err(invalid(format!("{num_ranks} ranks have no shards")));
        }
        let mut next = start;
        for _ in 0..num_ranks {
            let end = next.checked_add(shards_each);
            let end = end.ok_or_else(|| {
                invalid(format!(
                    "{shards_each} shards starting at {next} overflow the shard index"
                ))
            })?;
            runs.push(IndexRange { start: next, end });
            next = end;
        }
    }
    Ok(runs)
}

#[cfg(test)]
mod tests {
    use super::*;
    use muster_cluster::tree;

    #[test]
    fn default_split_of_ten_thousand_ranks_needs_two_entries() {
        let runs = tree::split_evenly(16_384, 10_000).unwrap();
        let encoded = layout(&runs);
        assert_eq!(encoded.len(), 2);
        assert_eq!(decode_layout(&encoded), Ok(runs));
        let equal = tree::split_evenly(10_000, 10_000).unwrap();
        assert_eq!(layout(&equal).len(), 1);
    }

    #[test]
    fn layouts_round_trip() {
        let runs = |bounds: &[(u32, u32)]| -> Vec<IndexRange> {
            bounds
                .iter()
                .map(|(start, end)| IndexRange::new(*start, *end))
                .collect()
        };
        for original in [
            runs(&[]),
            runs(&[(0, 8)]),
            runs(&[(0, 3), (3, 4), (4, 7), (7, 8)]),
            runs(&[(4, 6), (0, 2), (2, 4), (9, 11)]),
            runs(&[(u32::MAX - 1, u32::MAX)]),
        ] {
            assert_eq!(decode_layout(&layout(&original)), Ok(original));
        }
    }

    #[test]
    fn invalid_layout_is_rejected() {
        let error_for = |num_ranks, start, shards_each| {
            let ranks = v1::EqualRanks {
                num_ranks,
                start,
                shards_each,
            };
            decode_layout(&[ranks, ranks]).unwrap_err().to_string()
        };
        assert!(error_for(3, 0, 0).contains("no shards"));
        assert!(error_for(u32::MAX, 0, 1).contains("too many ranks: 8589934590"));
        assert!(error_for(2, u32::MAX - 1, 1).contains("overflow the shard index"));
    }
}
