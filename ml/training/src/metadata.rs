//! The metadata that ranks exchange with the gradient of each shard: the shard id, the metrics and
//! a digest of the samples read. The decoder treats it as untrusted input, because it comes from
//! other ranks.
//!
//! Other crates send and receive the metadata. The wire format is:
//!
//! ```text
//! shard   = id: u32, digest: 32 bytes, not finite: u8 (0 none, 1 NaN, 2 inf, 3 -inf; plus 16
//!           if there is a payload), index: u64 (omitted if none), metrics,
//!           length: u32 and payload (both omitted if empty)
//! metrics = num_samples: u64, count: u32, count * (length: u16, name: UTF-8, sum: f64)
//! ```
//! All numbers are little-endian; names are in alphabetical order.

use std::collections::BTreeMap;

use muster_cluster::ShardId;

use crate::finite::{NonFiniteKind, NotFinite};
use crate::metrics::Metrics;

const PAYLOAD_FLAG: u8 = 16;

/// The maximum number of metrics in a set. Larger counts are rejected before allocating.
const MAX_METRICS: u32 = 1024;

/// The maximum length of a metric name, in bytes.
const MAX_NAME_LEN: usize = 255;

/// The metadata of one shard in one step.
#[derive(Clone, Debug, PartialEq)]
pub struct ShardMetadata {
    /// The shard's id.
    pub shard: ShardId,
    /// Metrics summed over the shard's samples.
    pub metrics: EncodedMetrics,
    /// The BLAKE3 hash of the row numbers of the samples read, each as a little-endian u64.
    pub digest: [u8; 32],
    /// The first non-finite value in the shard's gradient.
    pub not_finite: Option<NotFinite>,
    /// Data that a user's program shares with all ranks, or a built-in model's squared gradient
    /// norm.
    pub payload: Vec<u8>,
}

/// The [`Metrics`] of one shard in their wire format. Every rank receives those of all shards in
/// each step and needs only their sum, so it builds no map for each.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncodedMetrics {
    /// The number of predictions summed.
    pub num_samples: u64,
    count: u32,
    /// The `count` names and sums, which have been validated.
    entries: Box<[u8]>,
}

/// An error from decoding shard metadata or metrics.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetadataError {
    /// The input is truncated.
    #[error("shard metadata is truncated in {field}")]
    Truncated {
        /// The truncated field.
        field: &'static str,
    },
    /// A count or length exceeds its limit.
    #[error("shard metadata declares {found} {field}; at most {limit} are allowed")]
    TooMany {
        /// The items being counted.
        field: &'static str,
        /// The declared count.
        found: u64,
        limit: u64,
    },
    /// The code for the kind of non-finite value is unknown.
    #[error("shard metadata has the unknown non-finite value code {found}")]
    BadValue {
        /// The unknown code.
        found: u8,
    },
    /// A name is not UTF-8, or the names are not in alphabetical order.
    #[error("metric names in shard metadata must be UTF-8 and in alphabetical order")]
    BadName,
}

impl ShardMetadata {
    /// Creates metadata that has only metrics, such as that of a validation chunk.
    #[must_use]
    pub fn from_metrics(shard: ShardId, metrics: Metrics) -> Self {
        Self {
            shard,
            metrics: metrics.into(),
            digest: [0; 32],
            not_finite: None,
            payload: Vec::new(),
        }
    }

    /// Returns the metrics of the entries of `metadata`, summed in the given order.
    #[must_use]
    pub fn total<'a>(metadata: impl IntoIterator<Item = &'a Self>) -> Metrics {
        let mut num_samples = 0;
        let mut totals = BTreeMap::<&[u8], f64>::new();
        for entry in metadata {
            num_samples += entry.metrics.num_samples;
            let mut bytes = &entry.metrics.entries[..];
            while let Ok((name, sum)) = read_metric(&mut bytes) {
                *totals.entry(name).or_default() += sum;
            }
        }
        let sums = totals
            .into_iter()
            .map(|(name, total)| (String::from_utf8_lossy(name).into_owned(), total))
            .collect();
        Metrics { num_samples, sums }
    }

    /// Returns the mean of each metric over the entries of `metadata`, summed in the given order.
    #[must_use]
    pub fn means(metadata: &[Self]) -> BTreeMap<String, f64> {
        Self::total(metadata).means()
    }

    /// Appends the metadata to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.shard.0.to_le_bytes());
        out.extend(self.digest);
        let value = self.not_finite.map(|not_finite| not_finite.value);
        let kind = match value {
            None => 0,
            Some(NonFiniteKind::Nan) => 1,
            Some(NonFiniteKind::Infinity) => 2,
            Some(NonFiniteKind::NegativeInfinity) => 3,
        };
        let has_payload = !self.payload.is_empty();
        out.push(kind + u8::from(has_payload) * PAYLOAD_FLAG);
        if let Some(NotFinite { index, .. }) = self.not_finite {
            out.extend(index.to_le_bytes());
        }
        self.metrics.encode(out);
        if has_payload {
            out.extend((self.payload.len() as u32).to_le_bytes());
            out.extend(&self.payload);
        }
    }

    /// Decodes one shard's metadata from the start of `bytes` and advances `bytes` past it.
    ///
    /// # Errors
    /// Returns a [`MetadataError`] if the bytes are not valid output of [`ShardMetadata::encode`].
    pub fn decode(bytes: &mut &[u8]) -> Result<Self, MetadataError> {
        let shard = ShardId(u32::from_le_bytes(read_array(bytes, "the shard")?));
        let digest = read_array(bytes, "the digest")?;
        let [kind] = read_array(bytes, "the non-finite value code")?;
        let value = match kind & !PAYLOAD_FLAG {
            0 => None,
            1 => Some(NonFiniteKind::Nan),
            2 => Some(NonFiniteKind::Infinity),
            3 => Some(NonFiniteKind::NegativeInfinity),
            _ => return Err(MetadataError::BadValue { found: kind }),
        };
        let not_finite = match value {
            None => None,
            Some(value) => {
                let index = u64::from_le_bytes(read_array(bytes, "the non-finite value index")?);
                Some(NotFinite { index, value })
            }
        };
        let metrics = EncodedMetrics::decode(bytes)?;
        let length = match kind & PAYLOAD_FLAG {
            0 => 0,
            _ => u32::from_le_bytes(read_array(bytes, "the length of the payload")?),
        };
        let payload = bytes.split_off(..length as usize);
        let payload = payload.ok_or(MetadataError::Truncated {
            field: "the payload",
        })?;
        Ok(Self {
            shard,
            metrics,
            digest,
            not_finite,
            payload: payload.to_vec(),
        })
    }
}

