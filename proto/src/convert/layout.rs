//! Run-length encoding of the layout, which lists the logical shards (slices of each batch)
//! assigned to each rank. Every rank receives the whole layout, so one entry per rank would make
//! the traffic quadratic in the world size.

use muster_cluster::tree::IndexRange;

use super::error::BadMessage;
use crate::v1;

/// The maximum number of ranks, far above any real job's. The limit ensures that a short message
/// cannot cause a huge allocation.
const MAX_RANKS: u64 = 1 << 20;

/// Encodes the shards of each rank. Consecutive ranks with the same number of shards share one
/// entry. The default split therefore needs at most two entries. A rebalanced split needs a new
/// entry wherever the number of shards changes.
#[must_use]
pub fn encode_layout(ranges: &[IndexRange]) -> Vec<v1::LayoutEntry> {
    let mut layout: Vec<v1::LayoutEntry> = Vec::new();
    let mut last_end = None;
    for range in ranges {
        let shards_per_rank = range.num_shards();
        let is_contiguous = last_end == Some(range.start);
        match layout.last_mut() {
            Some(ranks) if is_contiguous && ranks.shards_per_rank == shards_per_rank => {
                ranks.num_ranks += 1;
            }
            _ => layout.push(v1::LayoutEntry {
                num_ranks: 1,
                start: range.start,
                shards_per_rank,
            }),
        }
        last_end = Some(range.end);
    }
    layout
}

/// Decodes the shards of each rank. This is the inverse of [`encode_layout`].
///
/// # Errors
/// Returns an error if a rank has no shards, there are more than 2^20 ranks, or a shard index
/// overflows.
pub fn decode_layout(layout: &[v1::LayoutEntry]) -> Result<Vec<IndexRange>, BadMessage> {
    let invalid = |reason: String| BadMessage::Invalid {
        field: "layout",
        reason,
    };
    let num_ranks: u64 = layout.iter().map(|ranks| u64::from(ranks.num_ranks)).sum();
    if num_ranks > MAX_RANKS {
        return Err(invalid(format!("too many ranks: {num_ranks}")));
    }
    let mut ranges = Vec::new();
    for ranks in layout {
        let v1::LayoutEntry {
            num_ranks,
            start,
            shards_per_rank,
        } = *ranks;
        if shards_per_rank == 0 {
            return Err(invalid(format!("{num_ranks} ranks have no shards")));
        }
        let mut next = start;
        for _ in 0..num_ranks {
            let end = next.checked_add(shards_per_rank);
            let end = end.ok_or_else(|| {
                invalid(format!(
                    "{shards_per_rank} shards starting at {next} overflow the shard index"
                ))
            })?;
            ranges.push(IndexRange { start: next, end });
            next = end;
        }
    }
    Ok(ranges)
}

#[cfg(test)]
mod tests {
    use super::*;
    use muster_cluster::tree;

    #[test]
    fn default_split_of_ten_thousand_ranks_needs_two_entries() {
        let ranges = tree::split_evenly(16_384, 10_000).unwrap();
        let encoded = encode_layout(&ranges);
        assert_eq!(encoded.len(), 2);
        assert_eq!(decode_layout(&encoded), Ok(ranges));
        let equal = tree::split_evenly(10_000, 10_000).unwrap();
        assert_eq!(encode_layout(&equal).len(), 1);
    }

    #[test]
    fn layouts_round_trip() {
        let ranges = |bounds: &[(u32, u32)]| -> Vec<IndexRange> {
            bounds
                .iter()
                .map(|(start, end)| IndexRange::new(*start, *end))
                .collect()
        };
        for original in [
            ranges(&[]),
            ranges(&[(0, 8)]),
            ranges(&[(0, 3), (3, 4), (4, 7), (7, 8)]),
            ranges(&[(4, 6), (0, 2), (2, 4), (9, 11)]),
            ranges(&[(u32::MAX - 1, u32::MAX)]),
        ] {
            assert_eq!(decode_layout(&encode_layout(&original)), Ok(original));
        }
    }

    #[test]
    fn invalid_layout_is_rejected() {
        let error_for = |num_ranks, start, shards_per_rank| {
            let ranks = v1::LayoutEntry {
                num_ranks,
                start,
                shards_per_rank,
            };
            decode_layout(&[ranks, ranks]).unwrap_err().to_string()
        };
        assert!(error_for(3, 0, 0).contains("no shards"));
        assert!(error_for(u32::MAX, 0, 1).contains("too many ranks: 8589934590"));
        assert!(error_for(2, u32::MAX - 1, 1).contains("overflow the shard index"));
    }
}
