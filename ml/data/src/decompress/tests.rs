//! Tests for detecting the compression type from a file's contents, and for decompression errors.

use std::io::Write as _;

use super::*;
use crate::digest::digest_file;

const TEXT: &[u8] = b"a,b\n1,2\n";

fn decompress(bytes: &[u8]) -> Result<(Option<&'static str>, Vec<u8>), String> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), bytes).expect("writable");
    let name = file.path().display().to_string();
    let mut stream = open(file.path()).map_err(|error| error.to_string().replace(&name, "FILE"))?;
    let mut text = Vec::new();
    stream
        .bytes
        .read_to_end(&mut text)
        .map_err(|error| error.to_string())?;
    Ok((stream.compression, text))
}

fn gzip(text: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(text).expect("memory");
    encoder.finish().expect("memory")
}

/// Builds a zip file with the given members.
fn zip_archive(members: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = zip::ZipWriter::new(io::Cursor::new(Vec::new()));
    for (name, text) in members {
        let options = zip::write::SimpleFileOptions::default();
        archive.start_file(*name, options).expect("memory");
        archive.write_all(text).expect("memory");
    }
    archive.finish().expect("memory").into_inner()
}

#[test]
fn compression_is_detected_from_the_contents() {
    let mut bzipped = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
    bzipped.write_all(TEXT).expect("memory");
    let zstd = ruzstd::encoding::compress_to_vec(TEXT, ruzstd::encoding::CompressionLevel::Fastest);
    let concatenated = [gzip(&TEXT[..4]), gzip(&TEXT[4..])].concat();
    for (compression, bytes) in [
        (None, TEXT.to_vec()),
        (Some("gzip"), gzip(TEXT)),
        (Some("gzip"), concatenated),
        (Some("bzip2"), bzipped.finish().expect("memory")),
        (Some("zstd"), zstd),
        (
            Some("zip"),
            zip_archive(&[("a.csv", TEXT), ("__MACOSX/._a.csv", b"x")]),
        ),
    ] {
        assert_eq!(
            decompress(&bytes),
            Ok((compression, TEXT.to_vec())),
            "{compression:?}"
        );
    }
}

#[test]
fn consecutive_zstd_frames_are_concatenated() {
    let frame = |text: &[u8]| {
        ruzstd::encoding::compress_to_vec(text, ruzstd::encoding::CompressionLevel::Fastest)
    };
    let concatenated = [frame(&TEXT[..3]), frame(&TEXT[3..])].concat();
    assert_eq!(decompress(&concatenated), Ok((Some("zstd"), TEXT.to_vec())));
    // pzstd writes each frame's length before the frame. Other tools append a table of all frames.
    let length = [0x50, 0x2a, 0x4d, 0x18, 4, 0, 0, 0, 9, 9, 9, 9];
    let parts = [&length[..], &frame(TEXT), &length].concat();
    assert_eq!(decompress(&parts), Ok((Some("zstd"), TEXT.to_vec())));
}

#[test]
fn checksum_detects_a_flipped_bit() {
    let mut stored = zip::ZipWriter::new(io::Cursor::new(Vec::new()));
    let options = zip::write::SimpleFileOptions::default();
    let options = options.compression_method(CompressionMethod::Stored);
    stored.start_file("a.csv", options).expect("memory");
    stored.write_all(TEXT).expect("memory");
    let stored = stored.finish().expect("memory").into_inner();
    // The text is too short to compress, so the frame stores it verbatim.
    let frame =
        ruzstd::encoding::compress_to_vec(TEXT, ruzstd::encoding::CompressionLevel::Uncompressed);
    for mut compressed in [stored, frame] {
        let offset = compressed.windows(TEXT.len()).position(|part| part == TEXT);
        compressed[offset.expect("stored verbatim")] ^= 1;
        let problem = decompress(&compressed).expect_err("damaged");
        assert_eq!(problem, "checksum mismatch");
    }
}

#[test]
fn folders_pipes_and_devices_are_rejected_immediately() {
    let folder = tempfile::tempdir().expect("a folder");
    let pipe = folder.path().join("pipe");
    let kind = rustix::fs::FileType::Fifo;
    let mode = 0o600.into();
    rustix::fs::mknodat(rustix::fs::CWD, &pipe, kind, mode, 0).expect("a pipe");
    let problem = open(folder.path()).err().expect("refused").to_string();
    assert!(
        problem.contains("this is a folder; specify a file in it"),
        "{problem}"
    );
    for (path, expected) in [
        (pipe.as_path(), "this is a pipe or a device"),
        (Path::new("/dev/zero"), "this is a pipe or a device"),
    ] {
        for problem in [digest_file(path).err(), open(path).err()] {
            let problem = problem.expect("refused").to_string();
            assert!(problem.contains(expected), "{problem}");
        }
    }
}

#[test]
fn zip_file_without_exactly_one_member_is_rejected() {
    let error_text =
        |members: &[(&str, &[u8])]| decompress(&zip_archive(members)).expect_err("refused");
    assert_eq!(
        error_text(&[("a.csv", TEXT), ("b.csv", TEXT)]),
        "FILE: this zip file contains several files, including \"a.csv\" and \"b.csv\"; \
         extract it and specify one of them"
    );
    let workbook = error_text(&[("docProps/app.xml", TEXT), ("xl/workbook.xml", TEXT)]);
    assert!(
        workbook.starts_with("FILE: the file is damaged ("),
        "{workbook}"
    );
    assert_eq!(
        error_text(&[]),
        "FILE: this zip file is empty; specify a file that contains data"
    );
}
