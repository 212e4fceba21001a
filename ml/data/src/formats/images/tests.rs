//! Tests of image folders: listing, inspection, cached samples, augmentation and inference.

mod bad_input;
mod pixels;
mod version_3;

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use super::*;
use crate::cache::Cache;
use crate::inspection::{Inspection, find, format_of};
use crate::{DataError, DataSpec, Objective, SampleReader as _, Samples, check_file, digest_file};

/// Returns the path of a file that `files/generate.py` wrote.
fn test_file(name: &str) -> PathBuf {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    folder.join("src/formats/images/tests/files").join(name)
}

/// Encodes a PNG with a single gray level.
fn gray_png(width: u32, height: u32, level: u8) -> Vec<u8> {
    let mut bytes = Vec::new();
    let encoder = png::Encoder::new(&mut bytes, width, height);
    let mut writer = encoder.write_header().expect("a valid header");
    let pixels = vec![level; (width * height) as usize];
    writer.write_image_data(&pixels).expect("valid pixels");
    writer.finish().expect("complete");
    bytes
}

fn add_file(root: &Path, name: impl AsRef<Path>, bytes: &[u8]) {
    let path = root.join(name);
    fs::create_dir_all(path.parent().expect("a parent")).expect("writable");
    fs::write(path, bytes).expect("writable");
}

/// Creates a folder of 4x4 images, whose gray level is the length of their name.
fn folder_of(names: &[&str]) -> TempDir {
    let folder = tempfile::tempdir().expect("a folder");
    for name in names {
        add_file(folder.path(), name, &gray_png(4, 4, name.len() as u8));
    }
    folder
}

fn inspect(root: &Path, objective: Objective) -> Result<Inspection, DataError> {
    let hints = DataHints {
        objectives: vec![objective],
        ..DataHints::for_format(&FORMAT)
    };
    find(root, &hints)
}

fn preprocessing(inspection: &Inspection) -> ImagePreprocessing {
    ImagePreprocessing::from_parse_settings(&inspection.parse_settings).expect("valid")
}

fn spec(root: &Path, objective: Objective) -> Result<DataSpec, DataError> {
    let inspection = inspect(root, objective)?;
    Ok(DataSpec {
        source: root.to_owned(),
        format: &FORMAT,
        shape: Vec::from(preprocessing(&inspection).shape.map(|size| size as u32)),
        objective,
        num_classes: inspection.num_classes,
        scale: 1.0,
        holdout: 0.0,
        digest: digest_file(root)?,
        parse_settings: inspection.parse_settings,
    })
}

/// Returns the features and labels of all of a job's samples.
fn samples(root: &Path, objective: Objective) -> Result<(Vec<f32>, Vec<u32>), DataError> {
    let cache = tempfile::tempdir().expect("a folder");
    let samples = Samples::open_in(&Cache::new(cache.path()), &spec(root, objective)?)?;
    let mut features = Vec::new();
    let mut labels = Vec::new();
    for row in samples.training() {
        samples.read_row(*row, &mut features, &mut labels);
    }
    Ok((features, labels))
}

fn features_of(levels: &[u8]) -> Vec<f32> {
    let image = |level: &u8| [f32::from(*level) / 255.0; 16];
    levels.iter().flat_map(image).collect()
}

#[test]
fn samples_are_sorted_by_path_and_labelled_by_subfolder() {
    let folder = folder_of(&["b/1.png", "a b/22.png", "a/deep/1.PNG", "a/1", "loose.png"]);
    assert_eq!(format_of(folder.path(), None).expect("readable"), &FORMAT);
    let found = samples(folder.path(), Objective::Classification).expect("valid");
    assert_eq!(found, (features_of(&[3, 12, 10, 7]), vec![0, 0, 1, 2]));
    let inspection = inspect(folder.path(), Objective::Classification).expect("valid");
    assert_eq!(
        inspection.summary,
        "4 images in 3 classes, read as 4x4 grayscale"
    );
    let warning = "skipped 1 image outside the class subfolders: \"loose.png\"";
    assert_eq!(inspection.warnings, [warning]);
}

#[test]
fn unsupervised_job_reads_every_image_without_labels() {
    let folder = folder_of(&["b/1.png", "loose.png"]);
    fs::create_dir(folder.path().join("empty")).expect("writable");
    let found = samples(folder.path(), Objective::Unsupervised).expect("valid");
    assert_eq!(found, (features_of(&[7, 9]), Vec::new()));
}

#[test]
fn digest_depends_only_on_the_names_and_contents_of_images() {
    let digest = |folder: &TempDir| digest_file(folder.path()).expect("readable");
    let folder = folder_of(&["a/1.png", "b/1.png"]);
    let spec = spec(folder.path(), Objective::Classification).expect("valid");
    let copy = folder_of(&[
        "b/1.png",
        "a/1.png",
        "a/._1.png",
        "__MACOSX/a/1.png",
        ".git/1.png",
    ]);
    add_file(copy.path(), "a/Thumbs.db", b"thumbnails");
    add_file(copy.path(), "README.md", b"text");
    assert_eq!(digest(&copy), spec.digest);
    let inspection = inspect(copy.path(), Objective::Classification).expect("valid");
    assert_eq!(
        inspection.warnings,
        [
            "skipped 1 non-image file: \"README.md\"",
            "found 1 duplicate image (such as the pair \"a/1.png\", \"b/1.png\"); set \
             data.parser_version = 3 to keep training images out of the validation set"
        ]
    );
    assert_ne!(digest(&folder_of(&["a/1.png", "b/2.png"])), spec.digest);
    add_file(folder.path(), "b/1.png", &gray_png(4, 4, 0));
    assert!(matches!(
        check_file(&spec),
        Err(DataError::WrongDigest { .. })
    ));
}

