//! Tests with recorded files of format version 1. `python/tests/groups/test_files.py` reads the same
//! files, and checks the expected exports against PyTorch.

use std::fs;

use super::*;

fn recorded(name: &str) -> Vec<u8> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/group-v1");
    fs::read(folder.join(format!("{name}.safetensors"))).unwrap()
}

fn files() -> Vec<Bytes> {
    let file = |position: u32| Bytes::from(recorded(&format!("positions/{position}")));
    (0..4).map(file).collect()
}

/// Replaces the first occurrence of `old` in the last position's file.
fn parse_with(old: &[u8], new: &[u8]) -> Result<GroupCheckpoint, String> {
    let mut files = files();
    let mut bytes = files[3].to_vec();
    let start = bytes.windows(old.len()).position(|it| it == old).unwrap();
    bytes[start..][..old.len()].copy_from_slice(new);
    files[3] = bytes.into();
    GroupCheckpoint::parse(&files)
}

#[test]
fn recorded_parts_merge_into_the_unsharded_tensors() {
    let root = tempfile::tempdir().unwrap();
    let checkpoint = GroupCheckpoint::parse(&files()).unwrap();
    checkpoint.export_folder(&root.path().join("out")).unwrap();
    for name in ["model", "optimizer"] {
        let written = fs::read(root.path().join(format!("out/{name}.safetensors")));
        assert_eq!(written.unwrap(), recorded(&format!("merged/{name}")));
    }
    assert!(checkpoint.warnings().is_empty());
}

#[test]
fn differing_parameter_is_refused_and_leaves_no_file() {
    let root = tempfile::tempdir().unwrap();
    let checkpoint = parse_with(&0.123_f32.to_le_bytes(), &[0; 4]).unwrap();
    let error = checkpoint.export_folder(&root.path().join("out"));
    let error = error.unwrap_err().to_string();
    assert!(error.starts_with("\"scale\" cannot be merged"), "{error}");
    assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
}

#[test]
fn differing_buffer_comes_from_the_lowest_position_with_a_warning() {
    let root = tempfile::tempdir().unwrap();
    let checkpoint = parse_with(&123_456_789_i64.to_le_bytes(), &[0; 8]).unwrap();
    let path = root.path().join("out");
    checkpoint.export_weights(&path).unwrap();
    assert_eq!(fs::read(path).unwrap(), recorded("merged/model"));
    assert!(checkpoint.warnings()[0].contains("different values of count"));
}

#[test]
fn newer_incomplete_and_invalid_checkpoints_are_refused() {
    let mut truncated = files();
    let len = truncated[0].len();
    truncated[0].truncate(len - 1);
    for (result, expected) in [
        (
            parse_with(br#"version\": 1"#, br#"version\": 2"#),
            "version 2",
        ),
        (
            parse_with(br#"offsets\": [0]"#, br#"offsets\": [9]"#),
            "invalid tensor",
        ),
        (
            GroupCheckpoint::parse(&files()[..3]),
            "each of its 4 positions",
        ),
        (GroupCheckpoint::parse(&truncated), "invalid tensor"),
        (GroupCheckpoint::parse(&[Bytes::new()]), "invalid header"),
    ] {
        let error = result.unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}
