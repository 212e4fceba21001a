//! Tests of the checkpoint format. Saved state must load back unchanged, and an invalid file must
//! be rejected with an error that names the file.
//!
//! The parameters are one flat buffer. A sharded checkpoint has one file per segment (one of 32
//! slices of the state).

mod folder;
mod large;
mod partitioned;

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use muster_cluster::Step;
use muster_cluster::ids::{History, JobName};

use super::*;
use crate::SharedValues;
use crate::flat_params::{Group, Layout};
use crate::optimizer_state::State;
use crate::segments::{self, SegmentLayout};
use crate::snapshot::Snapshot;

/// The job's identity: the fingerprint of the settings that affect its results.
const IDENTITY: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";
/// The names of Adam's state vectors.
const VECTORS: [&str; 2] = ["exp_avg", "exp_avg_sq"];

fn layout() -> Layout {
    let mut layout = Layout::default();
    layout.push("fc1.weight", [2, 3], Group::Weight);
    layout.push("fc1.bias", [3], Group::Bias);
    layout.push("norm.mean", [2], Group::Buffer);
    layout
}

fn snapshot() -> Snapshot {
    let layout = layout();
    let numbers = |scale: f32| {
        (0..layout.len())
            .map(|i| i as f32 * scale - 0.5)
            .collect::<Vec<_>>()
    };
    Snapshot {
        partitioned: BTreeMap::new(),
        parameter_hash: None,
        hash_scope: None,
        skips: None,
        slices: Vec::new(),
        step: Step(7),
        // The trace is the running hash of the samples read. Any 32 bytes work here.
        trace: *blake3::hash(b"a trace").as_bytes(),
        flat_params: Some(SharedValues::new(numbers(0.25))),
        optimizer: build_state(&layout, numbers),
        layout,
        table_stats: StoredTableStats::default(),
        // No model card, the metadata that describes the model's architecture and inputs.
        card: None,
        best: None,
    }
}

/// Builds optimizer state from `numbers`, with zeros for buffers.
fn build_state(layout: &Layout, numbers: impl Fn(f32) -> Vec<f32>) -> State {
    let vectors = [0.125, 0.5].map(|scale| {
        let mut values = numbers(scale);
        for entry in layout
            .entries()
            .iter()
            .filter(|entry| entry.group == Group::Buffer)
        {
            values[entry.range()].fill(0.0);
        }
        values
    });
    let segment_layout = SegmentLayout::new(layout.len());
    let segment = |segment| {
        let parts = vectors
            .iter()
            .flat_map(|vector| &vector[segment_layout.range(segment)]);
        (segment, Arc::new(parts.copied().collect()))
    };
    State {
        vector_names: &VECTORS,
        segments: segments::all().map(segment).collect(),
    }
}

fn meta() -> Meta {
    Meta {
        job: JobName::new("digits").expect("valid job name"),
        identity: IDENTITY.to_owned(),
        // The history is an id that increases at each rollback or resubmission.
        history: History(2),
    }
}

fn encode(snapshot: &Snapshot, content: FileKind, meta: &Meta) -> Vec<u8> {
    super::encode(snapshot, content, meta).to_vec()
}

const FILES: [FileKind; 2] = [FileKind::Params, FileKind::Optimizer];

fn files() -> [Vec<u8>; 2] {
    FILES.map(|file| encode(&snapshot(), file, &meta()))
}

#[derive(Debug)]
struct RestoredState {
    progress: Progress,
    flat_params: Vec<f32>,
    segments: BTreeMap<u32, Arc<Vec<f32>>>,
}

fn decode(params: &[u8], optimizer: &[u8]) -> Result<RestoredState, CheckpointError> {
    decode_for(&layout(), params, optimizer)
}

fn decode_for(
    layout: &Layout,
    params: &[u8],
    optimizer: &[u8],
) -> Result<RestoredState, CheckpointError> {
    let files = BTreeMap::from([
        ("params".to_owned(), params.to_vec().into()),
        ("optimizer".to_owned(), optimizer.to_vec().into()),
    ]);
    decode_segments(&files, layout, &snapshot().optimizer)
}

fn assert_matches_snapshot(restored: &RestoredState) {
    let expected = snapshot();
    assert_eq!(
        (restored.progress.step, restored.progress.trace),
        (expected.step, expected.trace)
    );
    assert_eq!(
        Some(&restored.flat_params[..]),
        expected.flat_params.as_deref()
    );
    assert_eq!(restored.segments, expected.optimizer.segments);
}

/// Decodes the parameters, and only those optimizer segments that are present in `state`.
fn decode_segments(
    files: &Files,
    layout: &Layout,
    state: &State,
) -> Result<RestoredState, CheckpointError> {
    let indices: Vec<u32> = state.segments.keys().copied().collect();
    let reader = Reader::new(files, layout, IDENTITY)?;
    let mut located = vec![reader.parameters(0..layout.len())?];
    located.extend(reader.segments(state.vector_names, &indices)?);
    let mut loaded = load(files, &located)?;
    Ok(RestoredState {
        progress: reader.progress(),
        flat_params: loaded.remove(0),
        segments: indices
            .into_iter()
            .zip(loaded.into_iter().map(Arc::new))
            .collect(),
    })
}

