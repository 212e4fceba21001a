//! Every type of compression is recognised by the file's contents, and not by its name.

use std::io::Write as _;

use super::*;

const TEXT: &[u8] = b"a,b\n1,2\n";

fn unpacked(bytes: &[u8]) -> Result<(Option<&'static str>, Vec<u8>), String> {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), bytes).expect("writable");
    let name = file.path().display().to_string();
    let mut opened = open(file.path()).map_err(|error| error.to_string().replace(&name, "FILE"))?;
    let mut text = Vec::new();
    opened
        .bytes
        .read_to_end(&mut text)
        .map_err(|error| error.to_string())?;
    Ok((opened.packing, text))
}

fn gzipped(text: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    encoder.write_all(text).expect("memory");
    encoder.finish().expect("memory")
}

/// A zip file with these members.
fn zipped(members: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = zip::ZipWriter::new(io::Cursor::new(Vec::new()));
    for (name, text) in members {
        let options = zip::write::SimpleFileOptions::default();
        archive.start_file(*name, options).expect("memory");
        archive.write_all(text).expect("memory");
    }
    archive.finish().expect("memory").into_inner()
}

#[test]
fn contents_decide_what_a_file_is_packed_in() {
    let mut bzipped = bzip2::write::BzEncoder::new(Vec::new(), bzip2::Compression::fast());
    bzipped.write_all(TEXT).expect("memory");
    let zstd = ruzstd::encoding::compress_to_vec(TEXT, ruzstd::encoding::CompressionLevel::Fastest);
    let twice = [gzipped(&TEXT[..4]), gzipped(&TEXT[4..])].concat();
    for (packing, bytes) in [
        (None, TEXT.to_vec()),
        (Some("gzip"), gzipped(TEXT)),
        (Some("gzip"), twice),
        (Some("bzip2"), bzipped.finish().expect("memory")),
        (Some("zstd"), zstd),
        (
            Some("zip"),
            zipped(&[("a.csv", TEXT), ("__MACOSX/._a.csv", b"x")]),
        ),
    ] {
        assert_eq!(
            unpacked(&bytes),
            Ok((packing, TEXT.to_vec())),
            "{packing:?}"
        );
    }
}

#[test]
fn frames_of_zstd_that_follow_each_other_are_one_text() {
    let frame = |text: &[u8]| {
        ruzstd::encoding::compress_to_vec(text, ruzstd::encoding::CompressionLevel::Fastest)
    };
    let both = [frame(&TEXT[..3]), frame(&TEXT[3..])].concat();
    assert_eq!(unpacked(&both), Ok((Some("zstd"), TEXT.to_vec())));
    // pzstd writes the length of a frame before it; other programs write a table of all frames after
    // the last.
    let length = [0x50, 0x2a, 0x4d, 0x18, 4, 0, 0, 0, 9, 9, 9, 9];
    let parts = [&length[..], &frame(TEXT), &length].concat();
    assert_eq!(unpacked(&parts), Ok((Some("zstd"), TEXT.to_vec())));
}

#[test]
fn a_bit_that_flipped_is_found_by_the_checksum() {
    let mut stored = zip::ZipWriter::new(io::Cursor::new(Vec::new()));
    let options = zip::write::SimpleFileOptions::default();
    let options = options.compression_method(CompressionMethod::Stored);
    stored.start_file("a.csv", options).expect("memory");
    stored.write_all(TEXT).expect("memory");
    let stored = stored.finish().expect("memory").into_inner();
    // Too short to become shorter, it is in the frame as it is.
    let frame =
        ruzstd::encoding::compress_to_vec(TEXT, ruzstd::encoding::CompressionLevel::Uncompressed);
    for mut packed in [stored, frame] {
        let at = packed.windows(TEXT.len()).position(|part| part == TEXT);
        packed[at.expect("as it is")] ^= 1;
        let fault = unpacked(&packed).expect_err("damaged");
        assert_eq!(fault, "its checksum is another one");
    }
}

#[test]
fn what_cannot_be_read_twice_is_refused_at_once() {
    let folder = tempfile::tempdir().expect("a folder");
    let pipe = folder.path().join("pipe");
    let (kind, mode) = (rustix::fs::FileType::Fifo, 0o600.into());
    rustix::fs::mknodat(rustix::fs::CWD, &pipe, kind, mode, 0).expect("a pipe");
    for (path, expected) in [
        (folder.path(), "this is a folder; name a file in it"),
        (&pipe, "this is no file but a pipe or a device"),
        (Path::new("/dev/zero"), "this is no file but a pipe"),
    ] {
        for fault in [digest_file(path).err(), open(path).err()] {
            let fault = fault.expect("refused").to_string();
            assert!(fault.contains(expected), "{fault}");
        }
    }
}

#[test]
fn a_zip_file_with_anything_but_one_file_is_named_as_what_it_is() {
    let refusal = |members: &[(&str, &[u8])]| unpacked(&zipped(members)).expect_err("refused");
    assert_eq!(
        refusal(&[("a.csv", TEXT), ("b.csv", TEXT)]),
        "FILE: this zip file holds several files, \"a.csv\" and \"b.csv\" among them; unpack it, and name one"
    );
    assert_eq!(
        refusal(&[("[Content_Types].xml", TEXT), ("xl/workbook.xml", TEXT)]),
        "FILE: this is an Excel workbook; save the sheet as CSV, and name that file"
    );
    // As pandas and LibreOffice write it.
    assert_eq!(
        refusal(&[
            ("docProps/app.xml", TEXT),
            ("docProps/core.xml", TEXT),
            ("xl/workbook.xml", TEXT)
        ]),
        "FILE: this is an Excel workbook; save the sheet as CSV, and name that file"
    );
    assert_eq!(
        refusal(&[]),
        "FILE: this zip file holds no file; name one with data"
    );
}
