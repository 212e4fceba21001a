//! Detects files that are not text tables, so that an error can name the file type.

use crate::file_type::{
    TABLE_HINT, describe_binary_format, describe_container, describe_idx_file, format_message,
};

/// Text formats that are not tables: the prefix, the name of the type, and a hint for the user.
const TEXT_FORMATS: [(&str, &str, &str); 4] = [
    ("<!doctype html", "a web page", WEB_PAGE_HINT),
    ("<html", "a web page", WEB_PAGE_HINT),
    ("@relation", "an ARFF file", "save its rows as CSV"),
    ("[", "JSON", TABLE_HINT),
];

const WEB_PAGE_HINT: &str =
    "the download may have returned a login or error page, so download the file itself";

/// Describes an unsupported file type from the file's first bytes. Returns `None` if the file could
/// be a table.
pub(in crate::formats::csv) fn describe_file_type(head: &[u8]) -> Option<String> {
    describe_binary_format(head, 1)
        .or_else(|| describe_text_format(head))
        .or_else(|| describe_idx_file(head))
        .or_else(|| describe_container(head))
}

/// Describes a text format that is not a table, such as HTML or JSON.
fn describe_text_format(head: &[u8]) -> Option<String> {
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
    let starts_with = |prefix: &str| {
        let is_match = after_comments
            .get(..prefix.len())
            .map(|text| text.eq_ignore_ascii_case(prefix.as_bytes()));
        is_match == Some(true)
    };
    if let Some((_, file_type, hint)) = TEXT_FORMATS.iter().find(|(prefix, ..)| starts_with(prefix))
    {
        return Some(format_message(file_type, hint));
    }
    is_libsvm(text).then(|| {
        let hint = "convert it to CSV, with all features and then the class on each row";
        format_message("a LIBSVM file, which omits zeros", hint)
    })
}

/// Whether the first line has a class followed by indexed features: `-1 3:0.5 17:1`.
fn is_libsvm(text: &[u8]) -> bool {
    let line = text.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let line = String::from_utf8_lossy(line);
    let mut fields = line.split_ascii_whitespace();
    let starts_with_class = fields
        .next()
        .is_some_and(|field| field.parse::<f64>().is_ok());
    let indices: Option<Vec<u32>> = fields
        .map(|field| field.split_once(':')?.0.parse().ok())
        .collect();
    // Times of day also contain colons, so require increasing feature indices.
    starts_with_class
        && indices.is_some_and(|indices| indices.len() > 1 && indices.is_sorted_by(|a, b| a < b))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_type_is_detected_from_the_first_bytes() {
        for (head, expected) in [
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
            let description = describe_file_type(head).expect("known");
            assert!(description.starts_with(expected), "{description}");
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
            assert_eq!(describe_file_type(head), None, "{head:?}");
        }
    }
}
