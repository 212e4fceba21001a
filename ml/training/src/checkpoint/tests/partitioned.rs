//! Checks the checkpoint format of a partitioned model against the golden files in
//! `testdata/checkpoint-v1`.
//!
//! Such a checkpoint has a metadata-only `head` file, and one file per segment (one of 32 slices of
//! the state). The test also covers the parameters saved from the best evaluation.

use super::*;
use crate::best::Score;

/// Regenerate the files with `UPDATE_EXPECT=1` only for a new format version.
#[test]
fn version_1_golden_segment_files_are_read_and_reproduced() {
    let mut snapshot = large_snapshot();
    let flat_params = snapshot
        .flat_params
        .take()
        .expect("the snapshot has parameters");
    let segment_layout = SegmentLayout::new(snapshot.layout.len());
    // This segment covers the end of a weight and the start of a buffer.
    let segment = segments::all()
        .find(|segment| segment_layout.range(*segment).contains(&50_000))
        .expect("the element is a parameter");
    let parameters = flat_params[segment_layout.range(segment)].to_vec();
    let best = [(
        segment,
        parameters.iter().map(|value| -value).collect::<Vec<_>>(),
    )];
    let score = Score {
        step: 5,
        loss: 0.1 + 0.2,
        accuracy: Some(0.75),
        ..Score::default()
    };
    snapshot.partitioned.insert(segment, parameters.clone());
    snapshot.best = Some((score, best.clone().into()));
    let files = Files::from(
        [FileKind::Head, FileKind::Partitioned(segment)].map(|content| {
            let path = format!(
                "{}/testdata/checkpoint-v1/{content}.safetensors",
                env!("CARGO_MANIFEST_DIR")
            );
            let written = encode(&snapshot, content, &meta());
            if std::env::var_os("UPDATE_EXPECT").is_some() {
                fs::write(&path, &written).expect("a writable checkout");
            }
            assert!(
                fs::read(path).expect("a recorded file") == written,
                "{content}"
            );
            (content.to_string(), written.into())
        }),
    );
    let reader = Reader::new(&files, &snapshot.layout, IDENTITY).expect("a valid head file");
    assert_eq!(reader.progress().best, Some(score));
    assert_eq!(
        load_parameters(&files, &snapshot.layout, segment_layout.range(segment)),
        parameters
    );
    let read =
        |located: Result<Vec<_>, _>| load(&files, &located.expect("complete")).expect("readable");
    let read_best = read(reader.best(&VECTORS, &[segment]));
    assert_eq!(Vec::from_iter([segment].into_iter().zip(read_best)), best);
    assert_eq!(
        read(reader.segments(&VECTORS, &[segment]))[0],
        *snapshot.optimizer.segments[&segment]
    );
}
