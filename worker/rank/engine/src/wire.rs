//! The encoding of training state, applied steps and step records. It is used to bring joining
//! ranks up to date (the rendezvous) and to replicate the state to standby processes. All numbers
//! are little-endian, and each record is prefixed with its length as a u32.

use muster_proto::v1;
use muster_trainer::best::Score;
use muster_trainer::spike::Spike;
use muster_trainer::{Progress, ShardMetadata, Step};
use prost::Message as _;

use crate::applied_step::{AppliedStep, StepContext};
use crate::partial_sums::ReducedVector;

/// The header that precedes the values of a state part. Its fields are encoded in this order.
#[derive(Clone, Debug, PartialEq)]
pub struct PartHeader {
    /// The standby's fetch attempt; 0 in a rendezvous.
    pub attempt: u64,
    pub progress: Progress,
    pub num_values: u64,
    /// The position of the newest durable record; unused in a rendezvous.
    pub acked: (u64, bool),
    pub records: Vec<v1::StepRecord>,
}

impl PartHeader {
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = self.attempt.to_le_bytes().to_vec();
        encode_progress(self.progress, &mut bytes);
        bytes.extend(self.num_values.to_le_bytes());
        encode_position(self.acked, &mut bytes);
        bytes.extend(encode_records(&self.records));
        bytes
    }

    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        Some(Self {
            attempt: read_u64(&mut bytes)?,
            progress: decode_progress(&mut bytes)?,
            num_values: read_u64(&mut bytes)?,
            acked: decode_position(&mut bytes)?,
            records: decode_records(bytes)?,
        })
    }
}

/// The header that precedes the all-reduced gradient of a step: `step: u64, num_values: u64,
/// generation: u64, acked position, length of the records: u32, records, shard metadata`.
#[derive(Clone, Debug, PartialEq)]
pub struct StepHeader {
    pub step: u64,
    pub num_values: u64,
    pub context: StepContext,
    pub metadata: Vec<ShardMetadata>,
}

impl StepHeader {
    #[must_use]
    pub fn from_step(applied: &AppliedStep) -> Self {
        Self {
            step: applied.step,
            num_values: applied.vector.num_elements() as u64,
            context: applied.context.clone(),
            metadata: applied.metadata.clone(),
        }
    }

    /// Combines the header with the vector that followed it.
    #[must_use]
    pub fn with_vector(self, vector: Vec<f32>) -> AppliedStep {
        AppliedStep {
            step: self.step,
            vector: ReducedVector::Host(vector.into()),
            metadata: self.metadata,
            context: self.context,
        }
    }

    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let numbers = [self.step, self.num_values, self.context.generation];
        let mut bytes = numbers.map(u64::to_le_bytes).concat();
        encode_position(self.context.acked, &mut bytes);
        let records = encode_records(self.context.evaluation.as_slice());
        encode_sized(&records, &mut bytes);
        self.metadata
            .iter()
            .for_each(|entry| entry.encode(&mut bytes));
        bytes
    }

    #[must_use]
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut header = Self {
            step: read_u64(&mut bytes)?,
            num_values: read_u64(&mut bytes)?,
            context: StepContext {
                generation: read_u64(&mut bytes)?,
                acked: decode_position(&mut bytes)?,
                evaluation: decode_records(decode_sized(&mut bytes)?)?.pop(),
            },
            metadata: Vec::new(),
        };
        while !bytes.is_empty() {
            header
                .metadata
                .push(ShardMetadata::decode(&mut bytes).ok()?);
        }
        Some(header)
    }
}

/// Encodes a sequence of records.
pub(crate) fn encode_records(records: &[v1::StepRecord]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for record in records {
        encode_sized(&record.encode_to_vec(), &mut bytes);
    }
    bytes
}

/// Decodes all of `bytes` as records; returns `None` if they are malformed.
pub(crate) fn decode_records(mut bytes: &[u8]) -> Option<Vec<v1::StepRecord>> {
    let mut records = Vec::new();
    while !bytes.is_empty() {
        records.push(v1::StepRecord::decode(decode_sized(&mut bytes)?).ok()?);
    }
    Some(records)
}

fn encode_sized(value: &[u8], bytes: &mut Vec<u8>) {
    let length = u32::try_from(value.len()).expect("a record is far smaller than 4 GiB");
    bytes.extend(length.to_le_bytes());
    bytes.extend(value);
}

