//! The rules of parser version 3, and the warnings that earlier versions give instead.

use super::*;

/// Inspects a folder and opens its samples, of which a quarter is held out.
fn open(folder: &TempDir, version: ParserVersion) -> (Inspection, Samples) {
    let hints = DataHints {
        objectives: vec![Objective::Unsupervised],
        parser_version: Some(version),
        ..DataHints::for_format(&FORMAT)
    };
    let inspection = find(folder.path(), &hints).expect("valid");
    let spec = DataSpec {
        shape: Vec::from(preprocessing(&inspection).shape.map(|size| size as u32)),
        holdout: 0.25,
        digest: crate::digest_data(folder.path(), rules_for(&hints)).expect("readable"),
        parse_settings: inspection.parse_settings.clone(),
        ..spec(folder.path(), Objective::Unsupervised).expect("valid")
    };
    let cache = tempfile::tempdir().expect("a folder");
    (
        inspection,
        Samples::open_in(&Cache::new(cache.path()), &spec).expect("valid"),
    )
}

/// Returns the gray levels and the warnings of a folder with one image of 3x1 pixels.
fn levels(
    color: png::ColorType,
    depth: png::BitDepth,
    pixels: &[u8],
    version: ParserVersion,
) -> (Vec<u8>, String) {
    let folder = folder_of(&[]);
    let mut bytes = Vec::new();
    let mut features = Vec::new();
    let mut encoder = png::Encoder::new(&mut bytes, 3, 1);
    encoder.set_color(color);
    encoder.set_depth(depth);
    let mut writer = encoder.write_header().expect("a valid header");
    writer.write_image_data(pixels).expect("valid pixels");
    writer.finish().expect("complete");
    add_file(folder.path(), "1.png", &bytes);
    let (inspection, samples) = open(&folder, version);
    samples.read_row(0, &mut features, &mut Vec::new());
    let levels = features.iter().map(|value| (value * 255.0).round() as u8);
    (levels.collect(), inspection.warnings.concat())
}

#[test]
fn dim_16_bit_images_are_stretched() {
    let pixels = [0, 20, 0, 60, 0, 220];
    let read = |version| {
        levels(
            png::ColorType::Grayscale,
            png::BitDepth::Sixteen,
            &pixels,
            version,
        )
    };
    assert_eq!(read(ParserVersion::V3), (vec![0, 51, 255], String::new()));
    let (levels, warning) = read(ParserVersion::V1);
    assert_eq!(levels, [0; 3]);
    assert!(
        warning.contains("1 16-bit image will be nearly blank"),
        "{warning}"
    );
}

#[test]
fn white_shapes_get_a_black_background() {
    let read = |level, version| {
        let pixels = [0, 0, level, 255, 0, 0];
        levels(
            png::ColorType::GrayscaleAlpha,
            png::BitDepth::Eight,
            &pixels,
            version,
        )
    };
    assert_eq!(
        read(255, ParserVersion::V3),
        (vec![0, 255, 0], String::new())
    );
    assert_eq!(read(0, ParserVersion::V3).0, [255, 0, 255]);
    let (levels, warning) = read(255, ParserVersion::V1);
    assert_eq!(levels, [255; 3]);
    assert!(warning.contains("nearly blank on the white"), "{warning}");
}

#[test]
fn identical_images_stay_on_one_side_of_the_split() {
    let folder = folder_of(&[]);
    for index in 0..36 {
        // The third copy has another size, and so is a different file.
        let side = if index < 24 { 4 } else { 8 };
        add_file(
            folder.path(),
            format!("{index:02}.png"),
            &gray_png(side, side, index % 12),
        );
    }
    let leaks = |version| {
        let (inspection, samples) = open(&folder, version);
        assert!(inspection.warnings[0].starts_with("found 12 duplicate images"));
        assert_eq!(
            (samples.training().len(), samples.validation().len()),
            (27, 9)
        );
        let is_trained = |row: &u64| {
            samples
                .training()
                .iter()
                .any(|other| other % 12 == row % 12)
        };
        samples.validation().iter().any(is_trained)
    };
    assert!(!leaks(ParserVersion::V3));
    assert!(leaks(ParserVersion::V1));
}

#[test]
fn webp_and_bmp_files_do_not_change_earlier_jobs() {
    let folder = folder_of(&["1.png"]);
    let digest = digest_file(folder.path()).expect("readable");
    for name in ["lossy.webp", "rgb.bmp"] {
        fs::copy(test_file(name), folder.path().join(name)).expect("writable");
    }
    assert_eq!(open(&folder, ParserVersion::V3).0.count, 3);
    assert_ne!(
        crate::digest_data(folder.path(), ImageRules::V3).expect("readable"),
        digest
    );
    let (earlier, _) = open(&folder, ParserVersion::V1);
    assert_eq!(
        earlier.parse_settings,
        r#"{"shape":[1,4,4],"background":255}"#
    );
    assert!(earlier.warnings[0].starts_with("skipped 2 WebP or BMP images"));
    assert_eq!(digest_file(folder.path()).expect("readable"), digest);
}