#[test]
fn links_are_followed_without_looping() {
    let folder = folder_of(&["a/1.png"]);
    let elsewhere = folder_of(&["22.png"]);
    let link = |target: &Path, name: &str| symlink(target, folder.path().join(name)).expect("new");
    link(elsewhere.path(), "b");
    link(Path::new("1.png"), "a/copy.png");
    for (target, name) in [
        (".", "a/self"),
        ("..", "a/up"),
        ("gone", "a/x.png"),
        ("y", "a/y"),
    ] {
        link(Path::new(target), name);
    }
    let found = samples(folder.path(), Objective::Classification).expect("valid");
    assert_eq!(found, (features_of(&[7, 7, 6]), vec![0, 0, 1]));
    let warnings = Listing::read(folder.path(), ImageRules::V1)
        .expect("readable")
        .warnings();
    assert_eq!(
        warnings,
        [r#"skipped 4 broken or circular links: "a/self", "a/up", "a/x.png", "a/y""#]
    );
}

#[test]
fn class_names_that_are_not_utf8_stay_distinct() {
    let folder = folder_of(&[]);
    for name in [b"caf\xe8/\xff.png", b"caf\xe9/\xff.png"] {
        add_file(folder.path(), OsStr::from_bytes(name), &gray_png(4, 4, 0));
    }
    let classes = inspect(folder.path(), Objective::Classification)
        .expect("valid")
        .classes;
    assert_eq!(
        classes,
        [(r"caf\xe8".to_owned(), 1), (r"caf\xe9".to_owned(), 1)]
    );
}

#[test]
fn default_shape_follows_the_images() {
    let shape = |sizes: &[(u32, u32)]| {
        let folder = folder_of(&[]);
        for (index, (width, height)) in sizes.iter().enumerate() {
            add_file(
                folder.path(),
                index.to_string(),
                &gray_png(*width, *height, 0),
            );
        }
        preprocessing(&inspect(folder.path(), Objective::Unsupervised).expect("valid")).shape
    };
    assert_eq!(shape(&[(20, 60), (20, 60), (9, 9)]), [1, 60, 20]);
    assert_eq!(shape(&[(320, 240)]), [1, 48, 72]);
    assert_eq!(shape(&[(3000, 2)]), [1, 2, 512]);
    assert_eq!(shape(&[(10, 90), (50, 30), (70, 80)]), [1, 30, 30]);
    assert_eq!(shape(&[(100, 90), (90, 100)]), [1, 64, 64]);
    let mixed = inspect(&test_file(""), Objective::Unsupervised).expect("valid");
    assert_eq!(preprocessing(&mixed).shape, [3, 18, 26]);
}

#[test]
fn reader_returns_the_samples_of_the_job_with_their_names() {
    let folder = folder_of(&["a/1.png", "an.png", "b/c/22.png"]);
    let settings = ImagePreprocessing::new([1, 4, 4]);
    let classes = ["b", "a"].map(String::from);
    let mut reader = ImageReader::open(folder.path(), settings, &classes).expect("valid");
    reader.expect_labels().expect("known classes");
    let column = reader.find_column("folder").expect("a column");
    let mut features = Vec::new();
    let mut labels = Vec::new();
    let mut rows = Vec::new();
    while reader.read(&mut features).expect("valid").is_some() {
        let has_label = reader.read_label(&mut labels).expect("known");
        let name = reader.sample_name().expect("a name");
        rows.push(format!("{name} {} {has_label}", reader.field(column)));
    }
    assert_eq!(
        rows,
        ["a/1.png a true", "an.png  false", "b/c/22.png b true"]
    );
    assert_eq!((features, labels), (features_of(&[7, 6, 10]), vec![1, 0]));
}

#[test]
fn reader_opens_one_image_and_divides_it_into_regions() {
    let path = test_file("alpha.png");
    let settings = ImagePreprocessing::new([3, 3, 9]);
    let mut reader = ImageReader::open(&path, settings, &[]).expect("valid");
    assert!(reader.read(&mut Vec::new()).expect("valid").is_some());
    assert_eq!(reader.sample_name(), Some("alpha.png"));
    assert!(reader.read(&mut Vec::new()).expect("valid").is_none());
    let inputs = reader.inputs();
    assert_eq!(inputs[1].name, "x 2-3, y 0-0");
    assert_eq!(inputs[1].features, [2, 3, 29, 30, 56, 57]);
    let mut features: Vec<usize> = inputs
        .into_iter()
        .flat_map(|input| input.features)
        .collect();
    features.sort_unstable();
    assert_eq!(features, Vec::from_iter(0..81));
    assert_eq!(reader.feature_names()[38], "green_1_2");
}

#[test]
fn augmentation_flips_and_shifts_all_channels_alike() {
    let augment = |flip, crop, draws: [f32; 3]| {
        let mut image = [1, 2, 3, 4, 5, 6, 11, 12, 13, 14, 15, 16].map(|value: u8| value.into());
        Augmentation { flip, crop }.apply([2, 2, 3], &mut image, &draws);
        assert!((0..6).all(|index| image[index] + 10.0 == image[index + 6]));
        std::array::from_fn::<u8, 6, _>(|index| image[index] as u8)
    };
    assert_eq!(augment(true, 0, [0.4, 0.0, 0.9]), [3, 2, 1, 6, 5, 4]);
    assert_eq!(augment(true, 1, [0.5, 0.5, 0.5]), [1, 2, 3, 4, 5, 6]);
    assert_eq!(augment(false, 1, [0.0, 0.5, 0.0]), [1, 1, 2, 4, 4, 5]);
    assert_eq!(augment(false, 1, [0.0, 0.99, 0.99]), [5, 6, 6, 5, 6, 6]);
}
