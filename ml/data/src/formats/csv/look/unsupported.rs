//! Detection of files that are not text tables, so that an error can name the file type.

use crate::file_type::{TABLE, binary, container, described, images};

/// Text formats that are not tables: the prefix, the name of the type, and advice for the user.
const TEXTS: [(&str, &str, &str); 4] = [
    ("<!doctype html", "a web page", PAGE),
    ("<html", "a web page", PAGE),
    ("@relation", "an ARFF file", "save its rows as CSV"),
    ("[", "JSON", TABLE),
];

const PAGE: &str =
    "the download may have returned a login or error page, so download the file itself";

/// Describes an unsupported file type from the file's first bytes. Returns `None` if the file could
/// be a table.
pub(in crate::formats::csv) fn type_of(head: &[u8]) -> Option<String> {
    binary(head, 1)
        .or_else(|| text(head))
        .or_else(|| images(head))
        .or_else(|| container(head))
}

fn text(head: &[u8]) -> Option<String> {
    let text = head
        .strip_prefix(b"\xef\xbb\xbf")
        .unwrap_or(head)
        .trim_ascii_start();
    // ARFF files usually start with comments.
    let mut lines = text.split_inclusive(|byte| *byte == b'\n');
    let comments = lines
        .by_ref()
        .take_while(|line| line.starts_with(b"%") || line.trim_ascii().is_empty());
    let after_comments = &text[comments.map(<[u8]>::len).sum::<usize>()..];
    let begins = |start: &str| {
        let same = after_comments
            .get(..start.len())
            .map(|text| text.eq_ignore_ascii_case(start.as_bytes()));
        same == Some(true)
    };
    if let Some((_, what, advice)) = TEXTS.iter().find(|(start, ..)| begins(start)) {
        return Some(described(what, advice));
    }
    is_sparse(text).then(|| {
        let advice = "convert it to CSV, with all features and then the class on each row";
        described("a LIBSVM file, which omits zeros", advice)
    })
}

/// Whether the first line has a class followed by indexed features: `-1 3:0.5 17:1`.
fn is_sparse(text: &[u8]) -> bool {
    let line = text.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let line = String::from_utf8_lossy(line);
    let mut fields = line.split_ascii_whitespace();
    let is_class = fields
        .next()
        .is_some_and(|field| field.parse::<f64>().is_ok());
    let numbers: Option<Vec<u32>> = fields
        .map(|field| field.split_once(':')?.0.parse().ok())
        .collect();
    // Times of day also contain colons, so require increasing feature indices.
    is_class
        && numbers.is_some_and(|numbers| numbers.len() > 1 && numbers.is_sorted_by(|a, b| a < b))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_type_is_detected_from_the_first_bytes() {
        for (head, what) in [
            (&b"PAR1\x15\x04"[..], "this is a Parquet file; "),
            (b"\x93NUMPY\x01\0v\0{'descr'", "this is a NumPy array; "),
            (
                b"\0\0\x08\x03\0\0\xea\x60\0\0\0\x1c\0\0\0\x1c",
                "this is an IDX file",
            ),
            (b"\xef\xbb\xbf\n[{\"a\": 1}]", "this is JSON; "),
            (b"\n <html><body>", "this is a web page; "),
            (b"% Trees\n%\n\n@RELATION trees\n", "this is an ARFF file"),
            (b"-1 3:1 11:0.5 14:1 \n", "this is a LIBSVM file"),
            (
                b"\x10\x02\0\0\0\0\0\0{\"a\":{\"dtype\"",
                "this is a safetensors file",
            ),
        ] {
            let found = type_of(head).expect("known");
            assert!(found.starts_with(what), "{found}");
        }
        for head in [
            &b"1,2,3\n"[..],
            b"",
            b"length;width\n",
            b"\0\0\x05\x01aaaa",
            b"Once {upon}",
            b"3 10:15 10:15\n",
            b"3 4\n",
        ] {
            assert_eq!(type_of(head), None, "{head:?}");
        }
    }
}
