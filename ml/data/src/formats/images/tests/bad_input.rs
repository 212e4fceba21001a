//! Unusable images and folder layouts. Each error names the file or folder, and what to do.

use super::*;

fn message(folder: &TempDir, error: &DataError) -> String {
    error
        .to_string()
        .replace(&*folder.path().to_string_lossy(), "ROOT")
}

fn training_error(folder: &TempDir) -> String {
    let error = samples(folder.path(), Objective::Classification).expect_err("refused");
    message(folder, &error)
}

/// Returns the error for a valid folder with this additional file.
fn error_with(name: &str, bytes: &[u8]) -> String {
    let folder = folder_of(&["a/1.png", "b/1.png"]);
    add_file(folder.path(), name, bytes);
    training_error(&folder)
}

#[test]
fn unusable_layouts_are_explained() {
    let cases: [(&[&str], &str); 6] = [
        (&[], "the folder has no images; add PNG or JPEG files"),
        (
            &["1.png"],
            "they have no classes; move them into one subfolder per class",
        ),
        (&["a/1.png"], "only one class, \"a\"; add a subfolder"),
        (
            &["all/a/1.png", "all/b/1.png"],
            "are the classes, use ROOT/all",
        ),
        (
            &["train/a/1.png", "test/a/1.png"],
            "not classes; train on ROOT/train, and pass",
        ),
        (
            &["seg_train/1.png", "Val/1.png"],
            "not classes; train on ROOT/seg_train,",
        ),
    ];
    for (names, expected) in cases {
        let error = training_error(&folder_of(names));
        assert!(
            error.starts_with("ROOT: ") && error.contains(expected),
            "{error}"
        );
    }
    let vehicles = folder_of(&["train/1.png", "bus/1.png"]);
    assert!(inspect(vehicles.path(), Objective::Classification).is_ok());
    let error = inspect(vehicles.path(), Objective::Regression).expect_err("refused");
    assert!(error.to_string().contains("no numeric targets"), "{error}");
}

#[test]
fn empty_class_folder_is_named() {
    assert_eq!(
        error_with("c/notes.txt", b"text"),
        "ROOT/c: this class folder has no PNG or JPEG images; add some, or remove the folder"
    );
}

#[test]
fn files_that_are_only_named_like_images_are_all_reported() {
    let folder = folder_of(&["a/1.png", "b/1.png"]);
    add_file(folder.path(), "a/2.jpg", b"GIF89a");
    add_file(folder.path(), "b/2.jpg", b"<html>Not found</html>");
    add_file(folder.path(), "b/3.png", b"");
    assert_eq!(
        training_error(&folder),
        "ROOT/a/2.jpg: this is a GIF image; convert it to PNG or JPEG, or remove it. 2 other \
         images cannot be used either: \"b/2.jpg\", \"b/3.png\""
    );
}

#[test]
fn truncated_images_are_rejected() {
    for name in ["alpha.png", "baseline.jpg", "progressive.jpg"] {
        let bytes = fs::read(test_file(name)).expect("readable");
        // The last 12 bytes of a PNG hold no pixels.
        for len in (4..bytes.len() - 12).rev().step_by(41) {
            let error = error_with("b/cut", &bytes[..len]);
            assert!(
                error.starts_with("ROOT/b/cut: the image is damaged ("),
                "{error}"
            );
            assert!(
                error.ends_with("); replace the file, or remove it"),
                "{error}"
            );
        }
    }
}

#[test]
fn truncated_images_of_other_decoders_are_rejected() {
    for name in ["lossy.webp", "rgb.bmp", "three-scans.jpg"] {
        let bytes = fs::read(test_file(name)).expect("readable");
        let error = error_with("b/cut.png", &bytes[..bytes.len() - 8]);
        assert!(error.contains("(the file is truncated)"), "{error}");
    }
}

#[test]
fn corrupt_bytes_give_an_image_or_an_error_without_a_panic() {
    let folder = folder_of(&[]);
    let settings = ImagePreprocessing::new([3, 4, 4]);
    for name in ["palette.png", "rotated.jpg", "progressive.jpg", "cmyk.jpg"] {
        let original = fs::read(test_file(name)).expect("readable");
        for index in (0..original.len()).step_by(4) {
            let mut bytes = original.clone();
            bytes[index] ^= 1 << (index % 3);
            add_file(folder.path(), name, &bytes);
            match settings.load(&folder.path().join(name)) {
                Ok(pixels) => assert_eq!(pixels.len(), 48),
                Err(error) => assert!(
                    !error.to_string().contains("decoder failed"),
                    "{name}: {index}"
                ),
            }
        }
    }
}

#[test]
fn huge_images_are_rejected_from_their_header() {
    let mut png = Vec::new();
    drop(png::Encoder::new(&mut png, 50_000, 40_000).write_header());
    let mut jpeg = fs::read(test_file("baseline.jpg")).expect("readable");
    let frame = memchr::memmem::find(&jpeg, b"\xff\xc0").expect("a frame header");
    jpeg[frame + 5..frame + 9].copy_from_slice(&[40_000, 50_000].map(u16::to_be_bytes).concat());
    for bytes in [png, jpeg] {
        assert_eq!(
            error_with("b/huge", &bytes),
            "ROOT/b/huge: the image has 50000x40000 pixels, but the limit is 64 megapixels and \
             65535 pixels per side; scale it down, or remove it"
        );
    }
}

#[test]
fn evaluation_needs_subfolders_that_are_classes_of_the_model() {
    let classes = ["a", "b"].map(String::from);
    let error = |names: &[&str]| {
        let folder = folder_of(names);
        let settings = ImagePreprocessing::new([1, 4, 4]);
        let reader = ImageReader::open(folder.path(), settings, &classes).expect("images");
        message(&folder, &reader.expect_labels().expect_err("refused"))
    };
    assert_eq!(
        error(&["a/1.png", "c/1.png"]),
        "ROOT/c: the model has no class \"c\", only \"a\", \"b\"; rename the folder, or move it \
         elsewhere"
    );
    assert!(error(&["test/a/1.png", "train/a/1.png"]).ends_with("the folder of one split"));
    assert!(error(&["1.png"]).starts_with("ROOT: evaluation needs a folder with one subfolder"));
}
