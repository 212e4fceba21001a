//! Records, and places among them, as bytes between ranks. All numbers are little-endian; each record is
//! behind its length as u32.

use muster_proto::v1;
use muster_trainer::best::Score;
use muster_trainer::{Head, Step};
use prost::Message as _;

/// Records, one behind the other.
///
/// # Panics
/// When a record is longer than 4 GiB: ours are a few numbers.
#[must_use]
pub fn encode_records(records: &[v1::StepRecord]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for record in records {
        let record = record.encode_to_vec();
        let length = u32::try_from(record.len()).expect("a record is a few numbers");
        bytes.extend(length.to_le_bytes());
        bytes.extend(record);
    }
    bytes
}

/// The records that are in `bytes`, and nothing else; `None` where those are no records.
#[must_use]
pub fn decode_records(mut bytes: &[u8]) -> Option<Vec<v1::StepRecord>> {
    let mut records = Vec::new();
    while !bytes.is_empty() {
        let length = usize::try_from(u32::from_le_bytes(take(&mut bytes)?)).ok()?;
        let (record, others) = bytes.split_at_checked(length)?;
        records.push(v1::StepRecord::decode(record).ok()?);
        bytes = others;
    }
    Some(records)
}

/// Appends the place of a record: its step, and whether it is of an evaluation.
pub fn encode_place((step, is_evaluation): (u64, bool), bytes: &mut Vec<u8>) {
    bytes.extend(step.to_le_bytes());
    bytes.push(u8::from(is_evaluation));
}

/// Reads a place from the front of `rest`, and advances `rest` behind it.
pub fn decode_place(rest: &mut &[u8]) -> Option<(u64, bool)> {
    let step = number(rest)?;
    let [is_evaluation] = take(rest)?;
    Some((step, is_evaluation != 0))
}

/// Appends the head of a state: `step: u64, trace: 32 bytes, has a best: u8`, and then `step: u64, loss: f64,
/// accuracy: f64` of the best evaluation.
pub fn encode_head(head: Head, bytes: &mut Vec<u8>) {
    bytes.extend(head.step.0.to_le_bytes());
    bytes.extend(head.trace);
    bytes.push(u8::from(head.best.is_some()));
    if let Some(best) = head.best {
        bytes.extend(
            [best.step, best.loss.to_bits(), best.accuracy.to_bits()]
                .map(u64::to_le_bytes)
                .concat(),
        );
    }
}

/// Reads a head from the front of `rest`, and advances `rest` behind it.
pub fn decode_head(rest: &mut &[u8]) -> Option<Head> {
    let (step, trace) = (Step(number(rest)?), take(rest)?);
    let best = match take(rest)? {
        [0] => None,
        _ => Some(Score {
            step: number(rest)?,
            loss: f64::from_bits(number(rest)?),
            accuracy: f64::from_bits(number(rest)?),
        }),
    };
    Some(Head { step, trace, best })
}

/// Reads bytes from the front of `rest`, and advances `rest` behind them.
pub fn take<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    let (head, others) = rest.split_first_chunk()?;
    *rest = others;
    Some(*head)
}

/// Reads a number from the front of `rest`, and advances `rest` behind it.
pub fn number(rest: &mut &[u8]) -> Option<u64> {
    take(rest).map(u64::from_le_bytes)
}