impl Metrics {
    /// Appends the metrics to `out`.
    ///
    /// # Panics
    /// Panics if a name is longer than 255 bytes or there are more than 1024 metrics.
    pub fn encode(&self, out: &mut Vec<u8>) {
        EncodedMetrics::from(self.clone()).encode(out);
    }

    /// Decodes metrics from the start of `bytes` and advances `bytes` past them.
    ///
    /// # Errors
    /// Returns a [`MetadataError`] if the bytes are not valid output of [`Metrics::encode`].
    pub fn decode(bytes: &mut &[u8]) -> Result<Self, MetadataError> {
        let encoded = EncodedMetrics::decode(bytes)?;
        let mut entries = &encoded.entries[..];
        let mut sums = BTreeMap::new();
        while let Ok((name, sum)) = read_metric(&mut entries) {
            sums.insert(String::from_utf8_lossy(name).into_owned(), sum);
        }
        let num_samples = encoded.num_samples;
        Ok(Self { num_samples, sums })
    }
}

impl From<Metrics> for EncodedMetrics {
    /// # Panics
    /// Panics if a name is longer than 255 bytes or there are more than 1024 metrics. Names are
    /// constants in a model's code, so either is a programming error.
    fn from(metrics: Metrics) -> Self {
        let count = u32::try_from(metrics.sums.len()).unwrap_or(u32::MAX);
        assert!(
            count <= MAX_METRICS,
            "a learner may have at most {MAX_METRICS} metrics"
        );
        let mut out = Vec::new();
        for (name, sum) in &metrics.sums {
            assert!(
                name.len() <= MAX_NAME_LEN,
                "a metric name may have at most {MAX_NAME_LEN} bytes"
            );
            out.extend((name.len() as u16).to_le_bytes());
            out.extend(name.as_bytes());
            out.extend(sum.to_le_bytes());
        }
        Self {
            num_samples: metrics.num_samples,
            count,
            entries: out.into(),
        }
    }
}

impl EncodedMetrics {
    /// Returns the mean of one metric, if it is present.
    #[must_use]
    pub fn mean(&self, name: &str) -> Option<f64> {
        let mut bytes = &self.entries[..];
        while let Ok((found, sum)) = read_metric(&mut bytes) {
            if found == name.as_bytes() {
                return Some(sum / self.num_samples as f64);
            }
        }
        None
    }

    fn encode(&self, out: &mut Vec<u8>) {
        out.extend(self.num_samples.to_le_bytes());
        out.extend(self.count.to_le_bytes());
        out.extend_from_slice(&self.entries);
    }

    /// Validates the metrics at the start of `bytes` and advances `bytes` past them.
    fn decode(bytes: &mut &[u8]) -> Result<Self, MetadataError> {
        let num_samples = u64::from_le_bytes(read_array(bytes, "the number of samples")?);
        let count = u32::from_le_bytes(read_array(bytes, "the number of metrics")?);
        check_limit("metrics", u64::from(count), u64::from(MAX_METRICS))?;
        let start = *bytes;
        let mut previous: Option<&[u8]> = None;
        for _ in 0..count {
            let (name, _) = read_metric(bytes)?;
            let is_utf8 = name.is_ascii() || std::str::from_utf8(name).is_ok();
            if !is_utf8 || previous >= Some(name) {
                return Err(MetadataError::BadName);
            }
            previous = Some(name);
        }
        Ok(Self {
            num_samples,
            count,
            entries: Box::from(&start[..start.len() - bytes.len()]),
        })
    }
}

