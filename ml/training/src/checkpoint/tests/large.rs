//! Checks that a checkpoint that is large enough to be read on several threads loads unchanged,
//! also if it is streamed.

use std::path::PathBuf;

use super::*;

fn snapshot_of_several_parts() -> (Snapshot, Vec<f32>) {
    let part_len = parallel::PART_BYTES / size_of::<f32>();
    let mut layout = Layout::default();
    layout.push("fc1.weight", [part_len + 5], Group::Weight);
    layout.push("fc2.weight", [part_len + 9], Group::Weight);
    let len = layout.len();
    let numbers = |scale: f32| (0..len).map(|i| i as f32 * scale).collect::<Vec<_>>();
    let values = numbers(1.0);
    let segment_layout = SegmentLayout::new(len);
    let segment = |segment| (segment, values[segment_layout.range(segment)].to_vec());
    let snapshot = Snapshot {
        flat_params: Some(SharedValues::new(values.clone())),
        partitioned: segments::all().map(segment).collect(),
        optimizer: build_state(&layout, numbers),
        layout,
        ..snapshot()
    };
    (snapshot, values)
}

/// Writes the `params` and `optimizer` files, and opens them for streaming.
fn stream(snapshot: &Snapshot, folder: &Path) -> (Files, Vec<PathBuf>) {
    let file = |kind: FileKind| {
        let bytes = encode(snapshot, kind, &meta());
        let file = publish(folder, snapshot.step, kind, &bytes[..].into()).expect("writable");
        let streamed = StreamedFile::open(folder, &file).expect("a usual header");
        let content = Content::Streamed(Arc::new(streamed));
        ((kind.to_string(), content), folder.join(file.name))
    };
    FileKind::all(false).into_iter().map(file).unzip()
}

#[test]
fn state_of_several_parts_is_read_from_any_offset() {
    let (snapshot, values) = snapshot_of_several_parts();
    let layout = &snapshot.layout;
    let len = values.len();
    let folder = tempfile::tempdir().expect("a folder");
    let in_memory = |kinds: Vec<FileKind>| -> Files {
        let file = |kind: FileKind| (kind.to_string(), encode(&snapshot, kind, &meta()).into());
        kinds.into_iter().map(file).collect()
    };
    for files in [
        in_memory(FileKind::all(false)),
        in_memory(FileKind::all_partitioned()),
        stream(&snapshot, folder.path()).0,
    ] {
        // `assert_eq!` would print millions of values.
        assert!(load_parameters(&files, layout, 3..len) == values[3..]);
        let restored = decode_segments(&files, layout, &snapshot.optimizer).expect("readable");
        assert!(restored.flat_params == values);
        assert!(restored.segments == snapshot.optimizer.segments);
        let mut written = vec![f32::NAN; len];
        let write =
            |start: usize, part: &[f32]| written[start..][..part.len()].copy_from_slice(part);
        restore_flat_params_in_parts(&files, layout, IDENTITY, write).expect("readable");
        assert!(written == values);
    }
}

#[test]
fn streamed_file_is_verified_even_where_no_value_is_needed() {
    let (snapshot, _) = snapshot_of_several_parts();
    let folder = tempfile::tempdir().expect("a folder");
    let (mut files, paths) = stream(&snapshot, folder.path());
    let intact = fs::read(&paths[1]).expect("readable");
    let is_corrupt = |files: &Files| load(files, &[]).is_err_and(|error| error.is_corruption());
    assert!(!is_corrupt(&files));

    let mut bytes = intact.clone();
    *bytes.last_mut().expect("not empty") ^= 1;
    fs::write(&paths[1], &bytes).expect("writable");
    assert!(is_corrupt(&files));

    // Only the response from which the header is parsed is corrupt.
    let mut bytes = intact.clone();
    let name = bytes.windows(3).position(|text| text == b"fc1");
    bytes[name.expect("a tensor's name")] ^= 1;
    fs::write(&paths[1], &bytes).expect("writable");
    let file = file_ref(snapshot.step, FileKind::Optimizer, &intact[..].into());
    let streamed = StreamedFile::open(folder.path(), &file).expect("valid JSON");
    files.insert(
        "optimizer".to_owned(),
        Content::Streamed(Arc::new(streamed)),
    );
    fs::write(&paths[1], &intact).expect("writable");
    assert!(is_corrupt(&files));
}
