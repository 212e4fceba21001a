//! What a file is taken for when its user does not say.

use super::*;

#[test]
fn a_file_alone_is_taken_for_the_first_form_that_it_may_have() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join("data");
    for (bytes, expected) in [
        (&b"1.5,2,0\n2.5,1,1\n3.5,0,1\n"[..], "csv"),
        (b"It was the best of times,\nit was the worst\n", "text"),
        (&[7, 0, 1, 0, 3, 4, 5, 6, 9, 1], "tokens"),
    ] {
        std::fs::write(&path, bytes).expect("writable");
        let format = format_of(&path).expect("readable");
        assert_eq!(format.name, expected);
    }
}