fn load_parameters(files: &Files, layout: &Layout, range: Range<usize>) -> Vec<f32> {
    let reader = Reader::new(files, layout, IDENTITY).expect("a params or head file");
    let located = reader.parameters(range).expect("complete files");
    load(files, &[located]).expect("readable").concat()
}

#[test]
fn encoding_is_deterministic_and_round_trips() {
    let [params, optimizer] = files();
    assert_eq!([params.clone(), optimizer.clone()], files());
    assert_matches_snapshot(&decode(&params, &optimizer).expect("a complete checkpoint"));
}

/// Compares the encoding with the golden files checked in under `testdata/checkpoint-v1`.
/// Regenerate them with `UPDATE_EXPECT=1` only for a new format version.
#[test]
fn version_1_golden_files_are_read_and_reproduced() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/checkpoint-v1");
    let paths = FILES.map(|file| folder.join(format!("{file}.safetensors")));
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        fs::create_dir_all(&folder).expect("a writable checkout");
        for (path, bytes) in paths.iter().zip(files()) {
            fs::write(path, bytes).expect("a writable checkout");
        }
    }
    let recorded = paths.map(|path| fs::read(path).expect("a recorded file"));
    assert_matches_snapshot(&decode(&recorded[0], &recorded[1]).expect("a recorded checkpoint"));
    assert_eq!(
        recorded,
        files(),
        "the encoding must match the recorded files"
    );
}

/// Returns a snapshot whose tensors span several segments and do not end at segment boundaries.
fn large_snapshot() -> Snapshot {
    let mut layout = Layout::default();
    layout.push("fc1.weight", [50, 1000], Group::Weight);
    layout.push("norm.mean", [1500], Group::Buffer);
    layout.push("fc1.bias", [9], Group::Bias);
    let numbers = |scale: f32| {
        (0..layout.len())
            .map(|i| (i % 977) as f32 * scale)
            .collect::<Vec<_>>()
    };
    Snapshot {
        flat_params: Some(SharedValues::new(numbers(0.25))),
        optimizer: build_state(&layout, numbers),
        layout,
        ..snapshot()
    }
}

fn encode_files(snapshot: &Snapshot, has_sharded_optimizer: bool) -> Files {
    let files = FileKind::all(has_sharded_optimizer).into_iter();
    files
        .map(|content| {
            (
                content.to_string(),
                encode(snapshot, content, &meta()).into(),
            )
        })
        .collect()
}

#[test]
fn per_segment_files_hold_the_same_state_as_a_single_file() {
    let snapshot = large_snapshot();
    let per_segment = encode_files(&snapshot, true);
    let single_file = encode_files(&snapshot, false);
    for requested in [segments::all().collect(), vec![3, 17, 31]] {
        let mut state = snapshot.optimizer.clone();
        state
            .segments
            .retain(|segment, _| requested.contains(segment));
        for files in [&per_segment, &single_file] {
            let read = decode_segments(files, &snapshot.layout, &state).expect("complete files");
            assert_eq!(read.segments, state.segments);
            assert_eq!(Some(&read.flat_params[..]), snapshot.flat_params.as_deref());
        }
    }
}

#[test]
fn partitioned_checkpoint_round_trips_and_each_segment_is_readable_alone() {
    let mut snapshot = large_snapshot();
    let flat_params = snapshot
        .flat_params
        .take()
        .expect("the snapshot has parameters");
    let segment_layout = segments::SegmentLayout::new(snapshot.layout.len());
    snapshot.partitioned = segments::all()
        .map(|segment| (segment, flat_params[segment_layout.range(segment)].to_vec()))
        .collect();
    let file = |content: FileKind| {
        (
            content.to_string(),
            encode(&snapshot, content, &meta()).into(),
        )
    };
    let mut files: Files = FileKind::all_partitioned().into_iter().map(file).collect();
    let read =
        decode_segments(&files, &snapshot.layout, &snapshot.optimizer).expect("complete files");
    assert_eq!(
        (&read.flat_params, &read.segments),
        (&flat_params.to_vec(), &snapshot.optimizer.segments)
    );

    files.retain(|name, _| ["head", "segment.17"].contains(&name.as_str()));
    for files in [&files, &encode_files(&large_snapshot(), false)] {
        assert_eq!(
            load_parameters(files, &snapshot.layout, segment_layout.range(17)),
            snapshot.partitioned[&17]
        );
    }
    let missing = decode_segments(&files, &snapshot.layout, &snapshot.optimizer)
        .expect_err("incomplete checkpoint");
    assert_eq!(missing.to_string(), "the checkpoint has no segment.00 file");
}

