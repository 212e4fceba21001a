//! Tests of encoding and decoding the messages between a program and its rank.

use super::*;

fn parse_request(metrics: &str) -> io::Result<Request> {
    let mut bytes = 7u64.to_le_bytes().to_vec();
    bytes.extend([4, 0, 0, 0, 16, 0, 0, 0]);
    bytes.extend([9; 32]);
    bytes.extend(u32::try_from(metrics.len()).unwrap().to_le_bytes());
    bytes.extend(metrics.as_bytes());
    bytes.extend(0u32.to_le_bytes());
    Request::read(&mut &bytes[..])
}

#[test]
fn request_with_nan_metric_is_parsed() {
    let request = parse_request(r#"{"loss": "nan", "right": "12.5"}"#).unwrap();
    assert_eq!(
        (request.step, request.computed_shard, request.num_samples),
        (7, Some(3), 16)
    );
    assert_eq!(request.metrics["right"], 12.5);
    assert!(request.metrics["loss"].is_nan());
    assert_eq!(parse_request("").unwrap().metrics, BTreeMap::new());
}

#[test]
fn means_round_trip_exactly() {
    let means = [("a", 0.1 + 0.2), ("b", f64::NAN), ("c", -1e300)];
    let means = means.map(|(name, mean)| (name.to_owned(), mean)).into();
    let mut bytes = Vec::new();
    Reply::Evaluated(&means)
        .write(true, Vec::new(), &mut bytes)
        .unwrap();
    let read = parse_sums(&bytes[24..]).unwrap();
    assert_eq!((read["a"], read["c"]), (0.1 + 0.2, -1e300));
    assert!(read["b"].is_nan());
}

#[test]
fn update_carries_the_payloads() {
    let metadata = [("1", vec![7]), ("63", vec![])].map(|(sum, payload)| {
        let request = parse_request(&format!(r#"{{"loss": "{sum}"}}"#)).unwrap();
        ShardMetadata {
            payload,
            ..request.into_metadata(ShardId(0))
        }
    });
    let mut bytes = Vec::new();
    let reply = Reply::Update {
        metadata: &metadata,
        own_payloads: &OwnPayloads::default(),
        precedes_checkpoint: true,
        gradient_norm: 1.5,
    };
    reply.write(true, Vec::new(), &mut bytes).unwrap();
    assert_eq!(bytes[..8], [2, 0, 0, 0, 1, 0, 0, 0]);
    assert_eq!(bytes[8..16], 1.5_f64.to_le_bytes());
    assert_eq!(bytes[24..], [1, 0, 0, 0, 7, 0, 0, 0, 0]);
}

#[test]
fn oversized_or_malformed_metrics_are_rejected() {
    let long = format!("{{\"{}\": \"1\"}}", "a".repeat(300));
    let many: Vec<String> = (0..2000)
        .map(|index| format!("\"{index}\": \"1\""))
        .collect();
    let many = format!("{{{}}}", many.join(","));
    for metrics in [&long, &many, r#"{"loss": "much"}"#, "{", "[1]"] {
        let error = parse_request(metrics).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData, "{error}");
    }
}

#[test]
fn update_leaves_out_only_the_payloads_that_the_program_has_sent_itself() {
    let metadata = [0, 1].map(|shard| ShardMetadata {
        payload: vec![7],
        ..parse_request("").unwrap().into_metadata(ShardId(shard))
    });
    // Another rank has computed shard 1 again.
    let own_payloads = [(ShardId(0), vec![7]), (ShardId(1), vec![8])].into();
    let reply = Reply::Update {
        metadata: &metadata,
        own_payloads: &own_payloads,
        precedes_checkpoint: false,
        gradient_norm: 0.0,
    };
    let mut bytes = Vec::new();
    reply.write(true, Vec::new(), &mut bytes).unwrap();
    assert_eq!(bytes[24..], [0, 0, 0, 0, 1, 0, 0, 0, 7]);
}

#[test]
fn truncated_list_of_rows_is_refused() {
    assert_eq!(parse_rows(&[0, 4, 2, 8, 9]).unwrap()[0].numbers, [8, 9]);
    assert!(parse_rows(&[0, 4, 3, 8, 9]).is_err());
    assert!(parse_rows(&[0, 4]).is_err());
}
