//! Tests of the frame format: the recorded fixture, and every kind of malformed input.

use super::*;
use crate::values::Pool;
use bytes::Bytes;
use proptest::prelude::*;

fn encode(frame: &Frame) -> Vec<u8> {
    let payload = frame.payload();
    [&frame.header(&payload)[..], &payload].concat()
}

fn examples() -> Vec<Frame> {
    let part = Part {
        part: 1,
        num_parts: 3,
        bytes: Bytes::from_static(b"metadata"),
    };
    let values = Values::new(vec![1.5, -0.0, f32::MIN_POSITIVE, f32::INFINITY, -3.25e7]);
    let bodies = [
        Body::Metadata {
            origin: RankId(6),
            part: part.clone(),
        },
        Body::PartialSum {
            piece: 7,
            subtree: IndexRange::new(4, 8),
            values: values.clone(),
        },
        Body::TotalSum { piece: 9, values },
        Body::Message(Part {
            part: 0,
            num_parts: 1,
            bytes: Bytes::new(),
        }),
        Body::Goodbye(Cause::Done),
        Body::Goodbye(Cause::Revoked),
        Body::Goodbye(Cause::Lost(RankId(3))),
        Body::Goodbye(Cause::Failed),
        Body::Heartbeat,
        Body::Bundle(part),
    ];
    let frame = |body| Frame {
        history: History(2),
        generation: Generation(0x0102_0304_0506_0708),
        from: RankId(5),
        sequence: 41,
        step: Step(1_000_000),
        body,
    };
    bodies.into_iter().map(frame).collect()
}

#[test]
fn version_2_frames_match_the_recorded_fixture() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/frames-v2.bin");
    let written: Vec<u8> = examples().iter().flat_map(encode).collect();
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(path, &written).expect("write the fixture");
    }
    let recorded = std::fs::read(path).expect("read the fixture");
    assert_eq!(recorded, written);
    let mut input = recorded.as_slice();
    for example in examples() {
        assert_eq!(
            Frame::read(&mut input, &Pool::default()).expect("a recorded frame"),
            example
        );
    }
    assert!(matches!(
        Frame::read(&mut input, &Pool::default()),
        Err(ReadError::Closed(_))
    ));
}

/// Overwrites bytes of the example `PartialSum` frame, fixes its checksum, and returns the reason
/// why it is rejected.
fn rejection_with(offset: usize, bytes: &[u8]) -> RejectReason {
    let mut frame = encode(&examples()[1]);
    frame[offset..offset + bytes.len()].copy_from_slice(bytes);
    let (header, payload) = frame.split_at(HEADER_BYTES);
    let header = header.try_into().expect("a header");
    let checksum = checksum(header, payload).to_le_bytes();
    frame[60..64].copy_from_slice(&checksum);
    match Frame::read(&mut frame.as_slice(), &Pool::default()) {
        Err(ReadError::Refused(reject_reason)) => reject_reason,
        other => panic!("expected a refusal: {other:?}"),
    }
}

#[test]
fn each_invalid_field_is_rejected_with_its_reason() {
    assert_eq!(rejection_with(0, b"HTTP"), RejectReason::Magic);
    assert_eq!(
        rejection_with(4, &1u16.to_le_bytes()),
        RejectReason::Version
    );
    assert_eq!(rejection_with(6, &[9]), RejectReason::Field);
    assert_eq!(rejection_with(7, &[1]), RejectReason::Field);
    assert_eq!(rejection_with(48, &9u32.to_le_bytes()), RejectReason::Field);
    assert_eq!(
        rejection_with(56, &u32::MAX.to_le_bytes()),
        RejectReason::Length
    );
    assert_eq!(
        rejection_with(56, &(MAX_PAYLOAD_BYTES as u32 + 4).to_le_bytes()),
        RejectReason::Length
    );
    assert_eq!(
        rejection_with(56, &3u32.to_le_bytes()),
        RejectReason::Length
    );
}

#[test]
fn frames_from_other_worlds_or_senders_are_rejected() {
    let world = Membership {
        history: History(2),
        generation: Generation(6),
        rank: RankId(0),
        size: 8,
    };
    let frame = |history, generation, from| Frame {
        history: History(history),
        generation: Generation(generation),
        from: RankId(from),
        ..examples().remove(0)
    };
    assert_eq!(frame(2, 6, 5).validate(&world, RankId(5)), Ok(()));
    assert_eq!(
        frame(2, 5, 5).validate(&world, RankId(5)),
        Err(RejectReason::Stale)
    );
    assert_eq!(
        frame(1, 9, 5).validate(&world, RankId(5)),
        Err(RejectReason::Stale)
    );
    assert_eq!(
        frame(2, 7, 5).validate(&world, RankId(5)),
        Err(RejectReason::Unknown)
    );
    assert_eq!(
        frame(2, 6, 4).validate(&world, RankId(5)),
        Err(RejectReason::Sender)
    );
}

proptest! {
    #[test]
    fn arbitrary_bytes_are_decoded_or_rejected(noise in prop::collection::vec(any::<u8>(), 0..300)) {
        let _ = Frame::read(&mut noise.as_slice(), &Pool::default());
        let mut after_magic = [b"MSTR\x02\x00".to_vec(), noise].concat();
        after_magic.resize(after_magic.len().max(HEADER_BYTES), 0);
        prop_assert!(Frame::read(&mut after_magic.as_slice(), &Pool::default()).is_err());
    }

    #[test]
    fn single_bit_flip_is_always_detected(example in 0usize..10, offset in any::<prop::sample::Index>(), bit in 0u8..8) {
        let mut bytes = encode(&examples()[example]);
        let offset = offset.index(bytes.len());
        bytes[offset] ^= 1 << bit;
        prop_assert!(Frame::read(&mut bytes.as_slice(), &Pool::default()).is_err());
    }

    #[test]
    fn message_of_any_length_is_reassembled(len in 0usize..3 * PART_BYTES) {
        let message: Vec<u8> = (0..len).map(|i| (i % 251) as u8).collect();
        let mut reassembler = Reassembler::default();
        let parts: Vec<Part> = parts(&message.clone().into()).collect();
        let (last, others) = parts.split_last().expect("at least one part");
        for part in others {
            prop_assert_eq!(reassembler.add(part), Ok(None));
        }
        prop_assert_eq!(reassembler.add(last), Ok(Some(message)));
        prop_assert_eq!(reassembler.add(&Part { part: 1, num_parts: 3, bytes: Bytes::new() }), Err(()));
    }
}
