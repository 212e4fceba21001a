//! Detects unsupported file types by their first bytes, so that an error can name the type. Checks
//! that apply to only one data format are in that format's module.

/// The number of leading bytes used to detect the file type.
pub(crate) const HEAD_BYTES: usize = 1 << 13;

/// Binary file types: the magic bytes, the name of the type, and a hint for the user.
const BINARY_FORMATS: [(&[u8], &str, &str); 20] = [
    (
        b"PAR1\x15",
        "a Parquet file",
        "extract it from the compressed file",
    ),
    (b"ARROW1", "an Arrow file", TABLE_HINT),
    (b"FEA1", "a Feather file", TABLE_HINT),
    (
        b"\x93NUMPY",
        "a NumPy array",
        "save it as CSV, e.g. with numpy.savetxt(\"data.csv\", array, delimiter=\",\")",
    ),
    (b"\x89HDF\r\n\x1a\n", "an HDF5 file", TABLE_HINT),
    (
        b"SQLite format 3\0",
        "an SQLite database",
        "export the table as CSV",
    ),
    (
        b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1",
        "an Excel workbook",
        "extract it from the compressed file",
    ),
    (b"%PDF", "a PDF", "export its text or its table"),
    (b"\x89PNG", "a PNG image", IMAGE_HINT),
    (b"\xff\xd8\xff", "a JPEG image", IMAGE_HINT),
    (b"GIF8", "a GIF image", IMAGE_HINT),
    (b"\xfd7zXZ\0", "an xz file", "unpack it with xz -d"),
    (b"7z\xbc\xaf\x27\x1c", "a 7z file", "unpack it"),
    (b"Rar!", "a RAR file", "unpack it"),
    (b"\x04\x22\x4d\x18", "an lz4 file", "unpack it with lz4 -d"),
    (b"\x7fELF", "an executable", "specify a data file"),
    (b"\x80\x02", "a Python pickle", TABLE_HINT),
    (b"\x80\x03", "a Python pickle", TABLE_HINT),
    (b"\x80\x04", "a Python pickle", TABLE_HINT),
    (b"\x80\x05", "a Python pickle", TABLE_HINT),
];

pub(crate) const TABLE_HINT: &str =
    "save the table as CSV, e.g. with pandas: frame.to_csv(\"data.csv\", index=False)";
const IMAGE_HINT: &str = "specify a folder of PNG or JPEG images, with one subfolder per class";

/// Formats a message with the file type and a hint for the user.
pub(crate) fn format_message(file_type: &str, hint: &str) -> String {
    format!("this is {file_type}; {hint}")
}

/// Returns an error message if the file is of a known binary type. Ignores magic numbers shorter
/// than `min_length`, for formats whose files can start with arbitrary bytes.
pub(crate) fn describe_binary_format(head: &[u8], min_length: usize) -> Option<String> {
    let (_, file_type, hint) = BINARY_FORMATS
        .iter()
        .find(|(magic, ..)| head.starts_with(magic) && magic.len() >= min_length)?;
    Some(format_message(file_type, hint))
}

/// Describes an IDX file, the array format of MNIST.
pub(crate) fn describe_idx_file(head: &[u8]) -> Option<String> {
    match head {
        [0, 0, 8 | 9 | 11..=14, dims @ 1..=4, rest @ ..]
            if rest.len() >= 4 * usize::from(*dims) =>
        {
            Some(
                "this is an IDX file (the MNIST format), which contains only images or only \
                 labels; convert the data to CSV with one row per image, containing its \
                 label and pixels"
                    .to_owned(),
            )
        }
        _ => None,
    }
}

/// Describes a container file: a tar archive or a safetensors file.
pub(crate) fn describe_container(head: &[u8]) -> Option<String> {
    if head.get(257..262) == Some(b"ustar") {
        return Some(
            "this is a tar archive; extract it and specify the data file inside".to_owned(),
        );
    }
    // A safetensors file starts with an 8-byte length and a JSON header. Token ids could look the
    // same, so also require the first letters of a tensor name.
    let name_prefix = head.get(10..16).unwrap_or_default();
    if head.get(5..10) == Some(b"\0\0\0{\"") && name_prefix.iter().all(u8::is_ascii_graphic) {
        return Some(
            "this is a safetensors file, which contains a model rather than samples; \
             specify the data file"
                .to_owned(),
        );
    }
    None
}
