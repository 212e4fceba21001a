//! Tests of the feed protocol, which replicates a rank's state to standby processes. They use
//! recorded bytes and invalid input.

use super::*;
use muster_proto::v1;
use muster_rank_engine::applied_step::StepContext;
use muster_trainer::best::Score;
use muster_trainer::{Metrics, Progress, ShardId, ShardMetadata, Step};

const HELLO: Hello = Hello {
    history: 2,
    from: 9,
    to: 4,
};

fn frames() -> Vec<Frame> {
    let ticket = Ticket {
        process: ProcessId(9),
        attempt: 3,
        part: 1,
        parts: 4,
    };
    let progress = Progress {
        step: Step(70),
        trace: [7; 32],
        skips: None,
        best: Some(Score {
            step: 60,
            loss: 0.25,
            accuracy: Some(0.75),
            ..Score::default()
        }),
    };
    let shard_metadata = ShardMetadata {
        shard: ShardId(2),
        metrics: Metrics::default().into(),
        digest: [5; 32],
        not_finite: None,
        payload: Vec::new(),
    };
    let evaluated = v1::Evaluated {
        step: 70,
        metrics: [("loss".to_owned(), 0.5)].into(),
    };
    let record = v1::StepRecord {
        record: Some(v1::step_record::Record::Evaluated(evaluated)),
        ..v1::StepRecord::default()
    };
    let context = StepContext {
        generation: 3,
        acked: (68, true),
        evaluation: Some(record.clone()),
    };
    vec![
        Frame::Request(FeedRequest::State(ticket)),
        Frame::Request(FeedRequest::Steps { from: 70 }),
        Frame::Refused(FeedRequest::State(ticket)),
        Frame::Refused(FeedRequest::Steps { from: 70 }),
        Frame::Part(PartHeader {
            attempt: 3,
            progress,
            num_values: 12,
            acked: (68, false),
            records: vec![record],
        }),
        Frame::Step(StepHeader {
            step: 70,
            num_values: 3,
            context,
            metadata: vec![shard_metadata],
        }),
        Frame::CaughtUp { step: 71 },
        Frame::Heartbeat,
        Frame::Slice { num_values: 3 },
    ]
}

/// Encodes a hello and one frame of every kind.
fn encode_fixture() -> Vec<u8> {
    let mut bytes = HELLO.encode().to_vec();
    for frame in frames() {
        frame.write(&mut bytes).unwrap();
    }
    write_values(&mut bytes, &[1.0, -2.5, 0.0]).unwrap();
    bytes
}

#[test]
fn recorded_version_4_feed_round_trips() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/testdata/feed-v4.bin");
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(path, encode_fixture()).expect("write the fixture");
    }
    let recorded = std::fs::read(path).expect("read the fixture");
    assert_eq!(recorded, encode_fixture());
    let (hello, mut rest) = recorded.split_at(BODY_BYTES);
    assert_eq!(Hello::decode(hello), Some(HELLO));
    for frame in frames() {
        assert_eq!(Frame::read(&mut rest, ProcessId(9)).unwrap(), frame);
    }
    let mut progress = Vec::new();
    let values = read_values(&mut rest, 3, |offset| progress.push(offset)).unwrap();
    assert_eq!((values, progress), (vec![1.0, -2.5, 0.0], vec![3]));
    assert!(rest.is_empty());
}

#[test]
fn best_evaluation_without_accuracy_and_skip_state_round_trip() {
    for mut frame in frames() {
        let Frame::Part(header) = &mut frame else {
            continue;
        };
        header.progress.skips = Some(Default::default());
        header.progress.best = Some(Score {
            mae: Some(3.0),
            rmse: Some(4.0),
            ..Score::default()
        });
        let mut bytes = Vec::new();
        frame.write(&mut bytes).unwrap();
        assert_eq!(Frame::read(&mut &bytes[..], ProcessId(9)).unwrap(), frame);
    }
}

#[test]
fn corrupt_bytes_are_rejected() {
    for frame in frames() {
        let mut bytes = Vec::new();
        frame.write(&mut bytes).unwrap();
        for offset in (0..bytes.len()).filter(|offset| !(1..4).contains(offset)) {
            let mut bytes = bytes.clone();
            bytes[offset] ^= 0x40;
            let read = Frame::read(&mut &bytes[..], ProcessId(9));
            assert!(read.is_err(), "byte {offset} of {frame:?}");
        }
    }
    let mut bytes = Vec::new();
    write_values(&mut bytes, &[1.0, 2.0]).unwrap();
    bytes[41] ^= 1;
    assert!(read_values(&mut &bytes[..], 2, |_| {}).is_err());
    assert!(read_values(&mut &bytes[..], 1, |_| {}).is_err());
}

#[test]
fn slice_boundaries_are_preserved_and_a_wrong_total_length_is_rejected() {
    let slices = [vec![1.0, 2.0], vec![3.0]];
    let mut bytes = Vec::new();
    for slice in &slices {
        write_slice(&mut bytes, &[]).unwrap();
        write_slice(&mut bytes, slice).unwrap();
    }
    let mut progress = Vec::new();
    let read = read_slices(&mut &bytes[..], ProcessId(9), 3, |end| progress.push(end));
    assert_eq!((read.unwrap(), progress), (slices.to_vec(), vec![2, 3]));
    for num_values in [1, 4] {
        assert!(read_slices(&mut &bytes[..], ProcessId(9), num_values, |_| {}).is_err());
    }
}

#[test]
fn ticket_with_an_out_of_range_part_is_rejected() {
    for (part, parts) in [(0, 0), (2, 2), (0, MAX_PARTS + 1)] {
        let request = FeedRequest::State(Ticket {
            process: ProcessId(9),
            attempt: 1,
            part,
            parts,
        });
        let mut bytes = Vec::new();
        Frame::Request(request).write(&mut bytes).unwrap();
        assert!(Frame::read(&mut &bytes[..], ProcessId(9)).is_err());
    }
}