fn decode_sized<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(u32::from_le_bytes(read_array(rest)?)).ok()?;
    rest.split_off(..length)
}

/// Appends a record's position: its step (u64), and whether it is an evaluation (u8).
fn encode_position((step, is_evaluation): (u64, bool), bytes: &mut Vec<u8>) {
    bytes.extend(step.to_le_bytes());
    bytes.push(u8::from(is_evaluation));
}

/// Reads a record's position and advances `rest` past it.
fn decode_position(rest: &mut &[u8]) -> Option<(u64, bool)> {
    let step = read_u64(rest)?;
    let [is_evaluation] = read_array(rest)?;
    Some((step, is_evaluation != 0))
}

/// The metrics that follow a best evaluation's step, indexed by its kind minus 1.
const BEST_METRICS: [&[&str]; 2] = [&["loss", "accuracy"], &["loss", "mae", "r2", "rmse"]];

/// Marks the optional skip state in a [`Progress`]. It is not the kind of any best evaluation.
const SKIPS_TAG: u8 = 255;

/// Appends a [`Progress`], which identifies a training state without its values. The encoding is
/// `step: u64, trace: 32 bytes, best: u8`, where `trace` is the hash of the samples read. `best` is
/// 0 without a best evaluation, 1 for that of a classifier, and 2 for any other. The evaluation
/// follows as `step: u64` and its [`BEST_METRICS`] as f64, with NaN for an absent one.
/// A skip state precedes `best` as [`SKIPS_TAG`], `length: u32` and MessagePack.
fn encode_progress(progress: Progress, bytes: &mut Vec<u8>) {
    bytes.extend(progress.step.0.to_le_bytes());
    bytes.extend(progress.trace);
    if let Some(skips) = progress.skips {
        bytes.push(SKIPS_TAG);
        let encoded = rmp_serde::to_vec(&skips).expect("numbers always serialize");
        encode_sized(&encoded, bytes);
    }
    let Some(best) = progress.best else {
        return bytes.push(0);
    };
    let index = u8::from(best.accuracy.is_none());
    bytes.push(index + 1);
    bytes.extend(best.step.to_le_bytes());
    let metrics = best.metrics();
    for name in BEST_METRICS[usize::from(index)] {
        bytes.extend(metrics.get(*name).unwrap_or(&f64::NAN).to_le_bytes());
    }
}

/// Reads a [`Progress`] and advances `rest` past it.
fn decode_progress(rest: &mut &[u8]) -> Option<Progress> {
    let step = Step(read_u64(rest)?);
    let trace = read_array(rest)?;
    let mut skips = None;
    if rest.first() == Some(&SKIPS_TAG) {
        read_array::<1>(rest)?;
        skips = Some(rmp_serde::from_slice(decode_sized(rest)?).ok()?);
    }
    let best = match read_array(rest)? {
        [0] => None,
        [kind] => {
            let names = BEST_METRICS.get(usize::from(kind) - 1)?;
            let step = read_u64(rest)?;
            let read = |name: &&str| Some(((*name).to_owned(), f64::from_bits(read_u64(rest)?)));
            let metrics = names.iter().map(read).collect::<Option<_>>()?;
            Some(Score::from_metrics(step, &metrics)?)
        }
    };
    Some(Progress {
        step,
        trace,
        best,
        skips,
    })
}

/// Converts a spike for its step's record.
pub(crate) fn spike_message(spike: Spike) -> v1::Spike {
    let shards = spike.shards.into_iter().map(|outlier| v1::SpikeShard {
        shard: outlier.shard,
        loss: outlier.loss,
        grad_norm: outlier.grad_norm,
        num_samples: outlier.num_samples,
        samples: outlier.samples,
    });
    v1::Spike {
        reason: spike.reason,
        num_shards: spike.num_shards,
        shards: shards.collect(),
    }
}

/// Reads `N` bytes and advances `rest` past them.
pub fn read_array<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (head, remaining) = rest.split_first_chunk()?;
    *rest = remaining;
    Some(*head)
}

/// Reads a u64 and advances `rest` past it.
pub fn read_u64(rest: &mut &[u8]) -> Option<u64> {
    read_array(rest).map(u64::from_le_bytes)
}
