//! The last tensor in the state of a user's training program. It holds bytes, not numbers: the
//! Python objects of the state, after a header that the rank also uses.
//!
//! ```text
//! version 2 = 0: u32, length: u32, end record, pickles, [appendix], free space, trailers
//! version 1 = length: u32, pickle, free space, trailer
//! end record = step: u64, total steps: u64, early end: u32
//! appendix = "apx1", length: u32, [0: u32], bytes
//! ```
//!
//! The end record marks an early end of training. The trailers describe the sample order. The
//! program converts version 1 when loading, and writes the trailers itself. The appendix has
//! values that may differ between ranks, such as the timings of a callback. Hashes end before it.
//! If its contents begin with the zero, it counts as free space instead, so that a state has the
//! same hashes with and without it.

use muster_training::{EarlyEnd, HashScope};

/// The name of the tensor.
pub(super) const NAME: &str = "rest";

/// The position and length of the end record, in f32 values.
pub(super) const END_OFFSET: usize = 2;
pub(super) const END_LEN: usize = 5;

const APPENDIX_MAGIC: u32 = u32::from_le_bytes(*b"apx1");
const APPENDIX_HEADER_LEN: usize = 2;

/// Returns the record for training that ended early at `step` of `total_steps`.
pub(super) fn end_record(step: u64, total_steps: u64, end: EarlyEnd) -> [f32; END_LEN] {
    let code = EarlyEnd::encode(Some(end)).into();
    let words = [step, step >> 32, total_steps, total_steps >> 32, code];
    words.map(|word| f32::from_bits(word as u32))
}

/// Returns the early end in `record`. Returns `None` if training has continued since then, or if
/// the total number of steps has changed, in which case training resumes.
pub(super) fn recorded_end(record: &[f32], step: u64, total_steps: u64) -> Option<EarlyEnd> {
    let end = EarlyEnd::decode(u8::try_from(record.last()?.to_bits()).ok()?)?;
    let expected = end_record(step, total_steps, end).map(f32::to_bits);
    let is_current = record.iter().map(|value| value.to_bits()).eq(expected);
    is_current.then_some(end)
}

/// Returns the part of a tensor with `len` values that hashes cover. `value` reads one of them.
pub(super) fn hash_scope(len: usize, value: impl Fn(usize) -> Option<f32>) -> HashScope {
    let Some(start) = appendix_start(&value) else {
        return HashScope { len, blank: 0..0 };
    };
    let word = |index: usize| value(start + index).map(f32::to_bits);
    match (word(1), word(APPENDIX_HEADER_LEN)) {
        (Some(num_bytes @ 1..), Some(0)) => HashScope {
            len,
            blank: start..len.min(start + APPENDIX_HEADER_LEN + num_values(num_bytes)),
        },
        _ => HashScope {
            len: start,
            blank: 0..0,
        },
    }
}

/// Returns the position of the appendix, if the tensor has one. `value` reads a value of the tensor.
fn appendix_start(value: impl Fn(usize) -> Option<f32>) -> Option<usize> {
    let start = END_OFFSET + END_LEN + num_values(value(1)?.to_bits());
    (value(0)?.to_bits() == 0 && value(start)?.to_bits() == APPENDIX_MAGIC).then_some(start)
}

/// Returns a stored tensor resized to `len` values, without its trailers, or `None` if its contents
/// do not fit.
pub(super) fn resize(mut stored: Vec<f32>, len: usize) -> Option<Vec<f32>> {
    let (header_len, num_bytes) = match stored.first()?.to_bits() {
        0 => (END_OFFSET + END_LEN, stored.get(1)?.to_bits()),
        num_bytes => (1, num_bytes),
    };
    let used = match appendix_start(|index| stored.get(index).copied()) {
        Some(start) => start + APPENDIX_HEADER_LEN + num_values(stored.get(start + 1)?.to_bits()),
        None => header_len + num_values(num_bytes),
    };
    (used <= len).then(|| {
        stored.truncate(used);
        stored.resize(len, 0.0);
        stored
    })
}

fn num_values(num_bytes: u32) -> usize {
    (num_bytes as usize).div_ceil(size_of::<f32>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn early_end_applies_only_if_step_and_total_steps_match() {
        let record = end_record(1 << 40, 9, EarlyEnd::Requested);
        assert_eq!(recorded_end(&record, 1 << 40, 9), Some(EarlyEnd::Requested));
        assert_eq!(recorded_end(&record, 0, 9), None);
        assert_eq!(recorded_end(&record, 1 << 40, 10), None);
        assert_eq!(recorded_end(&[0.0; END_LEN], 0, 0), None);
    }

    #[test]
    fn hashes_end_before_an_appendix_or_take_it_for_free_space() {
        let hash = |rest: &[u32]| {
            let words = [0, 3, 1, 1, 1, 1, 1, 2].iter().chain(rest);
            let values: Vec<f32> = words.copied().map(f32::from_bits).collect();
            hash_scope(values.len(), |index| values.get(index).copied()).hash(&values)
        };
        assert_eq!(hash(&[APPENDIX_MAGIC, 5, 3, 4, 0, 9]), hash(&[]));
        assert_eq!(hash(&[APPENDIX_MAGIC, 0, 0, 0, 0, 9]), hash(&[]));
        let blank = hash(&[APPENDIX_MAGIC, 5, 0, 4, 0, 9]);
        assert_eq!(blank, hash(&[0, 0, 0, 0, 0, 9]));
        assert_ne!(blank, hash(&[0, 0, 0, 0, 0, 8]));
    }

    #[test]
    fn resizing_keeps_the_contents_of_either_version() {
        let resized = |words: &[u32], len| {
            let values = resize(words.iter().copied().map(f32::from_bits).collect(), len)?;
            Some(values.into_iter().map(f32::to_bits).collect::<Vec<_>>())
        };
        assert_eq!(resized(&[5, 1, 2, 9], 5), Some(vec![5, 1, 2, 0, 0]));
        let new = [0, 4, 1, 1, 1, 1, 1, 2, 9];
        assert_eq!(resized(&new, 8), Some(new[..8].to_vec()));
        assert_eq!(resized(&new, 7), None);
        assert_eq!(resized(&[], 7), None);
        let appended = [0, 3, 1, 1, 1, 1, 1, 2, APPENDIX_MAGIC, 5, 3, 4, 9];
        assert_eq!(resized(&appended, 12), Some(appended[..12].to_vec()));
        assert_eq!(resized(&appended, 11), None);
    }
}