#[test]
fn missing_or_swapped_segment_files_are_named_in_the_error() {
    let snapshot = large_snapshot();
    let mut files = encode_files(&snapshot, true);
    let read = |files: &_| {
        let read = decode_segments(files, &snapshot.layout, &snapshot.optimizer);
        read.expect_err("invalid checkpoint").to_string()
    };
    let third = files.remove("optimizer.03").expect("the file exists");
    assert_eq!(read(&files), "the checkpoint has no optimizer.03 file");
    files.insert("optimizer.03".to_owned(), files["optimizer.04"].clone());
    let text = read(&files);
    assert!(text.starts_with("the optimizer.03 file"), "{text}");
    files.insert("optimizer.03".to_owned(), third);
    let other = Meta {
        history: History(9),
        ..meta()
    };
    let foreign = encode(&snapshot, FileKind::Segment(30), &other);
    files.insert("optimizer.30".to_owned(), foreign.into());
    let text = read(&files);
    assert!(
        text.contains("optimizer.30 file") && text.contains("history is 9"),
        "{text}"
    );
}

#[test]
fn logical_names_round_trip() {
    for content in FileKind::all(true)
        .into_iter()
        .chain(FileKind::all(false))
        .chain(FileKind::all_partitioned())
    {
        assert_eq!(
            FileKind::from_logical_name(&content.to_string()),
            Some(content)
        );
    }
    for name in [
        "optimizer.",
        "optimizer.3",
        "optimizer.003",
        "optimizer.32",
        "optimizer.+1",
        "",
    ] {
        assert_eq!(FileKind::from_logical_name(name), None, "{name}");
    }
}

#[test]
fn malformed_files_are_rejected_without_panicking() {
    let [params, optimizer] = files();
    for length in 0..params.len() {
        assert!(
            decode(&params[..length], &optimizer).is_err(),
            "{length} bytes"
        );
    }
    // A corrupt header byte may go undetected here, but must not cause a panic.
    for index in 0..params.len().min(700) {
        for mask in [0x01, 0x20, 0x80] {
            let mut altered = params.clone();
            altered[index] ^= mask;
            let _ = decode(&altered, &optimizer);
        }
    }
    let mut oversized = params.clone();
    oversized[..8].fill(0xff);
    assert!(matches!(
        decode(&oversized, &optimizer),
        Err(CheckpointError::Malformed { file, .. }) if file == "params"
    ));
}

fn rejection_message(params: &[u8], optimizer: &[u8]) -> String {
    decode(params, optimizer)
        .expect_err("mismatched files")
        .to_string()
}

#[test]
fn mismatched_files_are_named_in_the_error() {
    let [params, optimizer] = files();
    let other_identity = Meta {
        identity: "other".to_owned(),
        ..meta()
    };
    let mut other_step = snapshot();
    other_step.step = Step(8);
    let mut other_trace = snapshot();
    other_trace.trace[0] ^= 1;

    let text = rejection_message(
        &encode(&snapshot(), FileKind::Params, &other_identity),
        &optimizer,
    );
    assert!(
        text.contains("params file") && text.contains("the identity is other"),
        "{text}"
    );
    let text = rejection_message(&params, &encode(&other_step, FileKind::Optimizer, &meta()));
    assert!(
        text.contains("optimizer file") && text.contains("the step is 8, expected 7"),
        "{text}"
    );
    let text = rejection_message(&params, &encode(&other_trace, FileKind::Optimizer, &meta()));
    assert!(text.contains("the trace is"), "{text}");
    // Swap the two files.
    let text = rejection_message(&optimizer, &params);
    assert!(
        text.contains("params file") && text.contains("the number of tensors is 4"),
        "{text}"
    );
}

#[test]
fn wrong_tensor_names_and_shapes_are_rejected() {
    let [params, optimizer] = files();
    let read = |layout: &Layout| decode_for(layout, &params, &optimizer);
    let mut transposed = Layout::default();
    transposed.push("fc1.weight", [3, 2], Group::Weight);
    transposed.push("fc1.bias", [3], Group::Bias);
    transposed.push("norm.mean", [2], Group::Buffer);
    let text = read(&transposed).expect_err("wrong shape").to_string();
    assert!(
        text.contains("the shape of fc1.weight is [2, 3], expected [3, 2]"),
        "{text}"
    );
    let mut renamed = Layout::default();
    renamed.push("fc2.weight", [2, 3], Group::Weight);
    renamed.push("fc1.bias", [3], Group::Bias);
    renamed.push("norm.mean", [2], Group::Buffer);
    let text = read(&renamed).expect_err("wrong name").to_string();
    assert!(text.contains("no tensor \"fc2.weight\""), "{text}");
}

#[test]
fn classes_means_and_deviations_are_stored_with_the_parameters() {
    let mut tabular = snapshot();
    tabular.table_stats = StoredTableStats {
        targets: Vec::new(),
        classes: vec!["setosa".to_owned(), "virginica".to_owned()],
        means: vec![5.5],
        deviations: vec![0.25],
    };
    let encode = |content| encode(&tabular, content, &meta());
    let params = encode(FileKind::Params);
    assert_matches_snapshot(&decode(&params, &encode(FileKind::Optimizer)).expect("readable"));
    let expected = r#"\"data\":{\"classes\":[\"setosa\",\"virginica\"],\"means\":[5.5],\"deviations\":[0.25]}"#;
    assert!(String::from_utf8_lossy(&params).contains(expected));
    let [_, optimizer] = files();
    assert_eq!(encode(FileKind::Optimizer), optimizer);
}
