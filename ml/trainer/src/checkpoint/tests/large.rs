//! Checks that a checkpoint that is large enough to be read on several threads loads unchanged.

use super::*;

#[test]
fn state_of_several_parts_is_read_from_any_offset() {
    let part_len = parallel::PART_BYTES / size_of::<f32>();
    let mut layout = Layout::default();
    layout.push("fc1.weight", [part_len + 5], Group::Weight);
    layout.push("fc2.weight", [part_len + 9], Group::Weight);
    let len = layout.len();
    let numbers = |scale: f32| (0..len).map(|i| i as f32 * scale).collect::<Vec<_>>();
    let (values, segment_layout) = (numbers(1.0), SegmentLayout::new(len));
    let segment = |segment| (segment, values[segment_layout.range(segment)].to_vec());
    let snapshot = Snapshot {
        flat_params: Some(SharedValues::new(values.clone())),
        partitioned: segments::all().map(segment).collect(),
        optimizer: build_state(&layout, numbers),
        layout,
        ..snapshot()
    };
    for kinds in [FileKind::all(false), FileKind::all_partitioned()] {
        let file = |kind: FileKind| (kind.to_string(), encode(&snapshot, kind, &meta()).into());
        let files: Files = kinds.into_iter().map(file).collect();
        let reader = Reader::new(&files, &snapshot.layout, IDENTITY).expect("a valid checkpoint");
        // `assert_eq!` would print millions of values.
        assert!(reader.parameters(3..len).expect("readable") == values[3..]);
        let restored = decode_segments(&files, &snapshot.layout, &snapshot.optimizer);
        let restored = restored.expect("readable");
        assert!(restored.flat_params == values);
        assert!(restored.segments == snapshot.optimizer.segments);
    }
}