/// Reads the name and the sum of one metric.
fn read_metric<'a>(bytes: &mut &'a [u8]) -> Result<(&'a [u8], f64), MetadataError> {
    let length = u16::from_le_bytes(read_array(bytes, "the length of a name")?);
    check_limit("bytes in a name", u64::from(length), MAX_NAME_LEN as u64)?;
    let name = bytes.split_off(..usize::from(length));
    let name = name.ok_or(MetadataError::Truncated { field: "a name" })?;
    Ok((name, f64::from_le_bytes(read_array(bytes, "a sum")?)))
}

fn check_limit(field: &'static str, found: u64, limit: u64) -> Result<(), MetadataError> {
    if found > limit {
        Err(MetadataError::TooMany {
            field,
            found,
            limit,
        })
    } else {
        Ok(())
    }
}

fn read_array<const N: usize>(
    bytes: &mut &[u8],
    field: &'static str,
) -> Result<[u8; N], MetadataError> {
    let (first, rest) = bytes
        .split_first_chunk()
        .ok_or(MetadataError::Truncated { field })?;
    *bytes = rest;
    Ok(*first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata() -> ShardMetadata {
        let sums = BTreeMap::from([("accuracy".to_owned(), 3.0), ("loss".to_owned(), 0.1)]);
        ShardMetadata {
            shard: ShardId(5),
            metrics: Metrics {
                num_samples: 8,
                sums,
            }
            .into(),
            digest: [7; 32],
            not_finite: Some(NotFinite {
                index: 1 << 40,
                value: NonFiniteKind::NegativeInfinity,
            }),
            payload: vec![1, 2, 3],
        }
    }

    #[test]
    fn consecutive_entries_round_trip() {
        let mut bytes = Vec::new();
        metadata().encode(&mut bytes);
        let other = ShardMetadata {
            shard: ShardId(6),
            metrics: EncodedMetrics::default(),
            digest: [1; 32],
            payload: Vec::new(),
            not_finite: None,
        };
        other.encode(&mut bytes);
        let mut rest = &bytes[..];
        assert_eq!(ShardMetadata::decode(&mut rest), Ok(metadata()));
        assert_eq!(ShardMetadata::decode(&mut rest), Ok(other));
        assert!(rest.is_empty());
    }

    #[test]
    fn metrics_survive_a_round_trip() {
        let metrics = ShardMetadata::total(&[metadata()]);
        let mut bytes = Vec::new();
        metrics.encode(&mut bytes);
        assert_eq!(Metrics::decode(&mut &bytes[..]), Ok(metrics));
    }

    #[test]
    fn total_adds_each_name_in_shard_order() {
        // The 1 is lost in rounding unless it is added last.
        let shards = [("a", 1e16), ("é", -1e16), ("a", 1.0)].map(|(name, loss)| {
            let sums = BTreeMap::from([(name.to_owned(), 2.0), ("loss".to_owned(), loss)]);
            let mut bytes = Vec::new();
            ShardMetadata::from_metrics(
                ShardId(0),
                Metrics {
                    num_samples: 3,
                    sums,
                },
            )
            .encode(&mut bytes);
            ShardMetadata::decode(&mut &bytes[..]).expect("the metadata is valid")
        });
        let total = ShardMetadata::total(&shards);
        let sums = [("a", 4.0), ("loss", 1.0), ("é", 2.0)];
        assert_eq!(
            total.sums,
            BTreeMap::from(sums.map(|(name, sum)| (name.to_owned(), sum)))
        );
        assert_eq!(total.num_samples, 9);
    }

    #[test]
    fn truncated_metadata_is_rejected() {
        let mut bytes = Vec::new();
        metadata().encode(&mut bytes);
        for length in 0..bytes.len() {
            let result = ShardMetadata::decode(&mut &bytes[..length]);
            assert!(
                matches!(result, Err(MetadataError::Truncated { .. })),
                "{length} bytes: {result:?}"
            );
        }
    }

    #[test]
    fn unknown_value_codes_are_rejected() {
        let mut bytes = Vec::new();
        metadata().encode(&mut bytes);
        for found in [4, 0xff] {
            bytes[36] = found;
            let result = ShardMetadata::decode(&mut &bytes[..]);
            assert_eq!(result, Err(MetadataError::BadValue { found }));
        }
    }

    #[test]
    fn excessive_counts_and_unsorted_names_are_rejected() {
        let mut bytes = Vec::new();
        metadata().metrics.encode(&mut bytes);
        let mut oversized = bytes.clone();
        oversized[8..12].fill(0xff);
        let result = EncodedMetrics::decode(&mut &oversized[..]);
        assert!(
            matches!(
                result,
                Err(MetadataError::TooMany {
                    field: "metrics",
                    ..
                })
            ),
            "{result:?}"
        );
        let mut unsorted = bytes.clone();
        unsorted[14] = b'z';
        assert_eq!(
            EncodedMetrics::decode(&mut &unsorted[..]),
            Err(MetadataError::BadName)
        );
        unsorted[14] = 0xff;
        assert_eq!(
            EncodedMetrics::decode(&mut &unsorted[..]),
            Err(MetadataError::BadName)
        );
    }
}
