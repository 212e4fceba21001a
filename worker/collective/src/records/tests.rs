//! Tests of encrypted records, with streams that are fragmented, reordered or mutated.

use proptest::prelude::*;

use super::*;
use crate::testing::{mutate, mutations};

const SECRET: [u8; 32] = [7; 32];

/// A non-blocking source that alternates between blocking and returning up to `chunk_len` bytes.
struct Fragments<'a> {
    bytes: &'a [u8],
    chunk_len: usize,
    is_ready: bool,
}

impl Read for Fragments<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.is_ready = !self.is_ready;
        if self.is_ready {
            (&mut self.bytes).take(self.chunk_len as u64).read(into)
        } else {
            Err(ErrorKind::WouldBlock.into())
        }
    }
}

/// Returns the data of `messages` with these lengths, and the records of each.
fn seal(lengths: &[usize]) -> (Vec<u8>, Vec<Vec<u8>>) {
    let mut sealer = Sealer::new(SECRET);
    let mut data = Vec::new();
    let seal_one = |len: &usize| {
        let start = data.len();
        let mut records = Vec::new();
        data.extend((start..start + len).map(|index| (index % 251) as u8));
        let (first, second) = data[start..].split_at(len / 3);
        sealer.seal([first, &[], second], &mut records);
        records
    };
    let records = lengths.iter().map(seal_one).collect();
    (data, records)
}

/// Returns the data that precedes the end of the stream, and whether it ended without an error.
fn open(bytes: &[u8], chunk_len: usize) -> (Vec<u8>, bool) {
    let mut source = Fragments {
        bytes,
        chunk_len,
        is_ready: false,
    };
    let mut opener = Opener::new(SECRET);
    let mut data = Vec::new();
    let mut buffer = [0; 1000];
    loop {
        match opener.read(&mut source, &mut buffer) {
            Ok(0) => return (data, true),
            Ok(len) => data.extend_from_slice(&buffer[..len]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(_) => return (data, false),
        }
    }
}

#[test]
fn data_of_any_length_survives_fragmentation() {
    let max = MAX_RECORD_BYTES;
    let (data, records) = seal(&[1, 0, 64, max - 1, max, max + 1, 3, 3 * max, 5]);
    for chunk_len in [7, HEADER_BYTES, 5000, usize::MAX] {
        assert!(open(&records.concat(), chunk_len) == (data.clone(), true));
    }
}

#[test]
fn dropped_repeated_or_moved_record_fails() {
    // The last record has the same nonces as the second, under a later key.
    let (data, records) = seal(&[10; 7]);
    for order in [[0, 2, 3], [0, 0, 1], [0, 2, 1], [0, 6, 2]] {
        let bytes = order.map(|index| &records[index][..]).concat();
        assert_eq!(open(&bytes, usize::MAX), (data[..10].to_vec(), false));
    }
}

#[test]
fn authentic_header_with_an_invalid_length_fails() {
    for len in [0, MAX_RECORD_BYTES as u32 + 1, u32::MAX] {
        let mut header = len.to_le_bytes().to_vec();
        Sealer::new(SECRET).seal_from(0, &mut header);
        let mut opener = Opener::new(SECRET);
        assert!(opener.read(&mut &header[..], &mut [0]).is_err());
        assert!(opener.has_failed());
    }
}

proptest! {
    #[test]
    fn mutated_stream_yields_exactly_the_records_before_the_change(
        lengths in prop::collection::vec(1..200usize, 1..6),
        mutations in mutations(),
        chunk_len in 1..300usize,
    ) {
        let (data, records) = seal(&lengths);
        let mutated = mutate(&records.concat(), &mutations);
        let mut rest = &mutated[..];
        let mut num_intact = 0;
        for (record, len) in records.iter().zip(lengths) {
            let Some(after) = rest.strip_prefix(&record[..]) else { break };
            (rest, num_intact) = (after, num_intact + len);
        }
        prop_assert_eq!(open(&mutated, chunk_len), (data[..num_intact].to_vec(), rest.is_empty()));
    }
}
