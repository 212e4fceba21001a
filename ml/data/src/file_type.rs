//! Recognises types of files that cannot be read, by their first bytes, so that a refusal can name the type. A
//! type that is taken for one form of data alone is known there.

/// The number of first bytes from which a type is recognised.
pub(crate) const HEAD_BYTES: usize = 1 << 13;

/// Binary files: their first bytes, the name of the type, and advice for the user.
const BINARIES: [(&[u8], &str, &str); 20] = [
    (b"PAR1", "a Parquet file", TABLE),
    (b"ARROW1", "an Arrow file", TABLE),
    (b"FEA1", "a Feather file", TABLE),
    (
        b"\x93NUMPY",
        "a NumPy array",
        "save it as CSV, as with numpy.savetxt(\"data.csv\", array, delimiter=\",\")",
    ),
    (b"\x89HDF\r\n\x1a\n", "an HDF5 file", TABLE),
    (
        b"SQLite format 3\0",
        "an SQLite database",
        "export the table as CSV",
    ),
    (
        b"\xd0\xcf\x11\xe0\xa1\xb1\x1a\xe1",
        "an old Excel workbook",
        "save the sheet as CSV",
    ),
    (b"%PDF", "a PDF", "export its text or its table"),
    (b"\x89PNG", "a PNG picture", PICTURE),
    (b"\xff\xd8\xff", "a JPEG picture", PICTURE),
    (b"GIF8", "a GIF picture", PICTURE),
    (b"\xfd7zXZ\0", "an xz file", "unpack it with xz -d"),
    (b"7z\xbc\xaf\x27\x1c", "a 7z file", "unpack it"),
    (b"Rar!", "a RAR file", "unpack it"),
    (b"\x04\x22\x4d\x18", "an lz4 file", "unpack it with lz4 -d"),
    (b"\x7fELF", "a program", "name a file with data"),
    (b"\x80\x02", "a Python pickle", TABLE),
    (b"\x80\x03", "a Python pickle", TABLE),
    (b"\x80\x04", "a Python pickle", TABLE),
    (b"\x80\x05", "a Python pickle", TABLE),
];

pub(crate) const TABLE: &str =
    "save the table as CSV, as with pandas: frame.to_csv(\"data.csv\", index=False)";
const PICTURE: &str = "a table has a row of pixel values for each picture";

/// The name of a type, with advice for the user.
pub(crate) fn described(what: &str, remedy: &str) -> String {
    format!("this is {what}; {remedy}")
}

/// The type of a binary file, with advice for the user. It must be recognised by `min_length` bytes, where other
/// files may begin with any few.
pub(crate) fn binary(head: &[u8], min_length: usize) -> Option<String> {
    let (_, what, remedy) = BINARIES
        .iter()
        .find(|(start, ..)| head.starts_with(start) && start.len() >= min_length)?;
    Some(described(what, remedy))
}

/// Whether a file has arrays as MNIST's have them, with advice for the user.
pub(crate) fn pictures(head: &[u8]) -> Option<String> {
    match head {
        [0, 0, 8 | 9 | 11..=14, dims @ 1..=4, rest @ ..]
            if rest.len() >= 4 * usize::from(*dims) =>
        {
            Some(
                "this is an IDX file, as MNIST's are, with pictures or labels alone; write a row for each \
                 picture, its label and its pixels, as CSV"
                    .to_owned(),
            )
        }
        _ => None,
    }
}

/// The type of a file that has others in it, with advice for the user.
pub(crate) fn container(head: &[u8]) -> Option<String> {
    if head.get(257..262) == Some(b"ustar") {
        return Some("this is a tar archive; unpack it, and name the file in it".to_owned());
    }
    // A safetensors file begins with eight bytes of length and a header in JSON. So may ids of tokens, but
    // not with the first letters of a name, too.
    let names = head.get(10..16).unwrap_or_default();
    if head.get(5..10) == Some(b"\0\0\0{\"") && names.iter().all(u8::is_ascii_graphic) {
        return Some(
            "this is a safetensors file, a model and no samples; name the data file".to_owned(),
        );
    }
    None
}
