//! Compares decoded and resized pixels with those of Pillow.

use std::fs;

use super::super::image::Image;
use super::super::orientation::Orientation;
use super::{ImagePreprocessing, test_file};

/// Returns a test image's pixels, and their largest difference from Pillow's.
fn compare_with_pillow(name: &str, shape: [usize; 3]) -> (Vec<u8>, u8) {
    let [channels, height, width] = shape;
    let reference = test_file(&format!("{name}.{channels}x{height}x{width}.raw"));
    let expected = fs::read(reference).expect("a reference");
    let actual = ImagePreprocessing::new(shape)
        .load(&test_file(name))
        .expect(name);
    assert_eq!(actual.len(), expected.len(), "{name}");
    let differences = actual.iter().zip(&expected).map(|(a, b)| a.abs_diff(*b));
    let difference = differences.max().expect("pixels");
    (actual, difference)
}

#[test]
fn png_pixels_equal_those_of_pillow() {
    for (name, shape) in [
        ("alpha.png", [3, 7, 7]),
        ("gray-alpha.png", [3, 5, 5]),
        ("palette.png", [1, 9, 13]),
        ("1-bit.png", [1, 27, 39]),
        ("16-bit.png", [1, 6, 6]),
        ("rotated.png", [3, 6, 6]),
    ] {
        assert_eq!(compare_with_pillow(name, shape).1, 0, "{name}");
    }
}

#[test]
fn jpeg_pixels_are_close_to_those_of_pillow_and_never_change() {
    let mut hasher = blake3::Hasher::new();
    for (name, shape) in [
        ("baseline.jpg", [3, 18, 26]),
        ("progressive.jpg", [3, 9, 9]),
        ("gray.jpg", [1, 9, 9]),
        ("cmyk.jpg", [3, 9, 9]),
        ("rotated.jpg", [3, 6, 6]),
    ] {
        let (pixels, difference) = compare_with_pillow(name, shape);
        // JPEG does not specify the rounding of the inverse DCT, or how chroma is upsampled.
        assert!(difference <= 4, "{name}: {difference}");
        hasher.update(&pixels);
    }
    // Jobs on JPEG files would lose their results if this changed with the CPU or the decoder.
    assert_eq!(&hasher.finalize().to_hex()[..16], "90d40e751c368913");
}

#[test]
fn webp_and_bmp_pixels_equal_those_of_pillow() {
    for name in [
        "lossy.webp",
        "rotated-alpha.webp",
        "rgb.bmp",
        "palette.bmp",
        "1-bit.bmp",
    ] {
        assert_eq!(compare_with_pillow(name, [3, 6, 6]).1, 0, "{name}");
    }
}

#[test]
fn unusual_jpeg_layouts_are_close_to_pillow() {
    for name in ["three-scans.jpg", "fine-chroma.jpg", "factor-3.jpg"] {
        // As above, decoders round differently.
        assert!(compare_with_pillow(name, [3, 9, 9]).1 <= 4, "{name}");
    }
}

#[test]
fn padding_between_jpeg_segments_changes_no_pixel() {
    let original = test_file("rotated.jpg");
    let padded = tempfile::NamedTempFile::new().expect("a file");
    let bytes = fs::read(&original).expect("readable");
    let (before, after) =
        bytes.split_at(memchr::memmem::find(&bytes, b"\xff\xdb").expect("a table"));
    fs::write(padded.path(), [before, &[0; 9], after].concat()).expect("writable");
    let settings = ImagePreprocessing::new([3, 26, 18]);
    assert_eq!(
        settings.load(padded.path()).expect("valid"),
        settings.load(&original).expect("valid")
    );
}

#[test]
fn every_exif_orientation_is_turned_upright() {
    let stored = Image {
        channels: 1,
        height: 2,
        width: 3,
        pixels: vec![1, 2, 3, 4, 5, 6],
    };
    // The results of Pillow's `ImageOps.exif_transpose`.
    let upright = [
        [1, 2, 3, 4, 5, 6],
        [3, 2, 1, 6, 5, 4],
        [6, 5, 4, 3, 2, 1],
        [4, 5, 6, 1, 2, 3],
        [1, 4, 2, 5, 3, 6],
        [4, 1, 5, 2, 6, 3],
        [6, 3, 5, 2, 4, 1],
        [3, 6, 2, 5, 1, 4],
    ];
    for (value, expected) in (1..).zip(upright) {
        let exif = [
            b"II*\0\x08\0\0\0\x01\0\x12\x01\x03\0\x01\0\0\0",
            &[value, 0][..],
        ]
        .concat();
        let image = Orientation::from_exif(Some(&exif)).apply(stored.clone());
        assert_eq!(image.pixels, expected, "{value}");
        assert_eq!(image.width, if value < 5 { 3 } else { 2 });
        for len in 0..exif.len() {
            assert_eq!(
                Orientation::from_exif(Some(&exif[..len])),
                Orientation::from_exif(None)
            );
        }
    }
}

#[test]
fn jpeg_frame_without_huffman_tables_uses_the_standard_ones() {
    let original = test_file("standard-tables.jpg");
    let mut bytes = fs::read(&original).expect("readable");
    let [tables, scan] = [b"\xff\xc4", b"\xff\xda"]
        .map(|marker| memchr::memmem::find(&bytes, marker).expect("present"));
    bytes.drain(tables..scan);
    let frame = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&frame, bytes).expect("writable");
    let (expected, difference) = compare_with_pillow("standard-tables.jpg", [3, 6, 6]);
    assert!(difference <= 4, "{difference}");
    let pixels = ImagePreprocessing::new([3, 6, 6]).load(frame.path());
    assert_eq!(pixels.expect("valid"), expected);
}
